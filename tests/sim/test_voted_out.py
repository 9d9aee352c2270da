"""Stories about nodes that the cluster goes on without, and that come back."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from unittest.mock import patch

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.clustermap import NodeState
from sheepfs.core.records import Patience, RecoveryRecord
from sheepfs.net.map_feed import MapFeed
from sheepfs.runtime.callbacks import completion, read_bytes
from sim.sick_nodes import change_setting
from sim.stories import (
    LONGEST_WAIT_S,
    MIB,
    assert_found,
    change,
    cut_off,
    is_joining,
    tell,
    write,
)
from sim.world import SimNode, World, down
from storaged.net import server

pytestmark = slow


@asynccontextmanager
async def without(world: World, nodes: Sequence[SimNode]) -> AsyncIterator[None]:
    """End nodes one after the other, so that the cluster goes on without them in the block."""
    with down(*nodes):
        for node in nodes:
            await node.kill(power=False)
            while world.state_of(node.name) is not NodeState.DOWN:
                await trio.sleep(0.1)
        yield


def test_a_flush_does_not_wait_for_a_disk_that_hangs() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            await volume.attach()
            await write(volume, 0, b"a" * 4096)
            with world.threads.hanging("n3"), trio.fail_after(LONGEST_WAIT_S):
                await completion(volume.flush)

    tell(story, as_it_is=True)


def test_an_acknowledged_write_outlives_the_first_node_that_had_it() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        first, *others = world.nodes
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            # The next write has nothing to wait for then, at no node.
            await write(volume, 0, b"a" * 4096)
            cut_off(world, "mount", *(node.name for node in others))
            written = trio.Event()

            async def writes() -> None:
                await write(volume, 0, b"b" * 4096)
                written.set()

            with down(first):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(writes)
                    await trio.sleep(LONGEST_WAIT_S)
                    assert not written.is_set(), "the others are members, and do not have it"
                    await first.kill(power=False)
                    world.network.repair()
                assert await read_bytes(volume, 0, 4096) == b"b" * 4096

    tell(story)


@pytest.mark.parametrize("copies", [2, 3])
def test_who_missed_writes_does_not_speak_for_those_that_took_them(copies: int) -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, copies)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        first, *others = world.nodes

        async def read() -> None:
            async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
                assert await read_bytes(volume, 0, 4096) == b"b" * 4096

        async with trio.open_nursery() as readers:
            with down(*others):
                async with without(world, [first]):
                    await change(cluster, "v1.raw", 0, b"b" * 4096)
                    async with trio.open_nursery() as nursery:
                        for node in others:
                            nursery.start_soon(partial(node.kill, power=False))
                readers.start_soon(read)
                # Longer than peering waits, which would cover up a wrong choice of the leader.
                await trio.sleep(RecoveryRecord().peer_wait_s + 20)
        await world.wait_whole()
        await read()

    tell(story, nodes=copies)


def test_a_node_keeps_what_is_made_while_it_catches_up() -> None:
    async def story(delay_s: float, world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 1024 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        *others, last = world.nodes
        async with without(world, [last]):
            await change(cluster, "v1.raw", 0, b"b" * 4096)
        # Its slow link must not get it taken out again.
        change_setting(world, "patience", Patience(slow_s=0))
        # What the others say that they have is old when the node that comes back hears of it.
        world.network.slow_s.update({(node.name, last.name): delay_s for node in others})
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            while not is_joining(world):
                await trio.sleep(0.01)
            places = count(4 * MIB, 4 * MIB)
            while not world.is_whole():
                await write(volume, next(places), b"c" * 4096)
            world.network.slow_s.clear()
            async with without(world, others):
                for place in range(4 * MIB, next(places), 4 * MIB):
                    assert await read_bytes(volume, place, 4096) == b"c" * 4096

    # Whether an object is made at the critical moment depends on the timing.
    for delay_s in (0.1, 0.2, 0.3):
        tell(partial(story, delay_s))


def test_a_vm_that_has_not_heard_who_is_back_writes_to_that_one_too() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        *others, last = world.nodes
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            await volume.attach()
            with down(last):
                await last.kill(power=False)
                await write(volume, 0, b"a" * 4096)
            with patch.object(server.Server, "publish"), patch.object(MapFeed, "ping_answered"):
                world.clients["mount"].partition(silent=True)
                await world.wait_whole()
                await write(volume, 0, b"b" * 4096)
            world.clients["mount"].heal()
            async with without(world, others):
                assert await read_bytes(volume, 0, 4096) == b"b" * 4096

    tell(story)


TOLD: dict[str, Callable[[], None]] = {
    "acknowledge_early": test_an_acknowledged_write_outlives_the_first_node_that_had_it,
    "delete_strays_unconfirmed": test_a_node_keeps_what_is_made_while_it_catches_up,
    "keep_links_to_the_voted_out": test_a_flush_does_not_wait_for_a_disk_that_hangs,
    # With three copies, one node is too few to serve, which hides the leader's wrong choice.
    "level_from_the_stale_side": partial(
        test_who_missed_writes_does_not_speak_for_those_that_took_them, 2
    ),
    "skip_epoch_check": test_a_vm_that_has_not_heard_who_is_back_writes_to_that_one_too,
}
"""Planted bugs that these stories find."""


@in_soak
@pytest.mark.parametrize("bug", TOLD)
def test_a_planted_bug_is_found_by_its_story(bug: str) -> None:
    assert_found(bug, TOLD[bug])
