"""A disk is limited while a program uses it."""

from __future__ import annotations

import os
import subprocess
import time
from pathlib import Path

from e2e.mounted_cluster import Mounted
from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from harness.prerequisites import needs
from sheepctl.quickstart.processes import wait_for
from sheepfs.mount.protocol import MAX_BACKGROUND

pytestmark = in_soak

WRITES = 60


def seconds_for(path: Path, count: int = WRITES) -> float:
    """Return how long some writes and reads take, one after the other."""
    began = time.monotonic()
    fd = os.open(path, os.O_RDWR)
    try:
        for number in range(count // 2):
            os.pwrite(fd, bytes(4096), number * 4096)
            os.pread(fd, 4096, number * 4096)
    finally:
        os.close(fd)
    return time.monotonic() - began


def test_a_limit_holds_at_once_and_ends_at_once(mounted: Mounted, record_stall) -> None:
    path = mounted.create("vm1", str(64 << 20))
    fd = os.open(path, os.O_RDWR)
    try:
        os.pwrite(fd, bytes(4096), 0)
        mounted.cluster.sheepctl("vdi", "limit", "vm1", "--iops", "50")
        assert seconds_for(path) > 0.9 * WRITES / 50
        told = mounted.cluster.sheepctl("vdi", "limit", "vm1", "--iops", "unlimited").stdout
        assert "no limits" in told
        record_stall("I/O after a limit is lifted", seconds_for(path), 0.9 * WRITES / 50)
    finally:
        os.close(fd)


@needs("fio")
def test_the_deep_queue_of_a_limited_disk_holds_up_no_other(mounted, tmp_path):
    # An ordinary user's mount has a lower limit, which depends on the machine.
    depth = 3 * MAX_BACKGROUND if os.geteuid() == 0 else 400
    limited, other = (mounted.create(name, str(64 << 20)) for name in ("limited", "other"))
    mounted.cluster.sheepctl("vdi", "limit", "limited", "--iops", "1")
    requests = [
        *(f"{path} {action}" for action in ("add", "open") for path in (limited, other)),
        *(f"{limited} read {number * 4096} 4096" for number in range(depth)),
        f"{other} write 0 4096",
    ]
    iolog = tmp_path / "iolog"
    iolog.write_text("\n".join(["fio version 2 iolog", *requests, ""]))
    queued = ("--ioengine=libaio", "--direct=1", f"--iodepth={depth + 1}", f"--read_iolog={iolog}")
    with subprocess.Popen(["fio", "--name=both", *queued]) as fio:
        try:
            # The kernel blocks in io_submit while the mount's queue is full: here, for minutes.
            wait_for(lambda: other.stat().st_blocks > 0, 60, "the write behind the reads")
            assert fio.poll() is None
        finally:
            mounted.cluster.sheepctl("vdi", "limit", "limited", "--iops", "unlimited")
        assert fio.wait(60) == 0


@needs("fio")
def test_a_restart_of_the_mount_does_not_wait_for_a_limit(mounted: Mounted) -> None:
    path = mounted.create("vm2", str(64 << 20))
    mounted.cluster.sheepctl("vdi", "limit", "vm2", "--iops", "1")
    writes = ("--rw=write", "--iodepth=400", "--number_ios=400", "--ioengine=libaio", "--direct=1")
    with subprocess.Popen(["fio", "--name=vm2", f"--filename={path}", *writes]) as fio:
        wait_for(lambda: path.stat().st_blocks > 0, DEADLINE_S, "fio to write")
        mounted.cluster.replace_mount(path.parent)
        assert fio.wait(100) == 0
