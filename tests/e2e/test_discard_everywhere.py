"""A VM discards its disk, and another one on the same host goes on writing."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from e2e import slow_disk
from e2e.disk_contents import discard
from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount, running
from e2e.soak import in_soak
from e2e.stored_copies import copies_in
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import OBJECT_SIZE

pytestmark = in_soak

BLOCK = b"\x07" * 4096
STANDSTILL_S = 2.0
"""Only who serves nobody until all is deleted makes a writer wait for so long."""


class SlowDisks(QuickCluster):
    """Nodes whose disks take long to free a file."""

    def enter(self, name: str) -> list[str]:
        """See LocalCluster."""
        is_node = name.startswith("node")
        return [sys.executable, slow_disk.__file__] if is_node else []


class Writer:
    """Writes and flushes a block again and again, and notes how long each takes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._is_over = threading.Event()
        self.waits_s: list[float] = []

    def _run(self) -> None:
        fd = os.open(self._path, os.O_RDWR | os.O_DSYNC)
        try:
            while not self._is_over.is_set():
                began = time.monotonic()
                os.pwrite(fd, BLOCK, len(self.waits_s) % 1024 * len(BLOCK))
                self.waits_s.append(time.monotonic() - began)
        finally:
            os.close(fd)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Write in the block."""
        thread = threading.Thread(target=self._run)
        thread.start()
        try:
            yield
        finally:
            self._is_over.set()
            thread.join()

    def wait_for_more(self) -> None:
        """Wait for some writes that have begun since now."""
        end = len(self.waits_s) + 20
        wait_for(lambda: len(self.waits_s) > end, 60, "another VM's writes")


@pytest.fixture
def mounted(tmp_path: Path, soak: bool) -> Iterator[Mounted]:
    if reason := missing_for_mount():
        pytest.skip(reason)
    cluster = (QuickCluster if soak else SlowDisks)(tmp_path / "data")
    with running(cluster, tmp_path / "mnt") as mounted:
        yield mounted


def test_a_vm_writes_on_while_another_one_discards_its_disk(
    mounted: Mounted, soak: bool, record_stall
) -> None:
    """At full length 32 GiB on disks as they are; else few objects, each of which takes long."""
    count = 8192 if soak else 600
    fd = os.open(mounted.create("big", f"{count * OBJECT_SIZE}"), os.O_RDWR)
    try:
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda i: os.pwrite(fd, BLOCK, i * OBJECT_SIZE), range(count)))
        os.fsync(fd)
        writer = Writer(mounted.create("other", "64M"))
        with writer.running():
            writer.wait_for_more()
            quiet_s, before = max(writer.waits_s), len(writer.waits_s)
            discard(fd, 0, count * OBJECT_SIZE)
            os.fsync(fd)
            wait_for(lambda: len(copies_in(mounted.cluster)) < 20, 120, "the objects to go")
            writer.wait_for_more()
    finally:
        os.close(fd)
    longest_s = max(writer.waits_s[before:])
    record_stall("a commit beside a discard", longest_s, quiet_s + STANDSTILL_S)
