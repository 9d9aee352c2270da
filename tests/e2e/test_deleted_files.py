"""Files that are deleted while programs have them open, on this host or on another one."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from e2e.mounted_cluster import Mounted, run
from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from harness.prerequisites import needs
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

PROGRAM = """
import os, sys
f = os.open(sys.argv[1], os.O_RDWR)
print("open", flush=True)
for number, line in enumerate(sys.stdin):
    os.pwrite(f, line.encode(), 4096 * number)
    os.fsync(f)
    print(os.pread(f, 100, 0).strip(b"\\0").decode().strip(), flush=True)
"""


class Program:
    """Has a file open, writes what it is told, and reads back what it wrote first."""

    def __init__(self, user: subprocess.Popen[str]) -> None:
        self._user = user

    def write(self, text: str) -> str:
        assert self._user.stdin is not None
        assert self._user.stdout is not None
        self._user.stdin.write(text + "\n")
        self._user.stdin.flush()
        return self._user.stdout.readline().strip()


@contextmanager
def program(path: Path) -> Iterator[Program]:
    argv = [sys.executable, "-c", PROGRAM, str(path)]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as user:
        assert user.stdout is not None
        assert user.stdout.readline() == "open\n"
        yield Program(user)
        assert user.stdin is not None
        user.stdin.close()
        assert user.wait(60) == 0


@pytest.fixture
def other(mounted: Mounted, tmp_path: Path) -> Iterator[Path]:
    """The mount of another host."""
    path = tmp_path / "other"
    mounted.cluster.mount(path)
    yield path
    mounted.cluster.unmount(path)


def trash(mounted: Mounted, name: str) -> list[dict[str, Any]]:
    items = json.loads(mounted.cluster.sheepctl("trash", "list", "--json").stdout)
    return [item for item in items if item["name"] == name]


def test_a_disk_deleted_under_its_vm_works_on_and_is_brought_back(
    mounted: Mounted, other: Path
) -> None:
    path = mounted.create("vm", "1M")
    with program(path) as vm:
        assert vm.write("one") == "one"
        (other / "vm.raw").unlink()
        assert vm.write("two") == "one"
        for restart in (mounted.cluster.replace_mount, mounted.cluster.revive_mount):
            restart(mounted.path)
            assert vm.write("three") == "one"
        assert [item["in_use"] for item in trash(mounted, "vm.raw")] == [True]
        mounted.cluster.sheepctl("trash", "restore", "vm")
        wait_for(path.exists, DEADLINE_S, "the disk to be back")
        assert vm.write("four") == "one"
        path.unlink()
        assert vm.write("five") == "one"
    wait_for(
        lambda: [item["in_use"] for item in trash(mounted, "vm.raw")] == [False], 30, "the trash"
    )
    mounted.cluster.sheepctl("trash", "restore", "vm")
    wait_for(path.exists, DEADLINE_S, "the disk to be back")
    assert path.read_bytes()[5 * 4096 :].startswith(b"five")


def test_who_opened_a_file_before_it_was_deleted_elsewhere_may_write_to_it(
    mounted: Mounted, other: Path
) -> None:
    path = mounted.create("late", "1M")
    with program(path) as late:
        (other / "late.raw").unlink()
        assert trash(mounted, "late.raw")[0]["in_use"]
        assert late.write("one") == "one"
        assert trash(mounted, "late.raw")[0]["in_use"]
    wait_for(lambda: not trash(mounted, "late.raw")[0]["in_use"], 30, "the trash")


@needs("rsync")
def test_programs_that_replace_files_work(mounted: Mounted, tmp_path: Path) -> None:
    disk = tmp_path / "disk.raw"
    disk.write_bytes(b"disk\n" * 1000)
    for _ in range(2):
        run("rsync", "-a", disk, f"{mounted.path}/")
        run("sed", "-i", "s/disk/edited/", mounted.path / "disk.raw")
        assert (mounted.path / "disk.raw").read_bytes() == b"edited\n" * 1000
    run(sys.executable, "-c", f"""
import tempfile
with tempfile.TemporaryFile(dir={str(mounted.path)!r}) as f:
    f.write(b"x" * 100_000)
    f.seek(0)
    assert f.read() == b"x" * 100_000
""")  # fmt: skip
