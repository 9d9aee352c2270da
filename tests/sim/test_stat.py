"""What another host sees of a disk's time and used space."""

import dataclasses
import time
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from sheepfs.admin.disks.steps import all_vdis
from sheepfs.cluster.activity_reporter import REPORT_EVERY_S
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.metadata.store import StoreFullError
from sheepfs.runtime.callbacks import completion
from sim.kernel import SimMount
from sim.stat_checks import OPERATIONS, Inspector
from sim.stories import MIB, change, cut_off, tell, write
from sim.two_hosts import LEASE_OVER_S, tell_two

pytestmark = slow

SOON_S = REPORT_EVERY_S + 2
COUNTED_S = 20.0


async def seen(two, name="v1.raw", after_s=SOON_S):
    await trio.sleep(after_s)
    return await two.other.lookup(name)


async def second(two, after_s=SOON_S):
    return int((await seen(two, after_s=after_s)).modified)


def set_clock(two, host, ahead_s):
    two.world.network.hosts[host].clock_s = ahead_s


def test_a_busy_disk_costs_a_revision_every_few_seconds_and_an_idle_one_none():
    async def story(two):
        async def revision():
            return (await two.other.store.list(two.other.keys.config))[1]

        async def report():
            return (await two.other.store.list(two.other.keys.activity))[0]

        before, record = await revision(), await two.other.store.get(two.other.keys.vdi("v1.raw"))
        for number in range(40):
            await two.write(b"b", number * BLOCK_SIZE)
            await trio.sleep(0.3)
        history = await two.other.store.replay(before + 1, await revision())
        ours = two.other.keys.of_mounts
        count = sum(any(kv.key.startswith(ours) for kv in each.put) for each in history)
        assert 0 < count <= 12 / REPORT_EVERY_S + 2
        assert await two.other.store.get(record.key) == record, "every mount watches the records"
        found, last = await seen(two, after_s=COUNTED_S), await report()
        assert found.allocated == 40 * BLOCK_SIZE
        assert [vdi["allocated"] for vdi in await all_vdis(two.other.catalog)] == [found.allocated]
        await completion(two.volume.flush)
        assert await seen(two, after_s=12) == found == two.volume.attributes()
        assert await report() == last

    tell_two(story)


@gate_cases("3600")
@pytest.mark.parametrize("ahead_s", [-3600, 3600])
def test_time_advances_when_the_next_holder_has_another_clock(ahead_s):
    async def story(two):
        await two.volume.detach()
        times = [await second(two)]
        for clock_s in (ahead_s, 0, 0):
            set_clock(two, "mount", clock_s)
            await two.write(b"b")
            times.append(await second(two))
            await two.volume.detach()
        assert times == sorted(set(times))

    tell_two(story)


@gate_cases("False")
@pytest.mark.parametrize("has_etcd", [True, False])
def test_time_advances_after_the_holders_clock_was_set_back(has_etcd):
    async def story(two):
        set_clock(two, "mount", 3 * 86400)
        await two.write(b"b")
        times = [await second(two)]
        set_clock(two, "mount", 0)
        assert times[0] > time.time() + 2 * 86400
        if not has_etcd:
            two.lose_etcd()
            await trio.sleep(LEASE_OVER_S)
        for _ in range(2):
            await two.write(b"b")
            times.append(await second(two))
        assert times == sorted(set(times))
        two.heal()

    tell_two(story)


def test_quick_changes_get_seconds_of_their_own_and_do_not_outrun_the_clock():
    async def story(two):
        times = []
        for _ in range(20):
            await two.write(b"b")
            times.append(two.volume.attributes().modified)
        assert times == sorted(set(times))
        assert times[-1] < time.time() + 3
        assert await second(two) > int(times[-1])
        times = []
        for _ in range(4):
            await two.write(b"b")
            await two.volume.detach()
            times.append(two.volume.attributes().modified)
        assert len({int(each) for each in times}) == 4

    tell_two(story)


def test_a_change_that_was_reported_before_it_could_be_read_is_reported_again():
    async def story(two):
        await trio.sleep(SOON_S)
        cut_off(two.world, "mount", "n1", "n2", "n3")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(two.write, b"b", OBJECT_SIZE)
            early = await second(two, after_s=2.5)
            two.heal()
        assert await second(two) > early

    tell_two(story)


@gate_cases("past-other")
@pytest.mark.parametrize("host", ["one", "other"])
@pytest.mark.parametrize("set_to", [1e9, 4e9], ids=["past", "future"])
def test_a_time_that_a_user_sets_lasts_until_the_next_change(host, set_to):
    async def story(two):
        mount = getattr(two, host)
        await trio.sleep(SOON_S)
        await mount.set_attributes(two.vdi, modified=set_to)
        assert await second(two) == (await two.one.lookup("v1.raw")).modified == set_to
        await two.write(b"b")
        assert await second(two) == pytest.approx(time.time(), abs=SOON_S + 2)
        await mount.set_attributes(two.vdi, modified=set_to)
        await two.volume.detach()
        assert await second(two) == set_to

    tell_two(story)


def test_a_time_that_is_set_before_the_last_flush_stays():
    async def story(two):
        await write(two.volume, OBJECT_SIZE, b"as cp -p does")
        await two.one.set_attributes(two.vdi, modified=1e9)
        await two.volume.detach()
        assert await second(two) == 1e9

    tell_two(story)


def test_a_dead_holders_last_flush_counts_and_then_the_time_rests():
    async def story(two):
        set_clock(two, "mount", 3600)
        await two.write(b"b", OBJECT_SIZE)
        before = await seen(two, after_s=COUNTED_S)
        await two.write(b"c")
        two.isolate()
        after = await seen(two, after_s=LEASE_OVER_S)
        assert int(after.modified) > int(before.modified)
        assert after.allocated == 2 * BLOCK_SIZE
        assert await seen(two, after_s=SOON_S) == after
        await two.other.attachments.take_from_holder(two.vdi)
        record, _ = await two.other.catalog.vdis.get("v1.raw")
        assert int(record.modified) > int(before.modified)
        assert record.allocated == 2 * BLOCK_SIZE
        two.volume.fence("it was unlocked")

    tell_two(story)


@in_soak
def test_a_holder_without_etcd_goes_on_and_its_changes_show():
    async def story(two):
        two.lose_etcd()
        times = [await second(two, after_s=LEASE_OVER_S)]
        for number in range(1, 4):
            with trio.fail_after(0.5):
                await two.write(b"b", number * BLOCK_SIZE)
            times.append(await second(two))
        assert times == sorted(set(times))
        two.heal()
        found = await seen(two, after_s=COUNTED_S)
        assert found == two.volume.attributes()
        assert found.allocated == 4 * BLOCK_SIZE

    tell_two(story)


@in_soak
def test_a_holder_that_returns_to_etcd_passes_the_time_that_others_have_assumed():
    async def story(two):
        two.lose_etcd()
        await trio.sleep(LEASE_OVER_S + 1.01 - time.time() % 1)
        assumed = await second(two, after_s=0)
        await two.write(b"b")
        two.heal()
        assert await second(two, after_s=COUNTED_S) > assumed

    tell_two(story)


@in_soak
def test_a_first_write_just_after_the_lock_is_back_gets_the_next_second():
    async def story(two):
        await two.volume.detach()
        await two.volume.attach()
        two.lose_etcd()
        await trio.sleep(LEASE_OVER_S)
        two.heal()
        while not await two.other.store.get(two.other.catalog.keys.lock(two.vdi)):
            await trio.sleep(0.01)
        returned = int(time.time())
        await two.write(b"b")
        assert int(time.time()) == returned
        assert await second(two) > returned

    tell_two(story)


@in_soak
@pytest.mark.parametrize("has_written", [True, False])
@pytest.mark.parametrize("delay_s", [0.5, 1.5, 3.5])
def test_a_write_after_a_slow_return_of_the_lock_gets_a_later_second(has_written, delay_s):
    async def story(two):
        client, lock = two.world.clients["mount"], two.one.catalog.keys.lock(two.vdi)
        commit, assumed = client.commit, []

        async def commit_the_lock_late(transaction, *more, **named):
            if not assumed and lock in repr(transaction):
                await trio.sleep(delay_s)
                assumed.append(await second(two, after_s=0))
            return await commit(transaction, *more, **named)

        if not has_written:
            await two.volume.detach()
            await two.volume.attach()
        two.lose_etcd()
        await trio.sleep(LEASE_OVER_S)
        client.commit = commit_the_lock_late
        two.heal()
        while not await two.other.store.get(lock):
            await trio.sleep(0.01)
        await two.write(b"b")
        assert await second(two, after_s=COUNTED_S) > assumed[0]

    tell_two(story)


@in_soak
def test_a_detach_that_etcd_keeps_refusing_does_not_push_the_time_ahead():
    async def refuse(*_, **__):
        await trio.sleep(0.001)
        raise StoreFullError("full")

    async def story(two):
        two.lose_etcd()
        await trio.sleep(LEASE_OVER_S)
        with patch.multiple(two.world.clients["mount"], commit=refuse, grant=refuse):
            two.heal()
            await two.volume.detach()
            await trio.sleep(60)
        assert await second(two) <= time.time()

    tell_two(story)


@in_soak
@pytest.mark.parametrize("ahead_s", [-3600, 3600])
def test_a_time_that_a_user_has_set_outlasts_the_holders_lock(ahead_s):
    async def story(two):
        chosen = time.time() + ahead_s
        await two.one.set_attributes(two.vdi, modified=chosen)
        two.lose_etcd()
        await trio.sleep(LEASE_OVER_S)
        two.heal()
        assert await second(two, after_s=COUNTED_S) == int(chosen)

    tell_two(story)


@in_soak
def test_a_detach_that_is_repeated_keeps_the_time_that_a_user_has_set():
    async def story(two):
        attachment = two.volume.attachment
        await two.one.set_attributes(two.vdi, modified=1e9)
        await two.volume.detach()
        await attachment.detach(lambda record: record)
        assert await second(two) == 1e9

    tell_two(story)


def test_an_open_file_has_attributes_without_etcd():
    async def story(two):
        async with two.on_the_other():
            await trio.sleep(SOON_S)
            before = await two.other.get(two.vdi)
            two.world.clients["other"].partition(silent=True)
            await trio.sleep(2)
            with trio.fail_after(3):
                for _ in range(5):
                    assert await two.other.get(two.vdi) == before
            two.world.clients["other"].heal()

    tell_two(story)


def test_a_discard_subtracts_only_what_its_objects_had():
    async def story(two):
        await two.write(b"b" * 16, OBJECT_SIZE)
        await two.write(b"b", 2 * OBJECT_SIZE)
        await two.volume.detach()
        await two.volume.punch(0, OBJECT_SIZE)
        assert two.volume.attributes().allocated >= 17 * BLOCK_SIZE
        await trio.sleep(COUNTED_S)
        await two.volume.punch(2 * OBJECT_SIZE, OBJECT_SIZE)
        assert two.volume.attributes().allocated == 16 * BLOCK_SIZE
        await two.one.snapshot(two.vdi, "a")
        assert (await seen(two, "v1@a.raw")).allocated == 16 * BLOCK_SIZE

    tell_two(story)


@in_soak
def test_a_write_that_is_still_copying_its_object_during_a_count_is_counted_later():
    async def story(two):
        await two.one.snapshot(two.vdi, "a")
        # The count after an attach asks about the frozen object. Later counts then need no node.
        await two.volume.detach()
        await two.volume.attach()
        await trio.sleep(COUNTED_S)
        async with trio.open_nursery() as nursery:
            for node in ("n1", "n2", "n3"):
                two.world.network.cut("mount", node)
            nursery.start_soon(two.write, b"b", BLOCK_SIZE)
            await trio.sleep(COUNTED_S)
            two.heal()
        assert (await seen(two, after_s=COUNTED_S)).allocated == 2 * BLOCK_SIZE

    tell_two(story)


def test_data_under_a_record_of_an_earlier_release_has_blocks():
    async def story(two):
        def zeroed(record):
            return dataclasses.replace(record, allocated=0)

        await two.write(b"b" * 16, MIB)
        made = await two.one.snapshot(two.vdi, "a")
        await two.volume.detach()
        await two.one.catalog.vdis.update(two.vdi, zeroed)
        await two.one.catalog.snapshots.update(two.vdi, "a", zeroed)
        await two.one.clone(made.id, "clone.raw")
        await two.one.catalog.vdis.create("empty.raw", MIB, 3)
        await trio.sleep(SOON_S)
        without = [each.name for each in await two.other.list() if not each.allocated]
        assert without == ["empty.raw"]
        await change(two.one, "clone.raw", 0, b"c")
        await two.one.snapshot(two.vdi, "b")
        for name in ("clone.raw", "v1.raw", "v1@b.raw"):
            assert (await seen(two, name)).allocated == 17 * BLOCK_SIZE

    tell_two(story)


@in_soak
@pytest.mark.parametrize("half", [0, 1])
def test_each_operation_shows_exactly_when_no_fault_excuses_it(half):
    async def story(world, cluster):
        mounts = [SimMount(world, f"c{number}") for number in (1, 2, 3)]
        for mount in mounts:
            await mount.start()
        inspector = Inspector(SimpleNamespace(world=world, troubles=[]), mounts, half)
        for operation in OPERATIONS[half::2]:
            await inspector.check(operation)
        await inspector.close()
        for mount in mounts:
            await mount.unmount()

    tell(story, as_it_is=True)
