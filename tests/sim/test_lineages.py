"""Copies that have the same version, and different unflushed writes."""

from __future__ import annotations

import pytest
import trio

from e2e.soak import slow
from sheepfs.core.errors import CorruptError
from sheepfs.core.wire import Op
from sim.directories import copy_of, put_file
from sim.test_peering import LATER, content, end, prepare, start
from sim.test_stories import change, tell
from storaged.replica.comparing import Comparing

pytestmark = [slow, pytest.mark.files_engine]


async def tables(cluster, path):
    where = cluster.router.map.address(int(path.rpartition("/")[2], 16))
    links = list(cluster.router.links.values())
    return {bytes((await link.call(Op.SUMS, b"", timeout_s=5, **where))[1]) for link in links}


def test_two_suspects_that_were_accepted_in_one_epoch_end_up_equal(monkeypatch):
    export, failed = Comparing._export, []

    async def fail_once(self, client, header, hashes):
        if header.op == Op.ADOPT and not failed:
            failed.append(header.oid)
            raise CorruptError("a read error")
        return await export(self, client, header, hashes)

    async def story(world, cluster):
        await prepare(world, cluster)
        stale, *others = world.nodes
        before, path = copy_of(stale.disk), min(stale.disk.paths("objects"))
        await change(cluster, "v.raw", 4096, LATER * 256)  # Too large for the intent log.
        await end(world.nodes)
        stale.disk = before
        for node in others:
            node.disk.replace_block(path, 5, node.name.encode() * 2048)
        await start([stale])
        await start(others)
        await world.wait_whole()
        await trio.sleep(1)
        assert failed
        assert len(await tables(cluster, path)) == 1

    monkeypatch.setattr(Comparing, "_export", fail_once)
    tell(story, groups=1, as_it_is=True)


def test_a_file_that_went_back_to_an_earlier_lineage_is_resynced():
    async def story(world, cluster):
        await prepare(world, cluster)
        stale = world.nodes[0]
        path = min(stale.disk.paths("objects"))
        await change(cluster, "v.raw", 4096, LATER * 256)
        await end(world.nodes)
        before = copy_of(stale.disk)
        for node in world.nodes:
            node.disk.replace_block(path, 5, b"u" * 4096)
        for _ in range(2):  # Until a rejoin no longer compares the tables.
            await start([node for node in world.nodes if node.kept_down])
            await world.wait_whole()
            await content(cluster)
            await end([stale], "stop")
            await trio.sleep(7)
        put_file(stale.disk, path, before)
        await start([stale])
        await world.wait_whole()
        await trio.sleep(1)
        assert len(await tables(cluster, path)) == 1

    tell(story, groups=1, nodes=2, as_it_is=True)
