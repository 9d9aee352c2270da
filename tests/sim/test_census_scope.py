"""Where nodes do not all watch each other, a census keeps to its stripe, and still frees all."""

from __future__ import annotations

import pytest
import trio

from e2e.soak import slow
from sheepfs.core import heartbeat
from sim.packed_cluster import GROUP, told
from sim.world import down
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_search import up_nodes

pytestmark = [slow, pytest.mark.usefixtures("final_drops")]


@pytest.fixture(autouse=True)
def few_peers(monkeypatch):
    monkeypatch.setattr(heartbeat, "PEERS", 3)


def stripe(cold):
    return {slot.node for slot in cold.slots}


def has_shards(node):
    return node.disk.exists("packs") and bool(list(node.disk.paths("packs")))


@told(nodes=7)
async def test_a_census_neither_lists_nor_follows_other_nodes(world, cold):
    await cold.pack()
    await trio.sleep(10)
    other = min(world.map().nodes.keys() - stripe(cold) - {*cold.group.members})
    node, listed, names = cold.node_of(other), [], ShardClient.names

    def noted(self, node, *arguments, **named):
        listed.append(node)
        return names(self, node, *arguments, **named)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ShardClient, "names", noted)
        await cold.take_census(cold.members[0])
        assert sorted(listed) == sorted(stripe(cold))
        listed.clear()
        with down(node):
            await node.kill(power=True)
            await cold.until("it is voted out", lambda: other not in up_nodes(world.map()))
            await trio.sleep(3)
        await cold.until("it is back", lambda: other in up_nodes(world.map()))
        await trio.sleep(10)
    assert set(listed) == {other}, "it looks for its own strays"
    assert GROUP in cold.at(cold.members[0]).tiering.census.count.counted


@told(nodes=7)
async def test_garbage_is_freed_also_on_a_node_that_has_left_the_stripe(world, cold):
    await cold.pack()
    gone = min(stripe(cold), key=lambda node: node in cold.group.members)
    node = cold.node_of(gone)
    async with cold.without(node):
        await cold.until(
            "its slot is rebuilt", lambda: all(s.is_filled and s.node != gone for s in cold.slots)
        )
        await cold.check_reads()
        await cold.unpack()
        await cold.until("one shard is left", lambda: [*filter(has_shards, world.nodes)] == [node])
        await trio.sleep(10)
    await cold.until("the stray is freed", lambda: not has_shards(node), seconds=20)
    assert gone not in stripe(cold)
    await cold.check_reads()
