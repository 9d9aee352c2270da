"""Stories in which nodes crash, and each keeps other rows."""

from contextlib import suppress
from functools import partial
from unittest.mock import patch

import pytest
import trio

from e2e.soak import in_soak, slow
from fakes.drive import Drive
from sheepfs.core.errors import SheepError
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import completion, read_bytes
from sim import test_lost_writes
from sim.outages import (
    LATER,
    NEW,
    OLD,
    WAIT_S,
    content,
    end,
    log_only_at,
    losing,
    oldest,
    opened,
    prepare,
    start,
)
from sim.power_cuts import cut_power
from sim.stories import MIB, assert_found, change, tell, write
from storaged.recovery.recovery import Recovery

pytestmark = slow
CHECKPOINT_S = 7


def test_members_agree_on_versions_lineages_and_tables():
    async def assert_equal(world, cluster):
        drives = (Drive(node.disk) for node in world.nodes)
        for oid in next(drive for drive in drives if drive.has_segments).objects():
            where, found = cluster.router.map.address(oid), set()
            for link in list(cluster.router.links.values()):
                header, table = await link.call(Op.SUMS, b"", timeout_s=5, **where)
                found.add((header.version, header.span, bytes(table)))
            assert len(found) == 1

    async def story(world, cluster):
        await prepare(world, cluster)
        async with losing(cluster) as volume:
            await write(volume, 0, LATER * 8)
            await end(world.nodes)
            await start(world.nodes[:1])
            await start(world.nodes[1:])
            await world.wait_whole()
        await assert_equal(world, cluster)
        await cluster.snapshot("v.raw", "s")
        for place in range(4):
            await change(cluster, "v.raw", place * 4 * MIB + 512, LATER)
        await assert_equal(world, cluster)

    tell(story, groups=1, nodes=2, as_it_is=True)


def test_a_bad_block_is_not_repaired_with_a_write_that_the_group_went_on_without():
    async def story(world, cluster):
        await prepare(world, cluster)
        first, late = world.nodes
        async with losing(cluster) as volume:
            await log_only_at(late, world, volume)
            await start([first], WAIT_S + 10)
        await change(cluster, "v.raw", 4 * MIB, OLD)
        assert (await content(cluster))[0] == NEW
        Drive(first.disk).rot(oldest(first), 0)
        with patch.object(Recovery, "_resync_group", lambda *_: trio.sleep_forever()):
            await start([late])
            with suppress(SheepError):
                assert (await content(cluster))[0] == NEW

    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize(("blocks", "idle_s"), [(32, 0), (32, CHECKPOINT_S), (256, 0)])
def test_a_flush_survives_a_power_cut(blocks, idle_s):
    async def story(world, cluster):
        await cluster.catalog.vdis.create("v.raw", 4 * MIB, 1)
        await change(cluster, "v.raw", 0, OLD * blocks)
        await trio.sleep(CHECKPOINT_S)
        async with await opened(cluster) as volume:
            await write(volume, 0, NEW * blocks)
            await completion(volume.flush)
            await trio.sleep(idle_s)
            await cut_power(world)
            assert set(await read_bytes(volume, 0, blocks * len(NEW))) == set(NEW)

    tell(story, groups=1, nodes=1, as_it_is=True)


def test_a_stop_keeps_unflushed_writes():
    async def story(world, cluster):
        await prepare(world, cluster)
        async with await opened(cluster) as volume:
            await write(volume, 0, LATER)
            await world.nodes[0].stop()
            await completion(volume.flush)
        assert (await content(cluster))[0] == LATER

    with patch("storaged.store.store.TICK_S", 60):
        tell(story, groups=1, nodes=1, as_it_is=True)


TOLD = {
    "leave_flushes_to_the_tick": partial(test_a_flush_survives_a_power_cut, 32, 0),
    "log_a_row_before_its_data": partial(test_a_flush_survives_a_power_cut, 256, 0),
    "checkpoint_without_the_data": partial(test_a_flush_survives_a_power_cut, 32, CHECKPOINT_S),
    "stop_without_logging": test_a_stop_keeps_unflushed_writes,
    "remember_a_clean_stop": test_lost_writes.test_a_flush_fails_after_a_power_cut_of_all_nodes,
    "vouch_with_a_later_write": (
        test_a_bad_block_is_not_repaired_with_a_write_that_the_group_went_on_without
    ),
}
"""Planted bugs that stories find."""


@in_soak
@pytest.mark.parametrize("bug", TOLD)
def test_a_planted_bug_is_found_by_its_story(bug):
    assert_found(bug, TOLD[bug])
