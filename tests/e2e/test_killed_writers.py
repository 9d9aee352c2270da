"""A killed QEMU whose asynchronous write waits for the disk, through the real kernel."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess

import pytest

from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for

pytestmark = [in_soak, pytest.mark.skipif(not shutil.which("qemu-io"), reason="needs qemu-io")]


def commit(file, data) -> None:
    os.pwrite(file.fileno(), data, 0)
    os.fsync(file.fileno())


def tell(qemu, command: str) -> None:
    qemu.stdin.write(f"{command}\n")
    qemu.stdin.flush()


@pytest.mark.parametrize("aio", ["io_uring", "native"])
def test_the_write_of_a_killed_target_leaves_the_disk_to_the_source(mounted, tmp_path, aio):
    path, cluster, other = mounted.create(f"killed-{aio}", "1M"), mounted.cluster, tmp_path / "mnt"
    os.setxattr(path, "user.sheepfs.handover", b"on")
    cluster.mount(other)
    log = cluster.mounts[other].log
    options = f"driver=file,filename={other / path.name},locking=off,aio={aio},cache.direct=on"
    command = ["qemu-io", "--image-opts", options]
    with (
        path.open("r+b", buffering=0) as source,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as qemu,
    ):
        commit(source, b"old")
        tell(qemu, "length")
        assert "1 MiB" in qemu.stdout.readline()
        cluster.etcd.signal(signal.SIGSTOP)
        try:
            tell(qemu, "aio_write -P 116 0 4k")
            wait_for(lambda: "waiting to be attached" in log.read_text(), DEADLINE_S, "a stall")
            assert "a program has ended" not in log.read_text()
            qemu.kill()
            assert qemu.wait(DEADLINE_S) == -signal.SIGKILL
            wait_for(lambda: "a program has ended" in log.read_text(), DEADLINE_S, "the drop")
            commit(source, b"new")
        finally:
            cluster.etcd.signal(signal.SIGCONT)
        mounted.wait_healthy()
        with (other / path.name).open("rb", buffering=0) as reader:
            assert reader.read(4) == b"new\0"
        commit(source, b"end")
