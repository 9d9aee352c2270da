"""`unlock(if_silent=True)` takes a disk from a host that nobody hears, and from no other."""

from contextlib import AsyncExitStack
from itertools import count

import pytest
import trio

from e2e.soak import in_soak
from sheepfs.admin.disks import vdis
from sheepfs.admin.disks.open_vdi import open_vdi
from sheepfs.runtime.callbacks import OperationError
from sim.two_hosts import LEASE_OVER_S
from sim.world import down
from unit.sheepfs.admin.simulated import read, simulated


async def taken_from(client, two, **how):
    return (await vdis.unlock(client, two.vdi, if_silent=True, **how)).taken_from


def after_the_check(two, happen):
    check = two.other.catalog.claims.is_silent

    async def is_silent(client):
        assert await check(client)
        await happen()
        return True

    two.other.catalog.claims.is_silent = is_silent


@simulated
async def test_a_silent_holder_is_fenced_and_its_flushed_data_stays(client, two):
    two.isolate()
    assert await taken_from(client, two) is None, "its lock lasts"
    await trio.sleep(LEASE_OVER_S)
    assert await taken_from(client, two, holder="third") is None
    assert await taken_from(client, two) == "mount"
    two.world.network.repair()
    with pytest.raises(OperationError, match="EIO"):
        await two.write(b"b")
    await two.other.snapshot(two.vdi, "daily")
    assert await read(client, "v1@daily.raw", 0, 1) == b"a"


@simulated
async def test_a_holder_without_etcd_is_spared_also_if_no_node_can_be_asked(client, two):
    two.lose_etcd()
    await trio.sleep(LEASE_OVER_S)
    assert await taken_from(client, two, force=True) is None
    for node in ("n1", "n2", "n3"):
        two.world.network.cut("other", node)
    assert await taken_from(client, two) is None
    await two.goes_on()


@in_soak
@simulated
async def test_a_holder_is_spared_while_a_node_that_may_hear_it_does_not_answer(client, two):
    two.lose_etcd()
    two.world.network.cut("mount", "n1")
    for node in ("n2", "n3"):
        two.world.network.cut("other", node)
    await trio.sleep(LEASE_OVER_S)
    assert await taken_from(client, two) is None


@in_soak
@simulated
async def test_a_node_that_answers_late_is_asked_again(client, two):
    two.isolate()
    await trio.sleep(LEASE_OVER_S)
    ask, late = two.other.catalog.claims.ask, iter([True, True, False, True])

    async def ask_with_late_node(question):
        answers = await ask(question)
        return [{**each, "is_partial": True} for each in answers] if next(late, False) else answers

    two.other.catalog.claims.ask = ask_with_late_node
    assert await taken_from(client, two) == "mount"


@in_soak
@simulated
async def test_the_nodes_are_asked_again_if_none_answers_at_first(client, two):
    two.isolate()
    await trio.sleep(LEASE_OVER_S)
    for node in ("n1", "n2", "n3"):
        two.world.network.cut("other", node)

    async def let_the_asker_return():
        await trio.sleep(4)
        two.world.network.repair()
        two.isolate()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(let_the_asker_return)
        assert await taken_from(client, two) == "mount"


@in_soak
@simulated
async def test_a_holder_has_time_to_reconnect_after_a_gap_in_the_answers(client, two):
    two.isolate()
    await trio.sleep(LEASE_OVER_S)
    ask, rounds = two.other.catalog.claims.ask, count(1)

    async def ask_across_an_outage(question):
        number = next(rounds)
        answers = [] if number == 2 else await ask(question)
        if number == 3:  # The network returns for the asker first, and then for the holder.
            two.world.network.repair()
        return answers

    two.other.catalog.claims.ask = ask_across_an_outage
    assert await taken_from(client, two) is None
    await two.goes_on()


@in_soak
@simulated
async def test_a_node_that_has_died_with_the_holder_is_not_waited_for(client, two):
    two.isolate()
    with down(node := two.world.nodes[0]):
        await node.kill(power=True)
        await trio.sleep(LEASE_OVER_S)
        assert await taken_from(client, two) == "mount"


@simulated
async def test_a_holder_whose_network_has_just_returned_is_spared(client, two):
    two.isolate()
    await trio.sleep(LEASE_OVER_S)
    two.world.network.repair()
    assert await taken_from(client, two) is None
    await two.goes_on()


@simulated
async def test_a_holder_that_returns_at_the_last_moment_is_spared(client, two):
    two.isolate()
    await trio.sleep(LEASE_OVER_S)
    after_the_check(two, two.goes_on)
    assert await taken_from(client, two) is None
    await two.write(b"b")


@simulated
async def test_a_writer_that_comes_at_the_last_moment_is_spared(client, two):
    two.isolate()
    await trio.sleep(LEASE_OVER_S)
    async with AsyncExitStack() as stack:
        files = []

        async def attach():
            files.append(await stack.enter_async_context(open_vdi(client, two.vdi, writable=True)))

        after_the_check(two, attach)
        assert await taken_from(client, two) is None
        await files[0].write(0, b"c")
    assert await read(client, two.vdi, 0, 2) == b"ca"
