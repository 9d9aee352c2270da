"""Real daemons grow from 3 to 60 under a verifying writer, split their groups and lose a rack."""

import os
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from torture.direct_file import DirectFile
from torture.disk_model import check

from benchmarks.neighbours import raise_weight
from e2e.many_daemons import BLOCKS, OBJECTS, RACKS, WAIT_S, RackedCluster, Writer, read_all
from e2e.mounted_cluster import missing_for_mount, running
from e2e.soak import only_at_full_length
from sheepctl.quickstart import local_cluster
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.clustermap import NodeState

pytestmark = only_at_full_length

NODES = 60


def is_even(cluster_map, count):
    """Whether so many nodes are within 10 % of their shares, and each group is in three racks."""
    groups, nodes = cluster_map.pools[3], cluster_map.nodes
    held = Counter(node for group in groups for node in group.sync)
    return (
        len(held) == count
        and all(nodes[node].state is NodeState.ACTIVE for node in held)
        and all(abs(n * count / (3 * len(groups)) - 1) <= 0.1 for n in held.values())
        and all(len(g.members) == len({nodes[n].rack for n in g.sync}) == 3 for g in groups)
    )


def grow_and_lose_a_rack(mounted, until):
    cluster = mounted.cluster
    first = len(cluster.map().pools[3])
    for count in 20, 40, NODES:
        cluster.grow(count)
        until(f"{count} nodes", lambda found, count=count: len(found.nodes) == count)
    until("split and even", lambda found: len(found.pools[3]) > first and is_even(found, NODES))
    lost = range(1, NODES + 1, RACKS)  # With the first leader.
    for number in lost:
        cluster.nodes[number].signal(signal.SIGKILL)
    until("a rack down", lambda found: all(found.nodes[n].state is NodeState.DOWN for n in lost))
    cluster.sheepctl("node", "remove", *map(str, lost), timeout_s=WAIT_S)
    left = NODES - len(lost)
    until("rebuilt", lambda found: len(found.nodes) == left and is_even(found, left))
    until("health ok", lambda _: mounted.status().get("verdict") == "ok")


def test_a_cluster_grows_splits_and_loses_a_rack(tmp_path, monkeypatch):
    if reason := missing_for_mount():
        pytest.skip(reason)
    monkeypatch.setattr(local_cluster, "FIRST_PORTS", range(12500, 12700))
    monkeypatch.setenv("SHEEPFS_PREALLOCATE_MIB", "64")
    cluster, began = RackedCluster(tmp_path / "data"), time.monotonic()
    cluster.node_options = []

    def until(what, is_reached):
        before = writer.commits

        def is_done():
            assert not writing.done(), writing.result()
            return writer.commits > before + 5 and is_reached(cluster.map())

        wait_for(is_done, WAIT_S, what)
        found = cluster.map()
        print(
            f"{time.monotonic() - began:.0f} s: {what}; epoch {found.epoch},"
            f" {len(found.pools[3])} groups, {writer.commits} commits,"
            f" the longest {writer.longest_s:.1f} s"
        )
        writer.longest_s = 0.0

    with ThreadPoolExecutor() as pool, running(cluster, tmp_path / "mnt") as mounted:
        # As under systemd, etcd and the mount must not wait for a processor behind the daemons.
        for process in cluster.etcd, *cluster.mounts.values():
            raise_weight(process.pid)
        with closing(DirectFile(mounted.create("vm", f"{4 * OBJECTS}M"))) as file:
            writer = Writer(file)
            for block in BLOCKS:
                writer.write(block)
            cluster.sheepctl("vdi", "snapshot", "vm", "--tag", "small")
            snapshot = read_all(file)
            writing = pool.submit(writer.run)
            try:
                grow_and_lose_a_rack(mounted, until)
            finally:
                writer.stopping.set()
            writing.result()
            writer.model.check_read(read_all(file))
        with closing(DirectFile(mounted.path / "vm@small.raw", os.O_RDONLY)) as file:
            check(read_all(file), snapshot, "the snapshot has changed")
        cluster.sheepctl("vdi", "check", "vm", timeout_s=WAIT_S)
