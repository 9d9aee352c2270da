"""An operator gives a node up: the report, the record, and the way back when the node returns."""

import json
import re

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive
from sheepfs.admin.repair.damage import list_damage
from sheepfs.admin.repair.map_merge import lost_entries
from sheepfs.admin.repair.quarantine import list_quarantine, release
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import data_object, index_of, is_map_object, make_layer
from sheepfs.core.kv import Delete, Transaction
from sheepfs.core.names import LOSS
from sheepfs.core.records import QuarantineRecord
from sheepfs.runtime.callbacks import completion, read_bytes
from sim.directories import copy_of, roll_back
from sim.outages import LATER, NEW, OLD, ZEROS, configure, end, sheepctl, start
from sim.stories import MIB, change, tell
from storaged.replica.resync_from_peer import Transfer

pytestmark = slow

OBJECT = 4 * MIB
DISMISS = "cluster damage --dismiss"
NEWEST = "cluster check --repair --keep newest"


@pytest.fixture(autouse=True)
def quick_quarantine(monkeypatch):
    monkeypatch.setattr("storaged.space.quarantine.LOOK_EVERY_S", 4.0)
    monkeypatch.setattr("storaged.space.quarantine.AGAIN_EVERY_S", 4.0)


async def fill(cluster, data, *indexes):
    for index in indexes:
        await change(cluster, "v.raw", index * OBJECT, data)


async def content(cluster, name="v.raw"):
    cluster.names_changed()
    async with cluster.opened((await cluster.lookup(name)).id) as volume:
        return [await read_bytes(volume, index * OBJECT, 4096) for index in range(5)]


async def snapshot(cluster, tag):
    await cluster.snapshot((await cluster.lookup("v.raw")).id, tag)


async def listed(cluster):
    files = (await list_damage(cluster)).files
    return {file.name: [(at.start, at.end, at.cause) for at in file.ranges] for file in files}


async def diverge(world, cluster, meanwhile=None, before=None):
    """One node has two old objects. The other has four new ones, and dies; return it."""
    configure(world, "quarantine", QuarantineRecord(keep_s=0))
    await cluster.catalog.vdis.create("v.raw", 5 * OBJECT, 2)
    await fill(cluster, OLD, 0, 1)
    if before:
        await before()
    lost, stale = world.nodes
    await end([stale], "power")
    await fill(cluster, NEW, 0, 1, 2)
    if meanwhile:
        await meanwhile()
    await fill(cluster, NEW, 3)
    await end([lost], "power")
    await start([stale], 10)
    return lost


async def succeed(world, line):
    code, output = await sheepctl(world, line)
    assert code == 0, output
    return output


async def return_and_wait(world, node):
    await start([node])
    await world.wait_whole()
    await trio.sleep(15)  # Copies that nothing keeps expire meanwhile.


async def take_the_offer(world):
    assert "cluster check offers" in await succeed(world, "cluster status")
    _, output = await sheepctl(world, "cluster check")
    assert "never flushed" not in output
    assert "each of these disks: v.raw\n" in output
    await succeed(world, re.search(r"^  sheepctl (.*)NAME", output, re.MULTILINE)[1] + "v")
    assert "--repair" not in await succeed(world, "cluster check")


@gate_cases("newest")
@pytest.mark.parametrize("keep", ["newest", "quarantined", "current"])
def test_flushed_data_comes_back_although_the_disk_was_written_since(keep):
    async def story(world, cluster):
        lost = await diverge(world, cluster)
        _, report = await sheepctl(world, "cluster recover")
        assert re.search(r"v\.raw +unknown +20 MiB", report), report
        await succeed(world, "cluster recover --accept-loss")
        assert await content(cluster) == [OLD, OLD, ZEROS, ZEROS, ZEROS]
        await fill(cluster, LATER, 1, 4)
        await snapshot(cluster, "after")
        everything = [(0, 5 * OBJECT, "accepted-loss")]
        assert await listed(cluster) == {"v.raw": everything, "v@after.raw": everything}
        await return_and_wait(world, lost)
        if keep == "newest":
            await take_the_offer(world)
            assert LOSS in (await cluster.catalog.snapshots.all())[0].record.attributes
        else:
            await succeed(world, f"cluster check --repair --keep {keep} --disk v")
        expected = {
            "newest": [NEW, LATER, NEW, NEW, LATER],
            "quarantined": [NEW, NEW, NEW, NEW, ZEROS],
            "current": [OLD, LATER, ZEROS, ZEROS, LATER],
        }
        assert await content(cluster) == expected[keep]

        if keep == "newest":  # The copy of the object that was written since is the only one.
            assert "older copy in quarantine" in await succeed(world, "cluster check")
            await succeed(world, "cluster check --repair --keep current")

        # What the node misses from now on has nothing to do with the loss.
        await end([lost])
        await fill(cluster, OLD, 0)
        await fill(cluster, LATER, 0)
        await return_and_wait(world, lost)
        checked = await succeed(world, "cluster check")
        assert "quarantine" not in checked
        assert "does not compare the data of the copies" in checked
        assert (await sheepctl(world, "cluster damage"))[0] == 1
        await succeed(world, DISMISS)
        assert "loss" not in await succeed(world, "cluster status")

    tell(story, groups=1, nodes=2, as_it_is=True)


@gate_cases("True")
@pytest.mark.parametrize("is_written", [False, True])
def test_a_snapshot_that_only_the_lost_node_has_is_counted_and_comes_back(is_written):
    async def story(world, cluster):
        lost = await diverge(world, cluster, lambda: snapshot(cluster, "before"))
        hit = json.loads((await sheepctl(world, "cluster recover --json"))[1])["damage"]
        counts = sorted((each["lost"], each["old"], each["unknown"]) for each in hit.values())
        assert counts == [(0, 5, 5), (5, 0, 0)]
        await succeed(world, "cluster recover --accept-loss")
        assert (await listed(cluster))["v@before.raw"] == [(0, 5 * OBJECT, "lost-map")]
        assert "before you delete anything" in (await sheepctl(world, "cluster damage"))[1]
        await fill(cluster, LATER, *[4] * is_written)
        await return_and_wait(world, lost)
        await take_the_offer(world)
        assert await content(cluster) == [NEW] * 4 + [LATER if is_written else ZEROS]
        assert await content(cluster, "v@before.raw") == [NEW] * 3 + [ZEROS] * 2

    tell(story, groups=1, nodes=2, as_it_is=True)


@gate_cases("dismissed")
@pytest.mark.parametrize("ending", ["restored", "dismissed", "deleted"])
def test_data_that_only_a_lost_map_names_stays_until_the_loss_is_forgotten(ending):
    """In a larger cluster, such data lies in groups that have lost nothing."""

    async def story(world, cluster):
        await cluster.catalog.vdis.create("v.raw", 5 * OBJECT, 2)
        lost, stale = world.nodes
        await fill(cluster, OLD, 0)
        earlier = copy_of(stale.disk)
        await fill(cluster, NEW, 1)
        await end([stale], "stop")
        _, unnamed, map_object = sorted(Drive(stale.disk).objects())
        roll_back(stale.disk, map_object, earlier)
        await fill(cluster, NEW, 2)
        await end([lost], "power")
        await start([stale], 10)
        await succeed(world, "cluster recover --accept-loss")
        await cluster.sweep((await cluster.lookup("v.raw")).id)
        await snapshot(cluster, "after")
        await return_and_wait(world, lost)
        await cluster.catalog.reclaim.add((await cluster.catalog.vdis.all())[0][1].family)
        while await cluster.catalog.reclaim.all():
            await trio.sleep(1)
        assert unnamed in Drive(stale.disk).objects()
        assert "unused" not in await succeed(world, "cluster check")
        if ending == "restored":
            await take_the_offer(world)
            await succeed(world, DISMISS)
            await trio.sleep(15)
            assert await content(cluster) == [OLD, NEW, NEW, ZEROS, ZEROS]
            return
        if ending == "dismissed":
            await succeed(world, DISMISS)
        else:
            await succeed(world, "snapshot delete v@after --now")
            await succeed(world, "vdi delete v --now")
        while unnamed in Drive(stale.disk).objects() or await cluster.catalog.losses.all():
            await trio.sleep(1)

    tell(story, groups=1, nodes=2, as_it_is=True)


@gate_cases("True")
@pytest.mark.parametrize("has_left", [False, True])
def test_a_loss_in_some_groups_lists_their_objects_and_no_later_ones(has_left):
    async def story(world, cluster):
        await cluster.catalog.vdis.create("v.raw", 5 * OBJECT, 1)
        await fill(cluster, NEW, *range(5))
        await trio.sleep(1)
        (lost,) = (n for n in world.nodes if not any(map(is_map_object, Drive(n.disk).objects())))
        indexes = sorted(map(index_of, Drive(lost.disk).objects()))
        assert indexes
        await end([lost], "power")
        await trio.sleep(10)
        await succeed(world, "cluster recover --accept-loss")
        await cluster.router.refresh()  # The new map may not have been pushed yet.
        assert {at[2] for at in (await listed(cluster))["v.raw"]} == {"missing"}
        if has_left:  # It gets no group back.
            await succeed(world, f"node weight {world.nodes.index(lost) + 1} 0")
        await return_and_wait(world, lost)
        await take_the_offer(world)
        assert await content(cluster) == [NEW] * 5
        ranges = (await listed(cluster))["v.raw"]
        offsets = [at for start, end, _ in ranges for at in range(start, end, OBJECT)]
        assert offsets == [index * OBJECT for index in indexes]
        await snapshot(cluster, "after")
        await fill(cluster, LATER, *range(5))
        assert await listed(cluster) == {"v@after.raw": ranges}

    tell(story, groups=4, nodes=2, as_it_is=True)


async def quarantined(cluster):
    links = cluster.router.all_links()
    return [copy for link in links for copy in await list_quarantine(link)]


def test_a_disk_that_was_restored_since_the_loss_changes_only_if_it_is_named():
    async def story(world, cluster):
        async def take_good_snapshot():
            await cluster.catalog.vdis.create("w.raw", 5 * OBJECT, 2)
            await change(cluster, "w.raw", 0, NEW)
            await snapshot(cluster, "good")

        lost = await diverge(world, cluster, before=take_good_snapshot)
        await succeed(world, "cluster recover --accept-loss")
        cluster.names_changed()
        disk, good = [(await cluster.lookup(name)).id for name in ("v.raw", "v@good.raw")]
        async with cluster.opened(disk) as target, cluster.opened(good) as source:
            await target.attach()
            await cluster.resize(disk, 0)
            at = 0
            while at < 5 * OBJECT:
                at += await cluster.copy_range(source, at, target, at, 5 * OBJECT - at)
            await completion(target.flush)
        await fill(cluster, LATER, 1)
        await return_and_wait(world, lost)
        for choice, expected in [
            ("newest", 1),
            ("quarantined", 1),
            ("newest --disk w", 0),
            ("current --disk w", 0),
        ]:
            code, output = await sheepctl(world, f"cluster check --repair --keep {choice}")
            assert code == expected, output
            assert "each of these disks: v.raw" in output
            assert "If you have restored it since, that is partly undone" in output
            assert await content(cluster) == [OLD, LATER, ZEROS, ZEROS, ZEROS]
        assert "no disk x.raw" in (await sheepctl(world, f"{NEWEST} --disk x"))[1]
        output = await succeed(world, "cluster check --repair --keep current --disk v")
        assert "quarantine" not in output
        assert await content(cluster) == [OLD, LATER, ZEROS, ZEROS, ZEROS]

    tell(story, groups=1, nodes=2, as_it_is=True)


def test_a_merge_makes_no_hole_of_what_may_have_been_shared_since():
    old, own = make_layer(5, 1, 2), make_layer(9, 1, 2)
    current = {0: old, 1: own, 2: own}
    lost = [data_object(old, 2)]
    assert lost_entries(current, lost, lambda _: False, own) == {1: 0, 2: old}
    assert lost_entries(current, lost, lambda _: False, None) == {0: 0, 1: 0, 2: old}
    assert lost_entries(current, lost, lambda _: True, own) == {}


def test_a_lost_map_does_not_undo_a_move_from_a_younger_side_layer():
    moved, side = make_layer(1, 0, 2), make_layer(2, 0, 3)
    assert lost_entries({0: moved}, [data_object(side, 0)], lambda _: True, moved) == {}
    assert lost_entries({0: side}, [data_object(moved, 0)], lambda _: False, moved) == {0: moved}


def test_a_restore_ends_although_nobody_has_an_object_that_was_trimmed_since():
    async def story(world, cluster):
        async def trim():
            async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
                await volume.attach()
                await volume.punch(4 * OBJECT, OBJECT)
                await completion(volume.flush)

        lost = await diverge(world, cluster, before=lambda: fill(cluster, OLD, 4))
        await succeed(world, "cluster recover --accept-loss")
        await trim()
        await return_and_wait(world, lost)
        for copy in await quarantined(cluster):
            if index_of(copy.oid) == 4:  # As if it lay in a group of other nodes.
                await release(cluster.router, [copy])
        await take_the_offer(world)
        assert await content(cluster) == [NEW] * 4 + [ZEROS]

    tell(story, groups=1, nodes=2, as_it_is=True)


@gate_cases("True")
@pytest.mark.parametrize("is_full", [False, True])
def test_dismissing_frees_the_copies_at_once_and_ends_the_offer(is_full, monkeypatch):
    async def story(world, cluster):
        lost = await diverge(world, cluster)
        configure(world, "quarantine", QuarantineRecord(keep_s=86400))
        await succeed(world, "cluster recover --accept-loss")
        await fill(cluster, LATER, 0, 1, 4)
        replace_copy, kept = Transfer._roll_back, []

        async def with_room_for_one_copy(self, patch, keep):
            is_for_the_loss = keep != self._store.keep_newer
            if kept and is_for_the_loss:
                raise NoSpaceError("there is no room for another")
            if any(copy.loss for copy in await self._store.quarantined()):
                raise NoSpaceError("the drive is full")
            await replace_copy(self, patch, keep)
            kept.append(self.oid)

        if is_full:
            monkeypatch.setattr(Transfer, "_roll_back", with_room_for_one_copy)
        await start([lost], 20)
        assert any(group.joining for group in cluster.router.map.pools[2]) == is_full
        assert any(copy.loss for copy in await quarantined(cluster))
        _, status = await sheepctl(world, "cluster status")
        assert "lacks room, sheepctl " + DISMISS in " ".join(status.split())
        await sheepctl(world, DISMISS)
        await sheepctl(world, f"{NEWEST} --disk v")
        assert "--keep newest" not in (await sheepctl(world, "cluster check"))[1]
        await world.wait_whole()
        await trio.sleep(15)
        assert not any(copy.loss for copy in await quarantined(cluster))
        assert await content(cluster) == [LATER, LATER, ZEROS, ZEROS, LATER]

    tell(story, groups=1, nodes=2, as_it_is=True)


def test_reports_do_not_take_silent_nodes_for_empty_ones():
    async def story(world, cluster):
        await end(world.nodes)
        _, status = await sheepctl(world, "cluster status")
        for fact in ("space", "stored", "blocks", "stalled"):
            assert re.search(rf"^{fact} +unknown", status, re.MULTILINE), status
        _, recovery = await sheepctl(world, "cluster recovery")
        assert "nothing to recover" not in recovery
        assert "node 1 does not answer" in recovery

    tell(story, groups=1, nodes=1, as_it_is=True)


def test_a_record_that_restored_metadata_lacks_is_no_dismissal():
    async def story(world, cluster):
        lost = await diverge(world, cluster)
        configure(world, "quarantine", QuarantineRecord(keep_s=86400))
        await succeed(world, "cluster recover --accept-loss")
        await return_and_wait(world, lost)
        kept = await quarantined(cluster)
        (loss,) = await cluster.catalog.losses.all()
        world.etcd.commit(Transaction([], [Delete(world.keys.loss(loss.epoch))]))
        await trio.sleep(15)
        assert kept
        assert await quarantined(cluster) == kept
        assert "--keep newest" in (await sheepctl(world, "cluster check"))[1]

    tell(story, groups=1, nodes=2, as_it_is=True)
