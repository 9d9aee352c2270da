"""Nodes go one after the other and come back in any order: who missed writes never serves alone.

Daemons that are stopped in good order lose nothing, all at once or in turn.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from itertools import permutations
from pathlib import Path

import pytest

from e2e.mounted_cluster import Mounted, QuickCluster, missing_for_mount, run
from e2e.soak import in_soak
from e2e.stamped_writer import Writer, check, until_fsyncs
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

BLOCK = 4096
SERVED_S = 30.0
ORDERS = {
    count: [(down, up) for down in permutations(nodes) for up in permutations(nodes)]
    for count, nodes in ((2, (1, 2)), (3, (1, 2, 3)))
}


@pytest.fixture(params=ORDERS, ids=["two nodes", "three nodes"])
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Mounted]:
    if reason := missing_for_mount():
        pytest.skip(reason)
    mounted = Mounted(QuickCluster(tmp_path / "data", request.param), tmp_path / "mnt")
    try:
        mounted.start()
        yield mounted
    finally:
        mounted.cluster.destroy()


def test_only_who_has_all_writes_serves_whatever_the_order(
    cluster: Mounted, tmp_path: Path, soak: bool
) -> None:
    cluster.cluster.sheepctl("node", "patience", "--longest", "0")
    # The last node to go serves without the others only once it has waited for them.
    cluster.cluster.sheepctl("cluster", "recovery", "--peer-wait", "2s")
    nodes = tuple(cluster.cluster.nodes)
    orders = ORDERS[len(nodes)]
    orders = orders if soak else orders[::3][:2]
    path = cluster.create("vm", "8M", copies=len(nodes))
    for turn, (down, up) in enumerate(orders):
        write(path, tmp_path, turn, 0)
        first, *others = down
        kill(cluster, first)
        write(path, tmp_path, turn, 1)  # The first one to go misses this.
        for number in others:
            kill(cluster, number)
        reader = subprocess.Popen(
            ["dd", f"if={path}", f"bs={BLOCK}", "count=1", "iflag=direct"],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        try:
            # Only the first to go missed a write. So the last one is enough, and so are any two.
            for number in up[:2]:
                cluster.cluster.start_node(number)
                if number == others[-1]:
                    break
                wait_for(
                    lambda number=number: cluster.state_of(number) != "down",  # type: ignore[misc]
                    SERVED_S,
                    f"node {number} to be back",
                )
                if number == first == up[0]:
                    assert reader.poll() is None, f"{down} went, {number} of {up} serves"
                    assert cluster.status()["verdict"] == "down"
            found, _ = reader.communicate(timeout=SERVED_S)
            assert found == block(turn, 1), f"{down} went, {up} came"
        finally:
            reader.kill()
            reader.wait()
        for number in nodes:
            cluster.cluster.start_node(number)
        cluster.wait_healthy()
    cluster.assert_replicas_agree("vm")


@pytest.mark.parametrize("at_once", [True, False], ids=["at once", "in turn"])
def test_daemons_that_are_restarted_in_good_order_cause_no_error(
    mounted: Mounted, tmp_path: Path, at_once: bool
) -> None:
    names = [f"{'together' if at_once else 'in-turn'}-{copies}" for copies in (1, 2, 3)]
    paths = [mounted.create(name, "32M", copies) for copies, name in enumerate(names, 1)]
    writers = [Writer(path, tmp_path / path.name, seed, 0) for seed, path in enumerate(paths, 1)]
    for writer in writers:
        until_fsyncs(writer, 10)
    nodes = mounted.cluster.nodes
    for together in [list(nodes)] if at_once else [[number] for number in nodes]:
        for number in together:
            nodes[number].signal(signal.SIGTERM)
        for number in together:
            wait_for(lambda node=nodes[number]: node.pid is None, SERVED_S, f"node {number} to end")  # type: ignore[misc]
            mounted.cluster.start_node(number, wait=False)
        for number in together:
            mounted.cluster.wait_node(number)
    for writer in writers:
        until_fsyncs(writer, 10)
    for path, writer in zip(paths, writers, strict=True):
        assert writer.errors() == []
        written, _ = writer.end()
        check(path, written)
    mounted.assert_replicas_agree(names[-1])


def block(turn: int, part: int) -> bytes:
    return bytes([1 + turn, part]) * (BLOCK // 2)


def write(path: Path, scratch: Path, turn: int, part: int) -> None:
    data = scratch / "block"
    data.write_bytes(block(turn, part))
    run("dd", f"if={data}", f"of={path}", f"bs={BLOCK}", "conv=notrunc,fsync", "oflag=direct")


def kill(cluster: Mounted, number: int) -> None:
    """Kill a node, and wait until the others know; whether the last one is gone, nobody can."""
    cluster.cluster.nodes[number].kill()
    if any(node.pid is not None for node in cluster.cluster.nodes.values()):
        wait_for(
            lambda: cluster.state_of(number) == "down", SERVED_S, f"node {number} to be missed"
        )
