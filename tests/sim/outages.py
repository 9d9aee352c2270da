"""Steps of stories in which all nodes go down and return in some order."""

from __future__ import annotations

from functools import partial

import trio

from fakes.drive import Drive
from sheepfs.api.analysis.cluster_check import ClusterCheck
from sheepfs.api.analysis.health import assess
from sheepfs.callbacks import read_bytes
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.wire import Op
from sim.directories import copy_of
from sim.stories import MIB, change

OLD, NEW, LATER, ZEROS = (byte * 4096 for byte in (b"o", b"n", b"l", b"\0"))
WAIT_S = 10.0


def configure(world, name, record):
    world.etcd.commit(Transaction([], [Put(world.keys.setting(name), record.encode())]))


async def prepare(world, cluster):
    """Write two objects, then overwrite them and add a third; return the disks of in between."""
    configure(world, "recovery", RecoveryRecord(peer_wait_s=WAIT_S))
    await cluster.catalog.vdis.create("v.raw", 16 * MIB, len(world.nodes))
    for place in range(2):
        await change(cluster, "v.raw", place * 4 * MIB, OLD)
    before = {node: copy_of(node.disk) for node in world.nodes}
    for place in range(3):
        await change(cluster, "v.raw", place * 4 * MIB, NEW)
    await trio.sleep(2)
    return before


async def end(nodes, how="kill"):
    async with trio.open_nursery() as nursery:
        for node in nodes:
            node.kept_down += 1
            if how == "stop in turn":
                await node.stop()
            else:
                nursery.start_soon(node.stop if how == "stop" else partial(node.kill, power=False))


async def start(nodes, then_s=3.0):
    for node in nodes:
        node.kept_down -= 1
    await trio.sleep(then_s)


async def content(cluster):
    async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
        return [await read_bytes(volume, place * 4 * MIB, 4096) for place in range(3)]


async def health(cluster):
    links = dict(cluster.router.links)
    statuses = {node: await link.call_json(Op.STATUS) for node, link in links.items()}
    return "; ".join(assess(cluster.router.map, statuses).reasons)


async def assert_well(world, cluster, expected):
    await world.wait_whole()
    await trio.sleep(5)
    assert await content(cluster) == expected
    findings = await ClusterCheck(cluster).run()
    assert findings.clean, findings
    assert await health(cluster) == ""


def oldest(node):
    return min(Drive(node.disk).objects())
