"""`python -m sim.scale.health NODES`: what a health check costs the program that makes it.

No daemon runs: etcd is in memory, and each node's answer is prepared JSON.
"""

import cProfile
import json
import sys
import time

import trio

from fakes.memory_etcd import FakeEtcd
from fakes.snapshot_taker import KEYS, put
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.alerts.conditions import of_health
from sheepfs.admin.health.health import get_health
from sheepfs.admin.services.health_metrics import health_metrics
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.node_status import NodeReport, stalled_disk
from sheepfs.core.records import (
    ClusterConfig,
    HolderRecord,
    LockRecord,
    NameRecord,
    NodeRecord,
    VdiRecord,
)
from sheepfs.metadata.catalog import Catalog

CONFIG = ClusterConfig("ab" * 16)
DISKS_PER_NODE, GROUPS_PER_NODE = 5, 16
DEAD_EVERY, STALLED_DISKS = 20, 10
RUNS = 3


def cluster_map(count, dead):
    states = dict.fromkeys(dead, NodeState.DOWN)
    nodes = {
        n: Node(n, states.get(n, NodeState.ACTIVE), f"h{n}:7000", n, f"h{n}", 1.0, rack=f"r{n % 4}")
        for n in range(1, count + 1)
    }
    groups = []
    for pg in range(GROUPS_PER_NODE * count):
        step = 1 + pg // count % (count // 3)
        members = {(pg + copy * step) % count + 1 for copy in range(3)}
        groups.append(PlacementGroup(1, tuple(members - dead), away=tuple(members & dead)))
    return ClusterMap(1, CONFIG.cluster, nodes, {3: tuple(groups)})


async def fill(etcd, found, dead):
    """Each host has a mount that holds some disks. Those of dead hosts have lost their locks."""
    records = {KEYS.config: CONFIG}
    for n in found.nodes:
        records[KEYS.place(n)] = NodeRecord(n, "", 0, f"h{n}")
        owner = f"h{n}:1:/mnt"
        for vdi in range(n * DISKS_PER_NODE, (n + 1) * DISKS_PER_NODE):
            records[KEYS.vdi(f"vm{vdi}.raw")] = VdiRecord(vdi, 1 << 30, 3, vdi, vdi, vdi)
            records[KEYS.vdi_name(vdi)] = NameRecord(f"vm{vdi}.raw")
            records[KEYS.holder(vdi)] = HolderRecord(0, owner, f"c{n}", resumes=True)
            if n not in dead:
                records[KEYS.lock(vdi)] = LockRecord(vdi, 0, owner)
    for key, record in records.items():
        etcd.server.commit(Transaction([], [Put(key, record.encode())]))
    await put(etcd, KEYS.map, found.encoded)


def answer(node, is_troubled):
    stalls = [stalled_disk(f"vm{n}.raw: waits") for n in range(STALLED_DISKS) if is_troubled]
    free = 10 << 30 if is_troubled else 60 << 30
    report = NodeReport(
        node=node, incarnation=node, host=f"h{node}", total=100 << 30, free=free, troubles=stalls
    )
    return json.dumps(report.encode())


async def cost(count, is_troubled):
    dead = set(range(1, count + 1, DEAD_EVERY)) if is_troubled else set()
    etcd, found = FakeEtcd(), cluster_map(count, dead)
    await fill(etcd, found, dead)
    answers = {n: answer(n, is_troubled) for n in found.nodes}

    class Prepared(Session):
        async def ask(self, nodes, op, question=None):
            if question:
                return {node.id: {"heard": False} for node in nodes}
            return {n.id: "refused" if n.id in dead else json.loads(answers[n.id]) for n in nodes}

    async def check():
        """With a new session, which has cached nothing."""
        health = await get_health(Prepared.over(Catalog(etcd, KEYS), CONFIG))
        of_health(health)
        "".join(health_metrics(health))
        return health

    times_s = []
    for _ in range(RUNS):
        began_s = time.process_time()
        await check()
        times_s.append(time.process_time() - began_s)
    with cProfile.Profile() as profile:
        health = await check()
    return {
        "state": "troubled" if is_troubled else "healthy",
        "nodes": count,
        "disks": DISKS_PER_NODE * count,
        "verdict": health.verdict,
        "findings": len(health.findings),
        "cpu_s": min(times_s),
        "calls": sum(entry.callcount for entry in profile.getstats()),
    }


def measure(count):
    return [trio.run(cost, count, is_troubled) for is_troubled in (False, True)]


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]))))
