"""Nothing is destroyed on the word of a map of which a node may have a newer copy."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.drive import Drive, answer
from sheepfs.api.analysis.cluster_check import ClusterCheck
from sheepfs.api.health import check_consistency
from sheepfs.callbacks import completion, read_bytes
from sheepfs.core.errors import RecoveringError
from sheepfs.core.geometry import OBJECT_SIZE, data_object, map_object
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import QuarantineRecord, RecoveryRecord
from sheepfs.core.wire import FLAG_CREATE, Op
from sheepfs.metadata.stale_maps import StaleMaps
from sheepfs.volume.sweeping import CHECK_S
from sim.directories import copy_of
from sim.enumeration.admin import Admin
from sim.machine import HOST
from sim.outages import LATER, NEW, OLD, configure, end, health, prepare, start
from sim.stories import change, tell
from sim.test_revived_objects import stored
from storaged.peering.divergence import Divergence
from storaged.peering.peering import Peering
from storaged.segments.store import QUARANTINE
from storaged.space import quarantine, revived

pytestmark = slow

COUNT = 8
HELD = "space is not freed"


@pytest.fixture(autouse=True)
def _short_delays(monkeypatch):
    monkeypatch.setattr(revived, "DELAY_S", 3.0)
    monkeypatch.setattr(quarantine, "LOOK_EVERY_S", 3.0)


async def sheepctl(world, line):
    admin, host = Admin(world), HOST.get()
    with admin.installed():
        await admin.must(line)
    HOST.set(host)


async def until(condition):
    with trio.fail_after(70):
        while not await condition():
            await trio.sleep(1)


async def go_on_with_a_stale_map(world, cluster, is_frozen=True):
    """Return the disk's record, and the node with the newer map, which is down."""
    catalog = cluster.catalog
    configure(world, "recovery", RecoveryRecord(peer_wait_s=5))
    configure(world, "quarantine", QuarantineRecord(keep_s=1))
    await catalog.vdis.create("v.raw", 4 * COUNT * OBJECT_SIZE, 2)
    await change(cluster, "v.raw", 0, OLD)
    before = {node: copy_of(node.disk) for node in world.nodes}
    for index in range(1, COUNT):
        await change(cluster, "v.raw", index * OBJECT_SIZE, NEW)
    if is_frozen:
        await cluster.snapshot("v.raw", "s")
        await catalog.snapshots.delete("v.raw", "s", 0)
    await trio.sleep(2)
    record, _ = await catalog.vdis.get("v.raw")
    sync = world.map().group(map_object(record.map, 0)).sync
    hosts = {world.map().nodes[n].address.partition(":")[0] for n in sync}
    stale, late = (node for node in world.nodes if node.name in hosts)
    await end(world.nodes)
    stale.disk = before[stale]
    await start([stale])
    await start([node for node in world.nodes if node.name not in hosts], 12)
    return record, late


async def reclaim(cluster, record):
    """Ask for a reclaim, and give it, the sweep and the quarantine time to do harm."""
    await cluster.catalog.reclaim.add(record.family)
    await trio.sleep(15)


async def assert_nothing_is_lost(cluster):
    async with cluster.opened((await cluster.lookup("v.raw")).id) as volume:
        for index in range(1, COUNT):
            assert await read_bytes(volume, index * OBJECT_SIZE, 4096) == NEW
    await until(lambda: is_reclaimed(cluster))


async def is_reclaimed(cluster):
    return not await cluster.catalog.reclaim.all() and HELD not in await health(cluster)


async def overrule(self, *arguments, keep_copies=Divergence._keep):
    await keep_copies(self, *arguments)
    copies = dict(self._notes.diverged)
    self.release(copies)
    await self._note_overruled(arguments[0], copies)


def test_reclaim_and_peering_spare_what_an_absent_map_names():
    async def story(world, cluster):
        record, late = await go_on_with_a_stale_map(world, cluster)
        await reclaim(cluster, record)
        said = await health(cluster)
        await start([late])
        await world.wait_whole()
        await assert_nothing_is_lost(cluster)
        assert HELD in said

    tell(story, groups=8, as_it_is=True)


def test_strays_do_not_expire_by_a_stale_map(monkeypatch):
    async def no(*_):
        return False

    async def story(world, cluster):
        with monkeypatch.context() as patch:
            patch.setattr(Peering, "_is_named", no)
            _, late = await go_on_with_a_stale_map(world, cluster)
        await trio.sleep(15)
        await start([late])
        await world.wait_whole()
        assert await ClusterCheck(cluster).restore()
        await assert_nothing_is_lost(cluster)

    tell(story, groups=8, as_it_is=True)


@gate_cases("quarantined-frozen", "overruled-open")
@pytest.mark.parametrize("is_frozen", [True, False], ids=["frozen", "open"])
@pytest.mark.parametrize("keep", ["quarantined", "overruled"])
def test_a_map_in_quarantine_keeps_what_it_names(keep, is_frozen, monkeypatch):
    async def story(world, cluster):
        record, late = await go_on_with_a_stale_map(world, cluster, is_frozen)
        await change(cluster, "v.raw", COUNT * OBJECT_SIZE, LATER)
        await start([late])
        await world.wait_whole()
        await reclaim(cluster, record)
        await check_consistency(cluster, repair=True)
        await end([late])
        await reclaim(cluster, record)
        await start([late])
        await world.wait_whole()
        await ClusterCheck(cluster).restore(keep)
        await assert_nothing_is_lost(cluster)

    if keep == "overruled":
        monkeypatch.setattr(Divergence, "_keep", overrule)
    tell(story, groups=8, as_it_is=True)


@pytest.mark.parametrize("node_is", ["removed", "back, and down again", "replaced, back and down"])
def test_a_hold_spares_deleted_disks_and_ends(node_is):
    async def story(world, cluster):
        catalog = cluster.catalog
        out_after_s = 5 if "replaced" in node_is else 600
        configure(world, "recovery", RecoveryRecord(peer_wait_s=5, out_after_s=out_after_s))
        for name in "v.raw", "gone.raw":
            await catalog.vdis.create(name, OBJECT_SIZE, 2 if "replaced" in node_is else 3)
            await change(cluster, name, 0, OLD)
        for tag in "st":
            await cluster.snapshot("v.raw", tag)
        late = next(node for node in world.nodes if Drive(node.disk).objects())
        [number] = (n.id for n in world.map().nodes.values() if n.address.startswith(late.name))

        async def are_left(count):
            return len(await stored(cluster)) == count

        await end(world.nodes)
        await start([node for node in world.nodes if node is not late], 20)
        await catalog.snapshots.delete("v.raw", "s", 0)
        await catalog.vdis.delete("gone.raw", 0)
        await until(lambda: are_left(4))
        assert f"sheepctl node remove {number}" in await health(cluster)
        if "replaced" in node_is:
            await sheepctl(world, f"node weight {number} 0")
        if node_is == "removed":
            await sheepctl(world, f"node remove {number}")
        else:
            await start([late])
            await until(lambda: is_reclaimed(cluster))
            await end([late])
        await catalog.snapshots.delete("v.raw", "t", 0)
        await until(lambda: are_left(2))
        assert HELD not in await health(cluster)

    tell(story, groups=1, as_it_is=True)


def test_the_search_after_an_outage_is_not_repeated_by_later_runs(monkeypatch):
    async def story(world, cluster):
        await prepare(world, cluster)
        await end(world.nodes)
        await start(world.nodes, 25)
        calls = []

        async def note(*arguments):
            calls.append(arguments)

        with monkeypatch.context() as patch:
            patch.setattr(revived, "_request_reclaim", note)
            patch.setattr(revived, "layer_of", lambda oid: calls.append(oid) or 0)
            await end(world.nodes, "stop")
            await start(world.nodes, 25)
        assert not calls

    tell(story, groups=1, as_it_is=True)


async def take_over_as_after_a_crash(world, cluster):
    record, _ = await cluster.catalog.vdis.get("v.raw")
    unclean = Put(world.keys.vdis + "v.raw", replace(record, clean=False).encode())
    world.etcd.commit(Transaction([], [unclean]))
    async with cluster.opened(record.id) as volume:
        await volume.attach()
        with trio.fail_after(CHECK_S + 2):
            await volume.attached.crash_resync.ended.wait()
        await completion(volume.flush)


@pytest.mark.parametrize("newer_map", ["absent", "in quarantine"])
def test_the_next_holder_spares_what_a_newer_map_names(newer_map):
    async def story(world, cluster):
        _, late = await go_on_with_a_stale_map(world, cluster, is_frozen=False)
        await change(cluster, "v.raw", COUNT * OBJECT_SIZE, LATER)
        if newer_map == "absent":
            await take_over_as_after_a_crash(world, cluster)
        await start([late])
        await world.wait_whole()
        if newer_map != "absent":
            await take_over_as_after_a_crash(world, cluster)
        await ClusterCheck(cluster).restore("quarantined")
        await assert_nothing_is_lost(cluster)

    tell(story, groups=8, as_it_is=True)


@pytest.mark.parametrize("answer", ["at the second try", "never"])
def test_the_next_holder_sweeps_after_a_plain_outage_if_it_gets_an_answer(answer, monkeypatch):
    check, errors = StaleMaps.check, [RecoveringError("another cluster map")]

    async def hesitate(self, roots):
        if errors:
            raise errors.pop()
        await (trio.sleep_forever() if answer == "never" else check(self, roots))

    async def story(world, cluster):
        await prepare(world, cluster)
        record, _ = await cluster.catalog.vdis.get("v.raw")
        async with cluster.opened(record.id) as volume:
            await volume.attach()
            holder = volume.attached.replicator
            state = holder.state(data_object(record.layer, 3))
            state.make_anew()
            await completion(
                lambda done: holder.change(state, Op.WRITE, 0, 4096, NEW, done, FLAG_CREATE)
            )
        await end(world.nodes)
        await start(world.nodes, 25)
        with monkeypatch.context() as patch:
            patch.setattr(StaleMaps, "check", hesitate)
            await take_over_as_after_a_crash(world, cluster)
        assert (state.oid in await stored(cluster)) == (answer == "never")

    tell(story, groups=1, as_it_is=True)


def test_a_repair_ends_the_hold_of_an_overruled_map_whose_copy_is_gone(monkeypatch):
    async def story(world, cluster):
        record, late = await go_on_with_a_stale_map(world, cluster)
        await change(cluster, "v.raw", COUNT * OBJECT_SIZE, LATER)
        await start([late])
        await world.wait_whole()
        await reclaim(cluster, record)
        assert HELD in await health(cluster)
        await end([late], "stop")
        with Drive(late.disk).view() as view:
            names = [stat.name for stat in answer(view.list, QUARANTINE, 100)]
        assert names
        Drive(late.disk).lose(*names)
        await start([late])
        await world.wait_whole()
        await ClusterCheck(cluster).restore("current")
        await until(lambda: is_reclaimed(cluster))

    monkeypatch.setattr(Divergence, "_keep", overrule)
    tell(story, groups=8, as_it_is=True)


@gate_cases("in time", "voted out before")
@pytest.mark.parametrize("last_node", ["in time", "late", "voted out before"])
def test_a_power_cut_leaves_no_hold_once_all_nodes_are_back(last_node):
    async def story(world, cluster):
        await prepare(world, cluster)
        await cluster.snapshot("v.raw", "s")
        *others, last = world.nodes
        if last_node == "voted out before":
            await end([last])
        await change(cluster, "v.raw", 0, LATER)
        await cluster.catalog.snapshots.delete("v.raw", "s", 0)
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            for node in (node for node in world.nodes if not node.kept_down):
                node.kept_down += 1
                nursery.start_soon(partial(node.kill, power=True))
        if last_node == "late":
            await start(others, 20)
            await change(cluster, "v.raw", 3 * OBJECT_SIZE, LATER)
        await start([node for node in world.nodes if node.kept_down])
        await world.wait_whole()
        await reclaim(cluster, (await cluster.catalog.vdis.get("v.raw"))[0])
        assert await health(cluster) == ""
        assert await is_reclaimed(cluster)

    tell(story, groups=4, as_it_is=True)
