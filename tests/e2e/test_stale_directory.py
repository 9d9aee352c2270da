"""Real daemons on copies of their data directories; tests/sim/test_outages.py has more cases."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

from e2e.hung_nodes import hung
from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount, run
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak


@pytest.fixture
def pair(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    mounted = Mounted(QuickCluster(tmp_path / "data", 2), tmp_path / "mnt")
    try:
        mounted.start()
        yield mounted
    finally:
        mounted.cluster.destroy()


def test_a_copy_is_refused_beside_its_original_and_loses_nothing_in_its_place(pair, tmp_path):
    cluster, copy = pair.cluster, tmp_path / "copy"
    disk = pair.create("vm", "8M", copies=2)

    def write(place, byte):
        block = tmp_path / "block"
        block.write_bytes(byte * 4096)
        run("dd", f"if={block}", f"of={disk}", "bs=4M", f"seek={place}", "conv=notrunc,fsync")
        wait_for(lambda: not pair.holder("vm"), 30, "the disk to be let go")

    def content():
        image = tmp_path / "image"
        image.unlink(missing_ok=True)
        cluster.sheepctl("vdi", "export", "vm", str(image))
        return image.read_bytes()[:: 4 << 20]

    write(0, b"o")
    cluster.sheepctl("cluster", "recovery", "--peer-wait", "1s")
    with hung(cluster):  # A checkpoint during the copy would tear it.
        run("cp", "-a", cluster.node_directory(1), copy)
    write(0, b"n")
    write(1, b"n")
    daemon = [sys.executable, "-m", "storaged", copy, "--listen", "127.0.0.1:0", *cluster.options]
    clone = subprocess.run(daemon, capture_output=True, text=True, timeout=60, check=False)
    assert clone.returncode == 2, clone.stderr
    assert "is already running at" in clone.stderr

    cluster.nodes[2].kill()
    wait_for(lambda: pair.state_of(2) == "down", 30, "node 2 to be missed")
    cluster.nodes[1].stop()
    shutil.rmtree(cluster.node_directory(1))
    copy.rename(cluster.node_directory(1))
    cluster.start_node(1)
    cluster.start_node(2)
    wait_for(lambda: pair.state_of(2) != "down", 30, "node 2 to return")
    # Nothing was written without node 2, so it takes over from the old copy without an operator.
    pair.wait_healthy()
    assert content() == b"nn"
    pair.assert_replicas_agree("vm")
