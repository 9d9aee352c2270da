"""Files that are open for writing and have not written, through the real kernel."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import ExitStack

from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from releases import LATEST, unpack
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

WRITES_ON_INPUT = """
import os, sys
fd = os.open(sys.argv[1], os.O_RDWR)
print(flush=True)
input()
os.pwrite(fd, b"late", 0)
"""


def commit(file, data) -> None:
    os.pwrite(file.fileno(), data, 0)
    os.fsync(file.fileno())


def test_a_program_whose_write_waits_for_etcd_can_be_killed(mounted):
    path, cluster = mounted.create("waits", "1M"), mounted.cluster
    log = cluster.mounts[mounted.path].log
    command = [sys.executable, "-c", WRITES_ON_INPUT, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        writer.stdout.readline()
        cluster.etcd.signal(signal.SIGSTOP)
        try:
            writer.stdin.write(b"\n")
            writer.stdin.flush()
            wait_for(lambda: "waiting to be attached" in log.read_text(), DEADLINE_S, "a stall")
            writer.kill()
            assert writer.wait(DEADLINE_S) == -signal.SIGKILL
        finally:
            cluster.etcd.signal(signal.SIGCONT)
    mounted.wait_healthy()
    with path.open("rb") as disk:
        assert disk.read(4) == bytes(4)


def test_a_mount_of_the_last_release_gets_a_reserved_disk_and_gives_it_back(mounted, tmp_path):
    path, cluster, other = mounted.create("mixed", "1M"), mounted.cluster, tmp_path / "mnt"
    os.setxattr(path, "user.sheepfs.handover", b"on")
    with ExitStack() as stack:
        stack.callback(setattr, cluster, "env", cluster.env)
        cluster.env = unpack(LATEST, tmp_path / "former")
        cluster.mount(other)
        ours = stack.enter_context(path.open("r+b", buffering=0))
        wait_for(lambda: mounted.holder("mixed"), DEADLINE_S, "the reservation")
        cluster.sheepctl("vdi", "snapshot", "mixed", "--tag", "former")
        with (other / path.name).open("r+b", buffering=0) as theirs:
            commit(theirs, b"old")
            assert ours.read(3) == b"old"
        wait_for(lambda: str(mounted.path) in (mounted.holder("mixed") or ""), DEADLINE_S, "it")
        commit(ours, b"new")
