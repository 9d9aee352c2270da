"""Steps of stories in which all nodes go down and return in some order."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest.mock import patch

import trio

from fakes.drive import Drive
from sheepfs.admin.health.checks.verdict import assess
from sheepfs.admin.repair.cluster_check import ClusterCheck
from sheepfs.core.errors import SheepError
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import RecoveryRecord
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import read_bytes
from sim.directories import copy_of
from sim.enumeration.admin import Admin
from sim.planted_outages import nothing
from sim.stories import MIB, change, write
from storaged.membership.log_positions import LogPositions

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
                nursery.start_soon(
                    node.stop if how == "stop" else partial(node.kill, power=how == "power")
                )


async def start(nodes, then_s=3.0):
    for node in nodes:
        node.kept_down -= 1
    await trio.sleep(then_s)


async def content(cluster):
    async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
        return [await read_bytes(volume, place * 4 * MIB, 4096) for place in range(3)]


async def sheepctl(world, line):
    with (
        (admin := Admin(world)).installed(),
        patch("sheepctl.commands.cluster.go_first_without_memory"),
    ):
        return await admin.run(line)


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


def unpolled():
    """Have all that a story does fall between two of the leader's polls of log positions."""
    return patch.object(LogPositions, "record_polled", nothing)


async def assert_waits(cluster, *for_whom):
    """Nothing is read even after the peer wait, and health says why and what to do."""
    with trio.move_on_after(2 * WAIT_S):
        raise AssertionError(f"a read gives {[data[:1] for data in await content(cluster)]}")
    text = await health(cluster)
    assert all(part in text for part in (*for_whom, "cluster recover --accept-loss")), text


async def opened(cluster):
    return cluster.opened((await cluster.lookup("v.raw")).id)


@asynccontextmanager
async def losing(cluster):
    """Hold the disk; its holder may learn of a loss."""
    with suppress(SheepError):
        async with await opened(cluster) as volume:
            await volume.attach()
            yield volume


async def log_only_at(node, world, volume):
    """Write without a flush, and kill all nodes once one has logged that."""
    with world.threads.hanging(*(other.name for other in world.nodes if other is not node)):
        await write(volume, 0, LATER)
        await trio.sleep(0.5)
        for each in world.nodes:
            each.process.alive = False
            each.kept_down += 1
    async with trio.open_nursery() as nursery:
        for each in world.nodes:
            nursery.start_soon(partial(each.kill, power=False))
