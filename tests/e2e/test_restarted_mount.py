"""A mount's process is replaced, or killed, and the programs of its host go on with open files."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest
from torture import random_file

from e2e.committing import Machine
from e2e.guest import build_guest, missing_for_guest
from e2e.mounted_cluster import Mounted, QuickCluster
from e2e.soak import in_soak, slow
from e2e.stamped_writer import Writer, check, until_fsyncs
from sheepctl.quickstart.processes import process_start, wait_for

pytestmark = slow

ORDERLY_S, KILLED_S = 2.0, 12.0
"""Longest time for which a program may wait."""


def longest_wait_s(log: Path) -> float:
    """Return the longest time between two lines of a `stamping` log."""
    times = [float(line.split()[-1]) for line in log.read_text().splitlines()]
    return max(after - before for before, after in pairwise(times))


@in_soak
@pytest.mark.parametrize(
    ("restart", "limit_s"),
    [(QuickCluster.replace_mount, ORDERLY_S), (QuickCluster.revive_mount, KILLED_S)],
    ids=["replaced", "killed"],
)
def test_what_was_committed_is_there_and_no_program_fails(
    mounted: Mounted,
    tmp_path: Path,
    soak: bool,
    restart: Callable[[QuickCluster, Path], None],
    limit_s: float,
    record_stall,
) -> None:
    path, log = mounted.create(restart.__name__, "32M"), tmp_path / "writer"
    writer = Writer(path, log, 1, 0)
    until_fsyncs(writer, 20)
    for _ in range(20 if soak else 2):
        restart(mounted.cluster, mounted.path)
        until_fsyncs(writer, 20)
    written, _ = writer.end()
    assert not writer.errors()
    check(path, written)
    record_stall("I/O while the mount restarts", longest_wait_s(log), limit_s)


def test_sigterm_unmount_from_a_hand_over_on_loses_no_acknowledged_write(
    mounted: Mounted, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, path = mounted.cluster, mounted.create("sigterm", "64M")
    code = """if True:
        import os, sys
        file, done = os.open(sys.argv[1], os.O_WRONLY), 0
        try:
            while True:
                os.pwrite(file, done.to_bytes(8) * 512, done % 16384 * 4096)
                if (done := done + 1) == 500:
                    print(flush=True)
        except OSError:
            print(done)
    """
    try:
        with monkeypatch.context() as patch:
            options = os.environ.get("SHEEPFS_MOUNT_OPTIONS", "")
            patch.setenv("SHEEPFS_MOUNT_OPTIONS", f"{options} -o sigterm=unmount,create_mask=666")
            cluster.replace_mount(mounted.path)
        mounted.path.joinpath("masked.raw").touch()
        assert mounted.path.joinpath("masked.raw").stat().st_mode & 0o040
        mount = cluster.mounts[mounted.path]
        pid = mount.pid
        with subprocess.Popen([sys.executable, "-c", code, path], stdout=subprocess.PIPE) as writer:
            writer.stdout.readline()
            mount.signal(signal.SIGTERM)
            done = int(writer.communicate(timeout=60)[0])
        wait_for(lambda: process_start(pid) is None, 60, "the mount to end")
    finally:
        cluster.mount(mounted.path)
    data = path.read_bytes()
    # The write that failed may have replaced the oldest block.
    for number in range(max(0, done - 16383), done):
        place = number % 16384 * 4096
        assert data[place : place + 4096] == number.to_bytes(8) * 512, number


@in_soak
def test_what_was_written_and_not_flushed_is_there_after_a_kill(
    mounted: Mounted, soak: bool
) -> None:
    path = mounted.create("random", "1M")
    argv = random_file.command_line(path, 1)
    # A process of its own: one with open files cannot start another while the mount is away.
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as user:
        assert user.stdout is not None
        for _ in range(20 if soak else 3):
            assert user.stdout.readline()
            mounted.cluster.revive_mount(mounted.path)
        user.communicate(timeout=60)
    assert user.returncode == 0


def test_a_restart_without_etcd_waits_for_it_and_programs_do_not(
    mounted: Mounted, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The steps of systemd's restart: SIGUSR1, and later the next process."""
    cluster, mount = mounted.cluster, mounted.cluster.mounts[mounted.path]
    path, former = mounted.create("without-etcd", "32M"), mount.pid
    assert former is not None
    options = os.environ.get("SHEEPFS_MOUNT_OPTIONS", "")
    monkeypatch.setenv("SHEEPFS_MOUNT_OPTIONS", f"{options} --wait 600")
    writer = Writer(path, tmp_path / "writer", 1, 0)
    try:
        until_fsyncs(writer, 20)
        cluster.etcd.kill()
        mount.signal(signal.SIGUSR1)
        wait_for(lambda: "is postponed" in mount.log.read_text(), 60, "the mount to stay")
        cluster.start_mount(mounted.path)
        wait_for(lambda: "waiting for the cluster" in mount.log.read_text(), 60, "the next one")
        until_fsyncs(writer, 20)
        cluster.start_etcd()
        wait_for(lambda: process_start(former) is None, 120, "the former process to leave")
        until_fsyncs(writer, 20)
    finally:
        cluster.start_etcd()
        cluster.mount(mounted.path)
        written, _ = writer.end()
    assert not writer.errors()
    check(path, written)


@in_soak
def test_a_guest_that_commits_notices_nothing(mounted: Mounted, tmp_path: Path, soak: bool) -> None:
    if reason := missing_for_guest():
        pytest.skip(reason)
    disk = mounted.create("guest", "256M")
    machine = Machine(build_guest(tmp_path / "guest"), disk, tmp_path)
    try:
        machine.boot()
        for restart in (QuickCluster.replace_mount, QuickCluster.revive_mount):
            for _ in range(20 if soak else 4):
                assert not machine.wait_commits(2)
                restart(mounted.cluster, mounted.path)
        assert not machine.wait_commits(2)
        machine.kill()
        machine.boot()
    finally:
        machine.kill()
