"""A virtual machine that commits moves, while it runs, between hosts that mount the cluster."""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import pytest

from e2e.committing import Machine
from e2e.guest import build_guest, missing_for_guest
from e2e.mounted_cluster import Mounted, run
from e2e.soak import gate_cases, in_soak, slow

pytestmark = slow

STANDSTILL_S = 2.0
"""QEMU aims at 0.3 s; on a machine that emulates the guest its last pages take longer."""
COMMITS = 3
QEMU_WRITES = 101
"""The byte that QEMU locks, shared, while it may write (block/file-posix.c)."""


@pytest.fixture
def machine(
    mounted: Mounted, mounts: tuple[Path, Path], tmp_path: Path, disk_format: str
) -> Iterator[Machine]:
    if reason := missing_for_guest():
        pytest.skip(reason)
    disk = mounted.path / f"vm-{tmp_path.name[-12:]}.{disk_format}"
    run("qemu-img", "create", "-f", disk_format, disk, "256M")
    machine = Machine(build_guest(tmp_path / "guest"), disk, tmp_path)
    yield machine
    machine.kill()


@gate_cases("raw")
@pytest.mark.parametrize("disk_format", ["raw", "qcow2"])
def test_a_guest_that_commits_moves_to_another_host_and_back(
    mounted: Mounted, mounts: tuple[Path, Path], machine: Machine, soak: bool, record_stall
) -> None:
    name = machine.disk.name
    machine.boot()
    for turn in range(20 if soak else 2):
        assert not machine.wait_commits(COMMITS)
        there = mounts[(turn + 1) % 2] / name
        holder = mounted.holder(name)
        with machine.moving(there):
            standstill_s = machine.wait_migration("completed")["downtime"] / 1000
        record_stall("a guest that migrates", standstill_s, STANDSTILL_S)
        assert not machine.wait_commits(COMMITS)
        assert mounted.holder(name) not in (holder, None)
    machine.kill()
    mounted.assert_replicas_agree(name)
    machine.boot()
    machine.kill()


@in_soak
@pytest.mark.parametrize("disk_format", ["qcow2"])
def test_a_guest_whose_move_fails_goes_on_where_it_is(
    mounted: Mounted, mounts: tuple[Path, Path], machine: Machine
) -> None:
    name = machine.disk.name
    machine.boot()
    assert not machine.wait_commits(COMMITS)
    holder = mounted.holder(name)
    with machine.moving(mounts[1] / name, max_bandwidth=1 << 20) as target:
        machine.wait_migration("active")
        assert not machine.wait_commits(COMMITS)
        target.end()
        machine.wait_migration("failed")
    assert not machine.wait_commits(COMMITS)
    assert mounted.holder(name) == holder
    machine.kill()
    machine.boot()
    machine.kill()
    mounted.assert_replicas_agree(name)


def lock(file: IO[bytes], kind: int) -> None:
    """Lock or unlock the byte, as QEMU does."""
    request = struct.pack("hhqqi4x", kind, os.SEEK_SET, QEMU_WRITES, 1, 0)
    fcntl.fcntl(file, fcntl.F_OFD_SETLK, request)


@in_soak
def test_a_host_that_takes_a_disk_knows_how_much_it_has_grown(
    mounted: Mounted, mounts: tuple[Path, Path]
) -> None:
    """An image grows until its VM stands still. What the kernel takes to be beyond the end reads as
    zeros there."""
    (mounted.path / "grows.qcow2").touch()
    here, there = (mount / "grows.qcow2" for mount in mounts)
    with here.open("rb+") as source, there.open("rb+") as target:
        for end in range(4096, 20 * 4096, 4096):
            lock(source, fcntl.F_RDLCK)
            os.lseek(target.fileno(), 0, os.SEEK_END)
            os.pwrite(source.fileno(), bytes(4096), end - 4096)
            lock(source, fcntl.F_UNLCK)
            lock(target, fcntl.F_RDLCK)
            assert os.lseek(target.fileno(), 0, os.SEEK_END) == end
            lock(target, fcntl.F_UNLCK)
