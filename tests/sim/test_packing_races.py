"""Stories in which making, adopting and removing packs meet writes, crashes and one another.

Only the first member takes a census by itself, between its passes. Since that role moves, a census
must be safe at any node and any time, and some stories begin one where it hurts most.
"""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from e2e.soak import slow
from sheepfs.core.cold_records import NO_POOL
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Op
from sim.packed_cluster import noise, told
from sim.world import down
from storaged.cold import packer
from storaged.cold.adoption import Adoption
from storaged.cold.census import Census
from storaged.cold.packer import Packer
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_server import ShardServer
from storaged.recovery.recovery import Recovery
from storaged.replica.local import Local
from storaged.store.segments.store import SegmentStore

pytestmark = [slow, pytest.mark.usefixtures("final_drops")]

SECTOR = 512


@told()
async def test_nothing_is_adopted_before_the_last_shard_is_stored(world, cold):
    with cold.stopping(ShardServer, "put", cold.in_slot(2)) as stop:
        await cold.set_policy()
        await cold.until_reached(stop)
        await trio.sleep(3)
        assert not cold.named()
    await cold.until_packed()
    await cold.check_copies()


@told()
async def test_what_was_just_packed_survives_a_power_cut_of_all_nodes(world, cold):
    await cold.pack()
    with down(*world.nodes):
        for node in world.nodes:
            await node.kill(power=True)
    await trio.sleep(10)
    await world.wait_whole()
    await cold.check_reads()


@told()
async def test_a_coder_that_miscalculates_costs_no_data(world, cold):
    multiply = packer.fastest_coder()

    def miscalculate(*arguments):
        return [bytes(len(row)) for row in multiply(*arguments)]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(packer, "fastest_coder", lambda: miscalculate)
        await cold.set_policy()
        await trio.sleep(3)
    await cold.until_packed()
    async with cold.without(cold.in_slot(0)):
        await cold.check_reads()


@told()
async def test_a_block_that_is_written_while_its_pack_is_made_keeps_the_new_bytes(world, cold):
    with cold.stopping(ShardClient, "store_pack", cold.members[0]) as stop:
        await cold.set_policy()
        await cold.until_reached(stop)
        await cold.write(BLOCK_SIZE, noise(1))
    await cold.until("all have adopted", lambda: all(map(cold.packs_at, cold.members)))
    await cold.check_reads()
    await cold.check_copies()


@told()
async def test_a_packer_that_was_given_up_meanwhile_does_not_adopt_its_pack(world, cold):
    first = cold.members[0]
    with cold.stopping(ShardClient, "store_pack", first, after=True) as stop:
        await cold.set_policy()
        await cold.until_reached(stop)
        await cold.pause_packing()
        first.host.pause()
        await cold.until("its pack is dropped", lambda: cold.seen()["dropped"])
        first.host.resume()
        await world.wait_whole()
    await trio.sleep(3)
    await cold.check_copies()


async def align(cold, sender, node, like):
    """Tell a node to name the packs that another one names."""
    peers, (oid,) = cold.at(sender).replica.peers, cold.objects(sender)
    await peers.ask(peers.link(cold.id_of(node)), Op.ALIGN, oid, span=cold.id_of(like))


async def drop_the_pack_without(cold, node):
    """The node keeps the right version of the object, and the name of a pack that is gone."""
    await cold.pack()
    async with cold.without(node, cleanly=True):
        await cold.until_given_up()
        await cold.unpack()
        await cold.until("the pack is dropped", lambda: cold.seen()["dropped"])
        await cold.pause_packing()


@told()
async def test_a_node_that_returns_forgets_a_pack_that_was_dropped_meanwhile(world, cold):
    await drop_the_pack_without(cold, cold.members[2])
    await world.wait_whole()
    await cold.check_copies()


@told()
async def test_nobody_learns_a_pack_from_a_member_that_has_not_caught_up(world, cold):
    first, second, late = cold.members
    with cold.stopping(Recovery, "_resync_group", late) as stop:
        await drop_the_pack_without(cold, late)
        await cold.until_reached(stop)
        await trio.sleep(1)
        with suppress(SheepError):
            await align(cold, first, second, like=late)
        await cold.check_copies()


@told()
async def test_a_census_spares_a_pack_that_is_being_made(world, cold):
    first, second, _ = cold.members
    with cold.stopping(ShardClient, "store_pack", first, after=True) as stop:
        await cold.set_policy()
        await cold.until_reached(stop)
        await cold.take_census(second)
    await cold.until_packed()
    await cold.check_copies()


@told()
async def test_a_census_spares_a_pack_whose_name_is_on_its_way_to_a_member(world, cold):
    with cold.stopping(Adoption, "layout_at", cold.members[1], after=True) as stop:
        await cold.set_policy()
        await cold.until_reached(stop)
        await cold.unpack()
        await trio.sleep(5)
        await cold.pause_packing()
    await trio.sleep(1)
    await cold.check_copies()


@told()
async def test_a_pack_is_dropped_only_when_no_power_cut_can_bring_its_name_back(world, cold):
    await cold.pack()
    with (
        cold.stopping(Local, "patch", cold.members[1], after=True),
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(SegmentStore, "tick", lambda _: True)  # It would log the change in time.
        await cold.unpack()
        await trio.sleep(5)
    await cold.until("the pack is dropped", lambda: not cold.stored())
    await cold.check_copies()


@told()
async def test_a_census_spares_a_pack_that_only_a_joining_member_names(world, cold):
    await cold.pack()
    first, _, late = cold.members
    with cold.stopping(Recovery, "_resync_group", late, after=True) as has_compared:
        with cold.stopping(Packer, "unpack", first) as stop:
            await cold.set_policy(NO_POOL)
            await cold.until_reached(stop)
            async with cold.without(late):
                pass
            await cold.until_reached(has_compared)
        await cold.unpack()
        await trio.sleep(5)
        await cold.pause_packing()
    await cold.until("it is in sync", lambda: late in cold.members)
    await cold.check_copies()


async def pass_the_name_on(cold, giver, taker):
    """Wait until one member has the pack from another, which then unpacks its own copy."""
    await cold.until("the name is passed on", lambda: taker.is_up and cold.packs_at(taker))
    await cold.pause_packing()
    (oid,) = cold.objects(giver)
    await cold.on(giver, cold.at(giver).tiering.adoption.unpack, oid, cold.packs_at(giver))


@told()
async def test_a_name_does_not_slip_past_a_census_to_a_member_that_has_answered(world, cold):
    first, second, third = cold.members
    with cold.stopping(Adoption, "_align", third):
        async with trio.open_nursery() as nursery:
            with cold.stopping(Census, "_reply", first) as is_asked:
                with cold.stopping(Adoption, "_align", second) as stop:
                    await cold.set_policy()
                    await cold.until_reached(stop)
                    nursery.start_soon(cold.take_census, third)
                    await cold.until_reached(is_asked)
                    await trio.sleep(0.5)
                await pass_the_name_on(cold, first, second)
        await cold.check_copies()


@told()
async def test_a_name_does_not_slip_past_a_census_to_a_member_that_joins_meanwhile(world, cold):
    first, second, late = cold.members
    with cold.stopping(Adoption, "_align", second):
        async with trio.open_nursery() as nursery:
            with cold.stopping(Census, "_reply", first) as is_asked:
                with cold.stopping(Adoption, "_align", late) as stop:
                    await cold.set_policy()
                    await cold.until_reached(stop)
                    await cold.pause_packing()
                    async with cold.without(late, cleanly=True):
                        await cold.until_given_up()
                        nursery.start_soon(cold.take_census, second)
                        await cold.until_reached(is_asked)
                await world.wait_whole()
                await align(cold, first, late, like=first)
                await pass_the_name_on(cold, first, late)
        await cold.check_copies()
