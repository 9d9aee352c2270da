"""Only an acknowledged write makes history: who may serve a group after a total outage."""

from __future__ import annotations

from contextlib import nullcontext, suppress
from dataclasses import replace
from unittest.mock import ANY

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive
from sheepfs.api.analysis.cluster_check import ClusterCheck
from sheepfs.api.analysis.loss_assessment import waiting_groups
from sheepfs.callbacks import OperationError, completion, read_bytes
from sheepfs.core.errors import FencedError, SheepError, Status
from sheepfs.core.geometry import data_object
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import NodeWish, QuarantineRecord, RecoveryRecord
from sheepfs.core.wire import Op
from sheepfs.net.fencing import is_token_accepted
from sheepfs.net.link import Link
from sim.directories import copy_of, roll_back
from sim.enumeration.admin import Admin
from sim.kernel import SimMount
from sim.outages import (
    LATER,
    NEW,
    OLD,
    WAIT_S,
    ZEROS,
    assert_well,
    configure,
    content,
    end,
    health,
    oldest,
    prepare,
    start,
)
from sim.stories import MIB, change, tell, write
from storaged.leader import decision
from storaged.peering import divergence
from storaged.replica.comparing import Comparing
from storaged.replica.gate import Refusal

pytestmark = slow

TENTATIVE = {
    "9223372316564520960": [3407954352049058796, 6597069766657],
    "279709745152": [16110874642251228995, 6597069766657],
}
"""Reads of a map and of NEW, as journaled. Another digest would fence VMs in an upgrade."""


async def opened(cluster):
    return cluster.opened((await cluster.lookup("v.raw")).id)


async def resume_from_stale(world, cluster, count=1, how="kill"):
    """Have some nodes go on with older directories; return them, and the others."""
    before = await prepare(world, cluster)
    stale, good = world.nodes[:count], world.nodes[count:]
    await end(good + stale, how)
    for node in stale:
        node.disk = before[node]
    await start(stale, WAIT_S + 10)
    return stale, good


@gate_cases("2-1-stop in turn", "3-2-kill")
@pytest.mark.parametrize(
    ("nodes", "count", "how"),
    [(2, 1, "kill"), (2, 1, "stop in turn"), (3, 1, "kill"), (3, 2, "kill"), (5, 3, "kill")],
)
def test_a_holder_that_read_stale_data_is_fenced_and_the_newer_copy_wins(nodes, count, how):
    async def story(world, cluster):
        _, good = await resume_from_stale(world, cluster, count, how)
        async with await opened(cluster) as volume:
            await volume.attach()
            assert await read_bytes(volume, 0, 4096) == OLD
            await start(good)
            await world.wait_whole()
            with pytest.raises(OperationError):
                await write(volume, 8 * MIB + 4096, LATER)
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=2, nodes=nodes, as_it_is=True)


@gate_cases("kill-meanwhile-True", "leave-later-False")
@pytest.mark.parametrize("is_stale", [True, False])
@pytest.mark.parametrize(("how", "returns"), [("kill", "meanwhile"), ("leave", "later")])
def test_the_next_process_of_a_mount_knows_what_was_read(how, returns, is_stale):
    async def story(world, cluster):
        before = await prepare(world, cluster)
        first, late = world.nodes
        await end(world.nodes)
        first.disk = before[first] if is_stale else first.disk
        await start([first], WAIT_S + 10)
        mount = SimMount(world, "vm")
        await mount.start()
        file = await mount.open("v.raw")
        await file.lock()
        assert await file.read(0, 4096) == (OLD if is_stale else NEW)
        notes = mount.journal.document["held"][str(file.vdi)]["tentative"]
        assert is_stale or notes == {"2.1": {"changed": ANY, "objects": TENTATIVE}}
        if how == "kill":
            mount.kill()
        else:
            await mount.leave()
        if returns == "later":
            await mount.start()
            await file.size()
        await start([late])
        await world.wait_whole()
        if returns == "meanwhile":
            await mount.start()
        with pytest.raises(OSError, match="EIO") if is_stale else nullcontext():
            await file.write(0, LATER, dsync=True)
        assert is_stale or not mount.journal.document["held"][str(file.vdi)]["tentative"]
        with suppress(OSError):
            await file.close()
        async with await mount.open("v.raw") as restarted:
            await restarted.lock()
            await restarted.write(4096, LATER, dsync=True)
        await mount.unmount()
        assert await content(cluster) == [NEW if is_stale else LATER, NEW, NEW]

    tell(story, groups=2, nodes=2, as_it_is=True)


@pytest.mark.parametrize(
    ("is_stale", "is_restarted"), [(False, False), (True, False), (True, True)]
)
def test_reads_beyond_the_room_in_the_journal_are_guarded_too(is_stale, is_restarted, monkeypatch):
    monkeypatch.setattr("sheepfs.replication.tentative_reads.MAX_JOURNALED", 1, raising=False)

    async def story(world, cluster):
        await prepare(world, cluster)
        first, late = world.nodes
        before = copy_of(first.disk)
        await change(cluster, "v.raw", 8 * MIB, LATER)
        await end(world.nodes)
        first.disk = before if is_stale else first.disk
        await start([first], WAIT_S + 10)
        mount = SimMount(world, "vm")
        await mount.start()
        file = await mount.open("v.raw")
        await file.lock()
        for at in 0, 4, 8:
            await file.read(at * MIB, 4096)
        (notes,) = mount.journal.document["held"][str(file.vdi)]["tentative"].values()
        assert len(notes["objects"]) == 2
        if is_restarted:
            mount.kill()
            await mount.start()
        await start([late])
        await world.wait_whole()
        with pytest.raises(OSError, match="EIO") if is_stale else nullcontext():
            await file.write(4096, LATER, dsync=True)
        with suppress(OSError):
            await file.close()
        await mount.unmount()
        assert await content(cluster) == [NEW, NEW, LATER]

    tell(story, groups=1, nodes=2, as_it_is=True)


def test_the_resync_of_a_disk_whose_holder_died_makes_no_history():
    async def story(world, cluster):
        _, good = await resume_from_stale(world, cluster)
        await cluster.catalog.vdis.update("v.raw", lambda record: replace(record, clean=False))
        async with await opened(cluster) as volume:
            await volume.resync()
        assert await content(cluster) == [OLD, OLD, ZEROS]
        await start(good)
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=2, nodes=2, as_it_is=True)


def test_a_holder_that_has_written_keeps_what_it_read_before():
    async def story(world, cluster):
        _, good = await resume_from_stale(world, cluster)
        async with await opened(cluster) as volume:
            await volume.attach()
            assert await read_bytes(volume, 4 * MIB, 4096) == OLD
            await write(volume, 0, LATER)
            await completion(volume.flush)
            await start(good, 10)
            assert await content(cluster) == [LATER, OLD, ZEROS]
        assert "diverged" in await health(cluster)

    tell(story, groups=4, nodes=2, as_it_is=True)


@pytest.mark.parametrize("first", ["runs on", "restarts", "dies"])
def test_a_waiting_write_into_a_hole_of_a_stale_map_destroys_nothing(first):
    async def story(world, cluster):
        stale, good = await resume_from_stale(world, cluster)
        async with await opened(cluster) as volume, trio.open_nursery() as nursery:
            await volume.attach()
            assert await read_bytes(volume, 8 * MIB, 4096) == ZEROS

            @nursery.start_soon
            async def create():
                with pytest.raises(OperationError):
                    await write(volume, 8 * MIB + 4096, LATER)

            if first != "runs on":
                await end(stale)
            if first == "restarts":
                await start(stale)
            await start(good)
        assert await content(cluster) == [NEW] * 3

    tell(story, groups=2, as_it_is=True)


@pytest.mark.parametrize(("nodes", "how"), [(2, "kill"), (3, "kill"), (3, "stop in turn")])
def test_the_others_take_over_from_a_first_node_that_dies_while_it_waits(nodes, how):
    async def story(world, cluster):
        await prepare(world, cluster)
        *others, first = world.nodes
        await end(world.nodes, how)
        await start([first], 7)
        assert "which may have newer data" in await health(cluster)
        await end([first])
        await start(others)
        assert await content(cluster) == [NEW] * 3
        await change(cluster, "v.raw", 0, LATER)
        await start([first])
        await assert_well(world, cluster, [LATER, NEW, NEW])

    tell(story, groups=2, nodes=nodes, as_it_is=True)


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_takeover_keeps_the_holder_and_the_fence_that_only_the_first_node_had(nodes):
    async def story(world, cluster):
        await prepare(world, cluster)
        first, *others = world.nodes
        await end(world.nodes)
        await start([first], WAIT_S + 10)
        async with await opened(cluster) as volume:
            await volume.attach()
            assert await read_bytes(volume, 0, 4096) == NEW
            vdi, token, pool = volume.record.id, volume.attachment.token, volume.record.copies
            # It may be replaced without knowing it.
            assert not await is_token_accepted(cluster.router, vdi, token, pool)
            await end([first])
            await start(others)
            await write(volume, 0, LATER)
            await completion(volume.flush)
            # The other group may still have standbys, and would not be asked.
            _, written = cluster.router.map.place(data_object(volume.record.layer, 0))
            with pytest.raises(FencedError):
                await is_token_accepted(cluster.router, vdi, token - 1, pool, written - vdi)
        assert await content(cluster) == [LATER, NEW, NEW]

    tell(story, groups=2, nodes=nodes, as_it_is=True)


@pytest.mark.parametrize("nodes", [2, 3])
def test_a_node_that_missed_a_write_takes_nothing_over(nodes):
    async def story(world, cluster):
        await prepare(world, cluster)
        late, *first = world.nodes
        await end(world.nodes)
        await start(first)
        await change(cluster, "v.raw", 0, LATER)
        await end(first)
        await start([late], 3 * WAIT_S)
        assert waiting_groups(world.map())
        await start(first)
        await assert_well(world, cluster, [LATER, NEW, NEW])

    tell(story, groups=1, nodes=nodes, as_it_is=True)


def test_a_node_that_missed_only_a_flush_takes_nothing_over():
    async def story(world, cluster):
        await prepare(world, cluster)
        first, second, last = world.nodes
        await end([first])
        async with await opened(cluster) as volume:
            await volume.attach()
            await write(volume, 0, LATER)
            await volume.attached.replicator.settle()
            await end([second])
            await completion(volume.flush)
        await end([last])
        await start([first, second], 3 * WAIT_S)
        assert waiting_groups(world.map())

    tell(story, groups=1, as_it_is=True)


@pytest.mark.parametrize("late_s", [0, WAIT_S + 10])
def test_a_voted_out_node_quarantines_what_is_newer_than_a_stale_suspect(late_s):
    async def story(world, cluster):
        before = await prepare(world, cluster)
        good, stale = world.nodes
        oid = oldest(stale)
        await end([good], "stop")
        await trio.sleep(7)
        async with await opened(cluster) as volume:
            await volume.attach()
            await write(volume, 4096, LATER * 256)  # Too large for the log.
            await completion(volume.flush)
        await end([stale])
        roll_back(stale.disk, oid, before[stale])
        await start([stale], late_s)
        await start([good], 15)
        assert oid in Drive(good.disk).quarantined()
        assert "diverged" in await health(cluster), "later holders prove that it was flushed"

    tell(story, groups=1, nodes=2, as_it_is=True)


async def overrule(world, cluster, late_s=0, written=0, disk="v.raw"):
    """Vote a node out; then the other one crashes after a write, and its first file is stale."""
    before = await prepare(world, cluster)
    good, stale = world.nodes
    oid = oldest(stale)
    await change(cluster, "v.raw", 0, NEW)
    await end([good])
    await trio.sleep(70 if written else 7)
    await change(cluster, disk, written + 4096, LATER * 256)  # Too large for the log.
    # A crash leaves no suspects, so only a clean stop lets a flushed copy be overruled.
    await end([stale], "kill" if written else "stop")
    roll_back(stale.disk, oid, before[stale])
    await start([stale], late_s)
    await start([good], 15)


def test_a_passing_refusal_does_not_silence_the_alarm_about_a_stale_idle_object(monkeypatch):
    tables, left = Comparing.tables, [Status.BUSY, Status.STALE_EPOCH]

    def refuse_first(self, client, header, payload):
        if left and header.op == Op.SUMS and not header.token:
            raise Refusal(left.pop(), "the map has just changed")
        tables(self, client, header, payload)

    async def story(world, cluster):
        await cluster.catalog.vdis.create("other.raw", 16 * MIB, 2)
        await overrule(world, cluster, written=4 * MIB, disk="other.raw")
        assert "diverged" in await health(cluster)
        assert not left

    monkeypatch.setattr(Comparing, "tables", refuse_first)
    tell(story, groups=1, nodes=2, as_it_is=True)


def test_a_late_node_reports_a_stale_idle_object_although_others_were_in_use():
    async def story(world, cluster):
        await overrule(world, cluster, WAIT_S + 10, 4 * MIB)
        assert "diverged" in await health(cluster)
        await ClusterCheck(cluster).restore()
        await assert_well(world, cluster, [NEW] * 3)

    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize(("keep", "first"), [("current", OLD), ("overruled", NEW)], ids="co")
def test_a_newer_copy_of_an_object_in_use_stays_and_is_listed_without_an_alarm(keep, first):
    async def story(world, cluster):
        configure(world, "quarantine", QuarantineRecord(keep_s=1))
        await overrule(world, cluster)
        await change(cluster, "v.raw", 4096, LATER)
        await end(world.nodes[:1])
        await start(world.nodes[:1], 150)
        check = ClusterCheck(cluster)
        assert await check.restore("quarantined") == []
        await assert_well(world, cluster, [OLD, NEW, NEW])
        assert len((await check.run()).overruled) == 1
        await check.restore(keep)
        await assert_well(world, cluster, [first, NEW, NEW])
        assert not (await check.run()).overruled

    tell(story, groups=1, nodes=2, as_it_is=True)


def test_sheepctl_restores_overruled_copies_or_fails(monkeypatch):
    async def story(world, cluster):
        await overrule(world, cluster)
        admin, repair = Admin(world), "cluster check --repair --keep overruled"
        with admin.installed():
            code, output = await admin.run("cluster check --repair")
            assert (code, "undoes all later writes" in output) == (0, True)
            async with await opened(cluster) as volume:
                await volume.attach()
                code, output = await admin.run(repair)
                assert (code, "Close these disks" in output) == (1, True)
            await admin.must(repair)
        assert await content(cluster) == [NEW] * 3

    monkeypatch.setattr("sheepctl.commands.cluster.go_first_without_memory", lambda: None)
    tell(story, groups=1, nodes=2, as_it_is=True)


def test_too_many_overruled_copies_raise_the_alarm(monkeypatch):
    async def story(world, cluster):
        await overrule(world, cluster)
        assert "diverged" in await health(cluster)

    monkeypatch.setattr(divergence, "MAX_OVERRULED", 0)
    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize("late_s", [0, WAIT_S + 10])
def test_unflushed_writes_that_only_a_voted_out_node_has_raise_no_alarm(late_s):
    async def story(world, cluster):
        await prepare(world, cluster)
        out, last = world.nodes
        with suppress(SheepError):  # The holder learns of the loss.
            async with await opened(cluster) as volume:
                await volume.attach()
                with world.threads.hanging(last.name):
                    await write(volume, 4096, LATER)
                    await trio.sleep(0.5)
                    await end([out])
                    await trio.sleep(1)
                    while len(world.map().pools[2][0].sync) > 1:
                        await trio.sleep(0.1)
                    last.process.alive = False
                await end([last])
                assert Drive(out.disk).version(oldest(out)) > Drive(last.disk).version(oldest(out))
                await start([last], late_s)
                await start([out], 15)
        await assert_well(world, cluster, [NEW] * 3)
        assert not Drive(out.disk).quarantined(), "as a standby, it knows that they were unflushed"

    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize("late_s", [0, WAIT_S + 10])
def test_a_voted_out_node_keeps_what_is_newer_than_the_files_of_a_crashed_one(late_s):
    async def story(world, cluster):
        before = await prepare(world, cluster)
        good, stale = world.nodes
        await end([good], "stop")
        await change(cluster, "v.raw", 4 * MIB, LATER)
        await trio.sleep(70)  # Until the first object's mark has expired.
        await end([stale])
        roll_back(stale.disk, oldest(stale), before[stale])
        await start([stale], late_s)
        await start([good], 15)
        assert "diverged" in await health(cluster)
        await ClusterCheck(cluster).restore()
        await assert_well(world, cluster, [NEW, LATER, NEW])

    tell(story, groups=1, nodes=2, as_it_is=True)


def test_a_successor_that_never_sees_its_mark_still_learns_the_fences(monkeypatch):
    def as_after_an_older_leader(*arguments, next_marks=decision.next_marks):
        return {g: mark for g, mark in next_marks(*arguments).items() if not mark.taken_over}

    monkeypatch.setattr(decision, "next_marks", as_after_an_older_leader)
    test_a_takeover_keeps_the_holder_and_the_fence_that_only_the_first_node_had(2)


def test_a_clone_that_read_a_stale_base_is_fenced():
    async def story(world, cluster):
        before = await prepare(world, cluster)
        stale, good = world.nodes
        base = oldest(stale)
        snapshot = await cluster.snapshot((await cluster.lookup("v.raw")).id, "s")
        clone = await cluster.clone(snapshot.id, "c.raw")
        await trio.sleep(70)  # Until no log has the base's writes.
        await end(world.nodes)
        roll_back(stale.disk, base, before[stale])
        await start([stale], WAIT_S + 10)
        async with cluster.opened(clone.id) as volume:
            await volume.attach()
            assert await read_bytes(volume, 0, 4096) == OLD
            await start([good])
            await world.wait_whole()
            with pytest.raises(OperationError):
                await write(volume, 4096, LATER)

    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize("first", ["returns", "is removed"])
def test_a_clone_needs_no_etcd_once_its_groups_are_whole_after_a_takeover(first):
    async def story(world, cluster):
        await prepare(world, cluster)
        clone = await cluster.clone((await cluster.lookup("v.raw")).id, "c.raw")
        one, other = world.nodes
        await end(world.nodes)
        await start([one], 7)
        (number,) = world.map().pools[2][0].sync
        await end([one])
        await start([other], WAIT_S + 10)
        assert world.map().mark(2, 0).taken_over
        if first == "is removed":
            wish = Put(world.keys.wish(number), NodeWish(number, removed=True).encode())
            world.etcd.commit(Transaction([], [wish]))
        await start([one] if first == "returns" else [], 10)
        assert not world.map().unwritten
        async with cluster.opened(clone.id) as volume:
            await volume.attach()
            world.etcd.is_down = True
            await trio.sleep(2)
            assert await read_bytes(volume, 0, 4096) == NEW
            await write(volume, 0, LATER)
            await volume.attached.replicator.settle()
            world.etcd.elect()

    tell(story, groups=2, nodes=2, as_it_is=True)


def test_a_first_write_says_why_it_waits_and_costs_one_epoch(monkeypatch):
    told, call = set(), Link.call

    def noted(self, op, payload=b"", *more, **fields):
        if op == Op.JOINED and payload:
            told.add(self.node)
        return call(self, op, payload, *more, **fields)

    async def story(world, cluster):
        await prepare(world, cluster)
        await end(world.nodes)
        await start(world.nodes[1:], WAIT_S + 10)
        async with await opened(cluster) as volume:
            await volume.attach()
            monkeypatch.setattr(Link, "call", noted)
            epoch, world.etcd.is_down = world.map().epoch, True
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write, volume, 0, LATER)
                await trio.sleep(8)
                assert "etcd" in volume.stalled
                assert len(told) == 1, "only the leader is asked"
                world.etcd.elect()
            await completion(volume.flush)
        assert (world.map().epoch, world.map().unwritten) == (epoch + 1, {})

    tell(story, groups=4, nodes=5, as_it_is=True)


def test_a_restore_from_quarantine_ends_the_claim_of_standbys():
    async def story(world, cluster):
        _, good = await resume_from_stale(world, cluster)
        await change(cluster, "v.raw", 0, LATER)
        await start(good, 10)
        await end(world.nodes)
        await start(good, WAIT_S + 10)
        assert world.map().mark(2, 0).standby
        await ClusterCheck(cluster).restore()
        assert (await content(cluster))[1] == NEW
        assert not world.map().unwritten

    tell(story, groups=1, nodes=2, as_it_is=True)


@pytest.mark.parametrize("drained_after_s", [0, 8])
def test_a_down_node_is_waited_for_although_it_loses_its_place(drained_after_s):
    async def story(world, cluster):
        configure(world, "recovery", RecoveryRecord(peer_wait_s=30))
        await cluster.catalog.vdis.create("v.raw", 16 * MIB, 2)
        await change(cluster, "v.raw", 0, OLD)
        stale, good = (node for node in world.nodes if Drive(node.disk).objects())
        before = copy_of(stale.disk)
        await change(cluster, "v.raw", 0, NEW)
        numbers = world.map().pools[2][0].sync
        await end(world.nodes)
        stale.disk = before
        await start([node for node in world.nodes if node is not good], drained_after_s)
        wishes = [Put(world.keys.wish(n), NodeWish(n, draining=True).encode()) for n in numbers]
        world.etcd.commit(Transaction([], wishes))
        await trio.sleep(8)
        assert not world.map().pools[2][0].away
        assert "may have newer data" in await health(cluster)
        await start([good], 5)
        assert await content(cluster) == [NEW, ZEROS, ZEROS]

    tell(story, groups=1, nodes=4, as_it_is=True)
