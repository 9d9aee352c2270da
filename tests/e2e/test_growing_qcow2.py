"""Real QEMU grows a qcow2 file, whose size the mount saves ahead of its end."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from e2e.mounted_cluster import Mounted, run
from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import OBJECT_SIZE

pytestmark = in_soak

NAME = "vm.qcow2"
CLUSTER = 64 << 10
CLUSTERS = 80
"""They fill more than one object."""


@contextmanager
def qemu_that_has_committed(path: Path, clusters: range) -> Iterator[None]:
    """Commit a block to each cluster. QEMU runs during the block, and is then killed."""
    # With `directsync`, QEMU makes each write durable before it reports it.
    argv = ["qemu-io", "-f", "qcow2", "--cache=directsync", path]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as qemu:
        try:
            for number in clusters:
                print(f"write -P {number + 1} {number * CLUSTER} 4k", file=qemu.stdin, flush=True)
                assert "wrote 4096/4096" in qemu.stdout.readline()
                qemu.stdout.readline()
            yield
        finally:
            qemu.kill()


def checked_end(path: Path, clusters: range) -> int:
    """Check an image's tables and blocks; return where its last cluster ends."""
    reads = [f"--cmd=read -q -P {number + 1} {number * CLUSTER} 4k" for number in clusters]
    assert not run("qemu-io", "-r", "-f", "qcow2", *reads, path)
    return json.loads(run("qemu-img", "check", "--output=json", path))["image-end-offset"]


def test_an_image_is_sound_after_its_host_has_died_and_reuses_the_zeros(mounted: Mounted) -> None:
    cluster, path = mounted.cluster, mounted.path / NAME
    run("qemu-img", "create", "-q", "-f", "qcow2", path, "1G")
    with qemu_that_has_committed(path, range(CLUSTERS)):
        exact = path.stat().st_size
        cluster.kill_mount(mounted.path)
    cluster.mount(mounted.path)
    cluster.sheepctl("vdi", "unlock", NAME, "--force")
    wait_for(path.exists, DEADLINE_S, "the image to appear")
    assert checked_end(path, range(CLUSTERS)) == exact < path.stat().st_size == 2 * OBJECT_SIZE

    with qemu_that_has_committed(path, range(CLUSTERS, CLUSTERS + 1)):
        pass
    assert checked_end(path, range(CLUSTERS + 1)) == exact + CLUSTER
