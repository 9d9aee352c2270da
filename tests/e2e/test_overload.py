"""Twenty real daemons recover by themselves after an overload that has starved etcd."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

import pytest
from torture.direct_file import DirectFile

from e2e.many_daemons import BLOCKS, OBJECTS, WAIT_S, RackedCluster, Writer, read_all
from e2e.mounted_cluster import missing_for_mount, running
from e2e.soak import in_soak
from sheepctl.quickstart import local_cluster
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.clustermap import NodeState

pytestmark = in_soak

NODES = 20
LEAST_ROUNDS, MOST_ROUNDS = 6, 30


def starve(processes, seconds):
    """Keep processes off the processors. The time is the length of the fault, and no wait."""
    try:
        for process in processes:
            process.signal(signal.SIGSTOP)
        time.sleep(seconds)
    finally:
        for process in processes:
            process.signal(signal.SIGCONT)


def overload(cluster):
    """Starve etcd for longer than a lease, again and again, until most nodes have been out.

    In the time that etcd gets in between, some of the daemons are starved instead. That time
    grows with each round, because it depends on the machine how soon a node is voted out.
    """
    random, voted_out = Random(0), set()
    for rounds in range(1, MOST_ROUNDS + 1):
        daemons = random.sample(list(cluster.nodes.values()), NODES // 3)
        try:
            for daemon in daemons:
                daemon.signal(signal.SIGSTOP)
            starve([cluster.etcd], random.uniform(6, 10))
        finally:
            starve(daemons, rounds + random.uniform(0, 2))
        nodes = cluster.map().nodes.values()
        voted_out |= {node.id for node in nodes if node.state is not NodeState.ACTIVE}
        if rounds >= LEAST_ROUNDS and len(voted_out) > NODES // 2:
            starve([cluster.etcd], 10)  # So that the recovery begins without any lease.
            return
    pytest.fail(f"the overload is too mild: it has cost only the nodes {voted_out}")


def test_twenty_daemons_recover_by_themselves_after_etcd_was_starved(tmp_path, monkeypatch):
    if reason := missing_for_mount():
        pytest.skip(reason)
    monkeypatch.setattr(local_cluster, "FIRST_PORTS", range(12700, 12800))
    cluster = RackedCluster(tmp_path / "data")

    def is_well():
        assert not writing.done(), writing.result()
        return mounted.status().get("verdict") == "ok"

    with ThreadPoolExecutor() as pool, running(cluster, tmp_path / "mnt") as mounted:
        cluster.grow(NODES)
        mounted.wait_healthy(WAIT_S)
        with closing(DirectFile(mounted.create("vm", f"{4 * OBJECTS}M"))) as file:
            writer = Writer(file)
            for block in BLOCKS:
                writer.write(block)
            writing = pool.submit(writer.run)
            try:
                overload(cluster)
                # From here on, the test only watches. Nothing would restart a daemon that ends.
                ended, commits = time.monotonic(), writer.commits
                mounted.wait_healthy(WAIT_S)
                wait_for(lambda: is_well() and writer.commits > commits + 5, WAIT_S, "health ok")
                print(f"well again after {time.monotonic() - ended:.0f} s")
            finally:
                writer.stopping.set()
            writing.result()
            writer.model.check_read(read_all(file))
        cluster.sheepctl("vdi", "check", "vm", timeout_s=WAIT_S)
