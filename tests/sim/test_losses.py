"""Data that is really lost: it is listed, it stays on record, and there is a way back to `ok`."""

from __future__ import annotations

import errno
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from fakes.drive import Drive
from sheepfs.admin.backup.targets import restoring, sending
from sheepfs.admin.backup.targets.index import SEGMENT_BYTES
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.base.client import Client
from sheepfs.admin.health.checks.verdict import assess
from sheepfs.admin.health.health import check_consistency
from sheepfs.admin.nodes import nodes
from sheepfs.admin.repair.damage import list_damage
from sheepfs.admin.repair.losses import accept_loss, assess_loss
from sheepfs.admin.transfer import backup
from sheepfs.admin.transfer.access import Access
from sheepfs.core.errors import ConflictError, CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, index_of, is_map_object
from sheepfs.core.records import AcceptedLoss
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import OperationError, read_bytes
from sim import world as worlds
from sim.directories import remove_file
from sim.packed_cluster import BLOCKS, DISK, GROUP, POOL, noise, told, with_packs, within
from sim.stories import change
from sim.world import down
from storaged.leader.cold_decision import with_losses
from storaged.replica import damage
from storaged.scrub.damage_keeper import DamageKeeper
from storaged.scrub.schedule import Kind
from unit.sheepfs.admin.backup.targets.in_memory import MemoryStore

pytestmark = slow

SNAPSHOT = "v@old.raw"
RANGES = {
    "rot": [(BLOCK_SIZE, 2 * BLOCK_SIZE, "corrupt")],
    "missing": [(0, OBJECT_SIZE, "missing")],
    "pack": [(at * BLOCK_SIZE, (at + 4) * BLOCK_SIZE, "lost-pack") for at in (0, 8)],
    "map-rot": [(0, OBJECT_SIZE, "lost-map")],
    "map-missing": [(0, OBJECT_SIZE, "lost-map")],
}


def kinds(*in_gate):
    marked = [pytest.param(kind, marks=() if kind in in_gate else in_soak) for kind in RANGES]
    return pytest.mark.parametrize("kind", marked)


@pytest.fixture(autouse=True)
def _damage_is_expected(monkeypatch):
    monkeypatch.setattr(worlds.ScrubWatch, "emit", lambda self, record: None)


async def spoil(cold, kind, indexes=(0,)):
    """Destroy data on all members, while they are stopped. Of a pack, one data shard is left."""
    if kind in ("pack", "pages"):
        await cold.set_policy()
        await cold.until("it is packed", lambda: max(map(cold.hot_blocks, cold.members)) < 4)
        await trio.sleep(1)
        for node in map(cold.in_slot, (0, 2)):
            for path in node.disk.paths("packs"):
                if kind == "pack":
                    remove_file(node.disk, path)
                else:
                    node.disk.rot(path, max(node.disk.blocks_of(path)) * BLOCK_SIZE)
        return

    def destroy(node):
        drive, block = Drive(node.disk), int(kind == "rot")
        oids = [oid for oid in drive.objects() if is_map_object(oid) == kind.startswith("map")]
        oids = [oid for oid in oids if index_of(oid) in indexes]
        if kind.endswith("missing"):
            drive.lose(*oids)
            return
        with drive.view() as view:
            spots = {view.places(oid).get(block) for oid in oids} - {None}
        for path, offset in spots:
            if offset // BLOCK_SIZE in node.disk.blocks_of(path):
                node.disk.rot(path, offset)

    await restart(cold, destroy)


async def restart(cold, meanwhile=lambda node: None):
    with down(*cold.world.nodes):
        async with trio.open_nursery() as nursery:
            for node in cold.world.nodes:
                nursery.start_soon(node.stop)
        for node in cold.world.nodes:
            meanwhile(node)
    await trio.sleep(15)
    await cold.until("all members are back", lambda: len(cold.members) == 3)


async def client_of(cold):
    return Client.over(cold.mount, await cold.mount.catalog.config())


async def read(cold, block, name=DISK):
    """Return a block; None for an I/O error."""
    cold.mount.names_changed()
    async with cold.mount.opened((await cold.mount.lookup(name)).id) as volume:
        try:
            with within(30, "a read"):
                return await read_bytes(volume, block * BLOCK_SIZE, BLOCK_SIZE)
        except OperationError as error:
            if error.errno != errno.EIO:
                raise
    return None


async def listed(cold, deep=False):
    report = await list_damage(cold.mount, deep=deep)
    assert not report.unanswered
    return {(f.name, f.kind): [(r.start, r.end, r.cause) for r in f.ranges] for f in report.files}


async def until_health(cold, condition):
    with trio.move_on_after(60):
        while True:
            links = dict(cold.mount.router.links)
            statuses = {node: await link.call_json(Op.STATUS) for node, link in links.items()}
            if condition(health := assess(cold.world.map(), statuses)):
                return
            await trio.sleep(1)
    raise AssertionError(f"health stays {health.verdict}: {health.reasons}")


def is_ok(health):
    return health.verdict == "ok"


def names_the_list(health):
    return not is_ok(health) and "sheepctl cluster damage" in str(health.advice)


async def snapshot(cold, tag="old"):
    await cold.mount.snapshot((await cold.mount.lookup(DISK)).id, tag)
    return (await cold.mount.catalog.snapshots.get(DISK, tag)).record.id


@gate_cases("missing", "pack")
@kinds("missing", "pack", "map-rot")
def test_what_a_read_finds_is_listed_after_a_restart_and_until_it_is_deleted(kind):
    async def story(world, cold):
        catalog = cold.mount.catalog
        await cold.mount.clone(await snapshot(cold), "clone.raw")
        await catalog.vdis.delete("clone.raw")
        await spoil(cold, kind)
        assert await read(cold, 1) is None
        await until_health(cold, names_the_list)
        await trio.sleep(20)
        await restart(cold)
        await until_health(cold, names_the_list)
        files = (DISK, "disk"), (SNAPSHOT, "snapshot"), ("clone.raw", "trash")
        assert await listed(cold) == dict.fromkeys(files, RANGES[kind])
        await Access(cold.mount).delete(DISK)
        await catalog.trash.purge_all()
        await until_health(cold, is_ok)
        assert not await listed(cold)

    with_packs(story)


@pytest.mark.parametrize("kind", ["rot", "pack", "pages"])
def test_an_entry_ends_when_the_lost_blocks_are_overwritten(kind):
    async def story(world, cold):
        await spoil(cold, kind)
        if kind == "pages":  # Only the nodes of the shards see it, and tell the members.
            for node in world.nodes:
                cold.at(node).scrubber.start([Kind.DEEP])
        else:
            await listed(cold, deep=True)
        await until_health(cold, names_the_list)
        ranges = (await listed(cold))[DISK, "disk"]
        assert ranges == RANGES.get(kind, [(11 * BLOCK_SIZE, 12 * BLOCK_SIZE, "lost-pack")])
        lost = cold.packs_at(cold.members[0])
        for start, end, _ in ranges:
            await cold.write(start, noise(start, (end - start) // BLOCK_SIZE))
        await until_health(cold, is_ok)
        await cold.until("the rest is safe", lambda: not lost & cold.packs_at(cold.members[0]))
        await cold.check_reads()

    with_packs(story)


@told()
async def test_a_worn_pack_is_replaced_although_it_is_suspected_again(world, cold):
    await cold.pack()
    first = cold.members[0]
    record, (pack,) = cold.at(first).replica.local.damage, cold.packs_at(first)
    with cold.stopping(DamageKeeper, "_round", first):
        record.want_repacked(pack, GROUP)
        record.examine_soon(pack, damage.LOST_PACK, GROUP)
        await cold.until("it is replaced", lambda: pack not in cold.packs_at(first))
    await cold.check_reads()


@pytest.mark.parametrize("kind", ["rot", pytest.param("missing", marks=in_soak)])
def test_the_record_moves_with_its_group(kind):
    async def story(world, cold):
        await spoil(cold, kind)
        assert await read(cold, 1) is None
        await until_health(cold, names_the_list)
        former = cold.members
        await nodes.drain((await client_of(cold)).session, cold.group.sync)
        await cold.until("the group has moved", lambda: not {*former} & {*cold.members})

        def keepers():
            return {node for node in world.nodes if len(cold.at(node).replica.local.damage)}

        await cold.until("the entries have moved", lambda: keepers() == {*cold.members})
        assert await listed(cold) == {(DISK, "disk"): RANGES[kind]}

    with_packs(story, nodes=6)


def test_damage_that_the_record_has_no_room_for_is_not_forgotten(monkeypatch):
    monkeypatch.setattr(damage, "MAX_PROBLEMS", 1)

    async def story(world, cold):
        await cold.create("w.raw")
        await spoil(cold, "rot")
        assert await read(cold, 1, DISK) is None
        records = [cold.at(node).replica.local.damage for node in cold.members]
        await cold.until("the first disk has the only entry", lambda: all(map(len, records)))
        assert await read(cold, 1, "w.raw") is None
        await trio.sleep(20)
        await restart(cold)
        record = cold.at(cold.members[0]).replica.local.damage
        assert (len(record), len(record.overflow), len(await listed(cold))) == (1, 1, 2)
        await Access(cold.mount).delete(DISK)
        await cold.until("the other gets an entry", lambda: not record.overflow)
        assert len(record) == 1
        await until_health(cold, names_the_list)

    with_packs(story)


@pytest.mark.parametrize(
    ("code", "count", "lost"),
    [("2+1", 3, (0, 2)), pytest.param("2+2", 8, (0, 2, 3), marks=in_soak)],
)
def test_a_stripe_goes_on_without_its_lost_nodes_only_when_told_to(code, count, lost):
    async def story(world, cold):
        await cold.pack()
        await snapshot(cold)
        client, gone = await client_of(cold), sorted(cold.slots[slot].node for slot in lost)
        assert set(world.map().pools[3][0].sync) - set(gone), "the map must survive: add a node"
        machines = list(map(cold.in_slot, lost))
        with down(*machines):
            for node in machines:
                await node.replace_disk()
        await trio.sleep(30)
        assert {at[2] for hit in (await listed(cold)).values() for at in hit} == {"unavailable"}
        cluster_map, losses = await assess_loss(client)
        assert losses.waits_for == gone
        hit = {losses.names.get(what, what): each.lost for what, each in losses.damage.items()}
        assert hit == {f"VDI {DISK}": 1, SNAPSHOT: 1}
        word = AcceptedLoss.of(cluster_map.epoch, {(POOL, 0): (0, 0)})
        assert with_losses(cluster_map, word, ()) != cluster_map
        assert with_losses(cluster_map, word, gone[:1]) == cluster_map, "a node is back"
        assert with_losses(cluster_map, replace(word, epoch=word.epoch - 1), ()) == cluster_map
        await accept_loss(client, cluster_map, losses)
        assert await read(cold, 1) is None
        assert await read(cold, 4) == cold.content[DISK][4 * BLOCK_SIZE : 5 * BLOCK_SIZE]
        await until_health(cold, names_the_list)
        assert (await listed(cold))[SNAPSHOT, "snapshot"] == RANGES["pack"]
        for number in gone:
            await nodes.remove(client.session, number)
        await Access(cold.mount).delete(DISK)
        await until_health(cold, is_ok)
        await cold.create()
        await cold.pack()
        await cold.check_reads()

    with_packs(story, code, count)


@in_soak
def test_lost_cold_data_is_listed_unread_and_heals_when_its_nodes_return():
    async def story(world, cold):
        await cold.pack()
        await snapshot(cold)
        client, machines = await client_of(cold), [cold.in_slot(0), cold.in_slot(2)]
        with down(*machines):
            for node in machines:
                await node.kill(power=True)
            await trio.sleep(30)
            await accept_loss(client, *await assess_loss(client))
            await until_health(cold, names_the_list)
            assert (await listed(cold))[SNAPSHOT, "snapshot"] == RANGES["pack"]
        await until_health(cold, is_ok)
        assert not await listed(cold)
        await cold.check_reads()

    with_packs(story, "2+1", 5)


async def backed_up(cold):
    """Back up the disk, with a block in a second segment; return what restores it."""
    client, repository = await client_of(cold), Repository(MemoryStore(), Key.generate())
    await repository.create()
    await cold.mount.resize((await cold.mount.lookup(DISK)).id, SEGMENT_BYTES + BLOCK_SIZE)
    await change(cold.mount, DISK, SEGMENT_BYTES, noise("far"))
    done = await sending.back_up(client, repository, await snapshot(cold))
    return partial(restoring.update, client, repository, done.point)


@gate_cases("pack-False", "map-rot-True")
@pytest.mark.parametrize("is_changed", [False, True])
@kinds("missing", "pack", "map-rot")
def test_a_restore_repairs_damage_that_nobody_has_noticed(kind, is_changed):
    async def story(world, cold):
        update, catalog = await backed_up(cold), cold.mount.catalog
        vdi, far = (await cold.mount.lookup(DISK)).id, SEGMENT_BYTES // BLOCK_SIZE
        if is_changed:
            await change(cold.mount, DISK, 5 * BLOCK_SIZE, noise("near"))
            await change(cold.mount, DISK, SEGMENT_BYTES, noise("later"))
        await spoil(cold, kind)
        is_map = kind.startswith("map")
        if is_changed:
            # As after a crash of its host: a resync of what is lost never ends.
            await catalog.vdis.update(vdi, lambda record: replace(record, clean=False))
            with pytest.raises(ConflictError, match=r"is damaged.*--overwrite"):
                await update()
        done = await update(overwrite=is_changed or is_map)
        assert done.data == (BLOCKS + is_map) * BLOCK_SIZE
        await trio.sleep(10)
        assert await read(cold, far) == noise("far")
        await cold.check_reads()
        assert (await update()).is_current
        if is_changed and not is_map:
            (kept,) = (s for s in await catalog.snapshots.of(vdi) if s.tag.startswith("before-"))
            assert await read(cold, far, kept.file) == noise("later")
            assert await read(cold, 1, kept.file) is None
        for name, hit in await listed(cold):
            assert hit == "snapshot"
            await catalog.snapshots.delete(DISK, name[2:-4], keep_s=0)
        await until_health(cold, is_ok)
        await cold.check_reads()

    with_packs(story)


@told()
async def test_a_standby_repairs_what_is_on_record(world, cold):
    update = await backed_up(cold)
    await spoil(cold, "rot")
    assert await read(cold, 1) is None
    assert (await update(deep=False)).data == BLOCKS * BLOCK_SIZE
    await cold.check_reads()


@pytest.mark.parametrize(("kind", "block"), [("rot", 1), ("rot", 2), ("missing", 1)])
def test_an_increment_succeeds_only_if_the_result_can_be_read(kind, block, tmp_path):
    async def story(world, cold):
        access, file = Access(cold.mount), str(tmp_path / "increment")
        await snapshot(cold)
        await cold.write(block * BLOCK_SIZE, noise(0))
        await snapshot(cold, "new")
        await backup.backup(access, "v@new", file, since="v@old")
        await access.rollback(DISK, "old")
        await cold.mount.catalog.snapshots.delete(DISK, "new", keep_s=0)
        await spoil(cold, kind)
        if (kind, block) == ("rot", 1):
            await backup.restore(access, file, DISK)
            await cold.check_reads()
        else:
            with pytest.raises(CorruptError, match="restore the full backup"):
                await backup.restore(access, file, DISK)

    with_packs(story)


@pytest.mark.parametrize("kind", ["rot", "map-rot", pytest.param("map-missing", marks=in_soak)])
def test_a_snapshot_of_a_damaged_disk_ends_although_its_holder_crashed(kind):
    async def story(world, cold):
        await spoil(cold, kind)
        vdi, access = (await cold.mount.lookup(DISK)).id, Access(cold.mount)
        await cold.mount.catalog.vdis.update(vdi, lambda record: replace(record, clean=False))
        with within(30, "opening it for an export"), suppress(CorruptError, ObjectNotFoundError):
            await access.image(await access.find(DISK))
        with within(30, "a snapshot"), suppress(CorruptError, ObjectNotFoundError):
            await snapshot(cold)
        assert len(await cold.mount.catalog.snapshots.of(vdi)) == (kind == "rot")
        with within(60, "a repair"):
            assert (await check_consistency(cold.mount, repair=True)).damaged or kind == "rot"

    with_packs(story)
