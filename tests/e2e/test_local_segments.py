"""Deep reads through a real mount come from local segments, and outlive their node."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from e2e.mounted_cluster import QuickCluster, missing_for_mount, running
from e2e.soak import slow
from harness.prerequisites import needs
from sheepctl.quickstart.processes import wait_for

pytestmark = [slow, pytest.mark.skipif(bool(missing_for_mount()), reason=missing_for_mount())]
JOB = (
    "fio --name=job --thread --ioengine=libaio --direct=1 --iodepth=32 --rw=randwrite"
    " --bssplit=4k/80:16k/20 --verify=crc32c --verify_fatal=1 --verify_state_save=0"
)


@needs("fio")
def test_verified_reads_go_on_when_a_local_node_is_killed(tmp_path):
    cluster = QuickCluster(tmp_path / "cluster", node_count=3)
    with running(cluster, tmp_path / "mnt") as mounted:
        path, (mount,) = mounted.create("disk", "24M"), cluster.mounts.values()
        job, maps = [*JOB.split(), f"--filename={path}"], Path(f"/proc/{mount.pid}/maps")
        number, node = next(iter(cluster.nodes.items()))
        segment = cluster.node_directory(number) / "segments/0"

        def verify_cold():
            for each in cluster.directory.glob("*/segments/*"):
                with each.open("rb") as file:
                    os.fsync(file)
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return subprocess.Popen([*job, "--verify_only"])

        with path.open("r+b", buffering=0) as held:
            held.write(b"x")
            subprocess.run([*job, "--verify_backlog=500"], check=True, timeout=300)
            assert verify_cold().wait(300) == 0
            assert str(segment) in maps.read_text()
            with verify_cold() as reader:
                os.kill(node.pid, signal.SIGKILL)
                assert reader.wait(300) == 0
            wait_for(lambda: str(segment) not in maps.read_text(), 60, "the closing of its files")
