"""After a restore, a disk that may show former contents is marked until someone decides."""

import random
from contextlib import asynccontextmanager
from dataclasses import replace
from tempfile import TemporaryDirectory
from unittest import mock

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepctl.commands import metadata_restore
from sheepfs.admin.backup.schedules import running
from sheepfs.admin.backup.targets import sending, targets
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.health.health import get_health
from sheepfs.admin.repair import restored_metadata
from sheepfs.admin.repair.adoption import (
    Adoption,
    _Adopter,
    adopt,
    complete_known_disks,
    doubtful_disks,
    keep_contents,
    swap_contents,
)
from sheepfs.admin.transfer import images
from sheepfs.admin.transfer.access import Access
from sheepfs.cluster.connecting import join
from sheepfs.core.errors import SheepError, TerminalError, UnreachableError, UsageError
from sheepfs.core.kv import Transaction
from sheepfs.recovery import procedure
from sheepfs.recovery.hold import release_if_settled, require_adoption, stop_waiting
from sheepfs.runtime.callbacks import completion, read_bytes
from sheephost.restore.adoption_report import describe_adoption
from sim.packed_cluster import DISK, noise, told, with_packs
from sim.test_adoption import add_unchanging_object, assert_all_stays, id_of, typed_on_a_host
from sim.test_restored_metadata import etcd, exported, mounted, restore
from sim.world import CLUSTER
from unit.sheepfs.admin.backup.schedules import scheduling

pytestmark = slow

OBJECT = 4 << 20


async def client_of(mount):
    return Client.over(mount, await mount.catalog.config())


@asynccontextmanager
async def restored(world, cold, export):
    await restore(world, cold, export)
    await require_adoption(etcd(world), world.keys)
    async with mounted(world, cold):
        await world.wait_whole()
        yield await client_of(cold.mount)


async def roll_back(cold, tag, name=DISK, keep_s=3600):
    snapshot = await cold.mount.catalog.snapshots.get(name, tag)
    await cold.mount.rollback(await id_of(cold, name), snapshot.record, keep_s=keep_s)


async def refused(call):
    with pytest.raises(TerminalError, match="sheepctl metadata adopt"):
        await call


async def points_of(client, name):
    async with targets.opened(client, "nas") as repository:
        return [point.id for point in await repository.points() if point.name == name]


@told()
async def test_a_doubtful_disk_is_neither_written_nor_backed_up_nor_pruned(world, cold):
    with TemporaryDirectory() as folder:
        client = await client_of(cold.mount)
        await cold.create("other.raw", 1)
        await targets.add(client, "nas", f"{folder}/nas", f"{folder}/key")
        await scheduling.add(client, patterns=(DISK, "other.raw"), backup="nas", keep=Keep(last=1))
        async with targets.opened(client, "nas") as repository:
            for tag in "old", "good":
                taken = await snapshots.create(client, DISK, tag)
                await sending.back_up(client, repository, taken.id, schedule="s")
        export, points = await exported(world), await points_of(client, DISK)
        await roll_back(cold, "good")
        await cold.write(0, noise(1))
        async with restored(world, cold, export) as client:
            # This export has no secrets.
            await targets.add(client, "nas", f"{folder}/nas", f"{folder}/key")
            await refused(running.run_now(client, "s"))
            (doubt,) = (await adopt(client)).doubtful
            await refused(cold.write(0, noise(2)))
            await cold.write(0, noise(2), "other.raw")
            run = await running.run_now(client, "s")
            assert list(run.errors) == [DISK], run.errors
            async with targets.opened(client, "nas") as repository:
                await refused(sending.run(client, repository, DISK))
                await refused(sending.run(client, repository, taken.id))
            assert await points_of(client, DISK) == points
            assert await points_of(client, "other.raw")
            assert await scheduling.tags(client, DISK) == ["good", "old"]
            assert DISK in (await restored_metadata.get_hold(client)).obstacle
            await swap_contents(client, doubt.name, *doubt.candidates)
            await cold.write(4096, noise(3))
            await cold.check_reads()


@in_soak
@told()
async def test_a_mark_outlives_an_interruption_a_rename_and_the_trash(world, cold):
    await add_unchanging_object(cold)
    await cold.mount.snapshot(await id_of(cold), "good")
    good = cold.content[DISK].copy()
    await cold.write(0, noise(1))
    export = await exported(world)
    await roll_back(cold, "good")
    async with restored(world, cold, export) as client:
        failing = mock.patch.object(_Adopter, "_name_maps", side_effect=UnreachableError("gone"))
        with failing, pytest.raises(UnreachableError):
            await adopt(client)
        assert await doubtful_disks(client)
        await adopt(client)
        record = await client.catalog.vdis.delete(DISK)
        assert not await doubtful_disks(client)
        await client.catalog.trash.restore(record.id)
        await vdis.rename(client, DISK, "vm.raw")
        cold.content = {"vm.raw": cold.content[DISK]}
        await cold.check_reads()
        access = Access(cold.mount)
        async with images.held(access, await access.find("vm")):
            await refused(cold.write(0, noise(2), "vm.raw"))
        await refused(roll_back(cold, "good", "vm.raw"))
        await refused(vdis.resize(client, "vm.raw", 4 * OBJECT))
        await refused(cold.mount.change_copies(record.id, 2))
        assert "disk-doubtful vm.raw" in [each.name for each in (await get_health(client)).findings]
        (line,) = [each for each in describe_adoption(await adopt(client)) if "--swap" in each]
        swap = line.split()[-2:]
        await metadata_restore.metadata_adopt(typed_on_a_host(client, swap=swap, dry_run=False))
        with pytest.raises(UsageError, match="newest backup"):
            await sending.back_up(client, None, swap[1])
        assert not (await adopt(client)).doubtful
        cold.content["vm.raw"] = good
        await assert_all_stays(world, cold)


@in_soak
@told()
async def test_later_snapshots_and_new_disks_mark_nothing(world, cold):
    for name in "idle.raw", "busy.raw":
        await cold.mount.clone(await id_of(cold), name)
        cold.content[name] = cold.content[DISK].copy()
    export = await exported(world)
    await cold.create("new.raw")
    for hour in range(3):
        for name in cold.content:
            await cold.mount.snapshot(await id_of(cold, name), f"hour{hour}")
        for name in "busy.raw", "new.raw":
            await cold.write(0, noise(hour), name)
    async with restored(world, cold, export) as client:
        assert not (await adopt(client)).doubtful


@in_soak
@told()
async def test_a_deleted_disk_keeps_the_hold_until_it_is_decided(world, cold):
    export = await exported(world)
    await cold.mount.catalog.vdis.delete(DISK, 0)
    await cold.until("its map is freed", lambda: not any(map(cold.objects, cold.members)))
    with mock.patch("storaged.space.reclaim.release_if_settled"):
        async with restored(world, cold, export) as client:
            assert (await adopt(client)).doubtful
            await release_if_settled(etcd(world), world.keys, world.map())
            assert world.map().restore
            await keep_contents(client, DISK)
            assert not (await adopt(client)).doubtful
            await client.catalog.vdis.delete(DISK, 0)
    cold.content.clear()


@in_soak
@told()
async def test_a_holder_runs_through_the_adoption_and_the_release(world, cold):
    host = world.network.hosts["mount"]
    async with cold.attached() as volume:
        cold.content[DISK] = cold.content[DISK].ljust(OBJECT, b"\0")
        await cold.write_to(volume, OBJECT, noise(1))
        # As on a member of etcd that had not yet learnt of the growth.
        await cold.mount.catalog.vdis.update(DISK, lambda record: replace(record, size=OBJECT))
        with mock.patch.object(procedure, "_running", return_value=""):
            acceptance = await procedure.propose_acceptance(etcd(world), world.keys, 0.0)
        world.etcd.commit(Transaction([], acceptance.change.changes))
        await require_adoption(etcd(world), world.keys)
        await stop_waiting(etcd(world), world.keys)
        await trio.sleep(10)
        async with join(etcd(world), CLUSTER, "other", network=host) as other:
            client = await client_of(other)
            assert await adopt(client) == Adoption(extended=[DISK])
            await cold.write_to(volume, 0, noise(2))
            assert await contents(other, DISK) == [noise(2), noise(1)]
            await complete_known_disks(client)
            with TemporaryDirectory() as folder:
                await targets.add(client, "nas", f"{folder}/nas", f"{folder}/key")
                await scheduling.add(client, backup="nas")
                assert not (await running.run_now(client, "s")).errors
                assert await points_of(client, DISK)
            await restored_metadata.release(client, await restored_metadata.get_hold(client))
            await other.close()
        await cold.write_to(volume, 0, noise(3))
    await assert_all_stays(world, cold)


async def contents(mount, name):
    """Return the first block of the first two objects, or None if they cannot be read."""
    try:
        async with mount.opened((await mount.lookup(name)).id) as volume:
            blocks = [await read_bytes(volume, offset, 4096) for offset in (0, OBJECT)]
    except (SheepError, OSError):
        return None
    return [bytes(block).ljust(4096, b"\0") for block in blocks]


async def change_something(cold, chance, step):
    mount, name = cold.mount, chance.choice(list(cold.content))
    vdi = await id_of(cold, name)
    tags = [each.tag for each in await mount.catalog.snapshots.of(vdi)]
    match chance.choice([*["write", "snapshot", "rollback"] * 3, "clone", "move", "purge", "cp"]):
        case "snapshot":
            await mount.snapshot(vdi, f"s{step}")
        case "rollback" if tags:
            await roll_back(cold, chance.choice(tags), name, chance.choice([0, 3600]))
        case "purge" if tags:
            await mount.catalog.snapshots.delete(name, chance.choice(tags), 0)
        case "clone":
            await mount.clone(vdi, f"c{step}.raw")
            cold.content[f"c{step}.raw"] = bytearray()
        case "move":
            await mount.change_copies(vdi, chance.choice([2, 3]))
        case "cp" if name != DISK:
            async with cold.attached(name) as target, mount.opened(await id_of(cold)) as source:
                await target.resize(0)
                await mount.copy_range(source, 0, target, 0, source.size)
                await completion(target.flush)
        case _:
            await cold.write(chance.choice([0, OBJECT]), noise(step), name)


@in_soak
@pytest.mark.parametrize("seed", [*range(8), 75])
def test_a_disk_has_its_newest_data_or_a_candidate_has(seed):
    async def story(world, cold):
        chance = random.Random(seed)
        await cold.create("other.raw", 1)
        for step in range(8):
            await change_something(cold, chance, step)
        export, known = await exported(world), list(cold.content)
        for step in range(8, chance.randrange(11, 22)):
            await change_something(cold, chance, step)
        newest = {name: await contents(cold.mount, name) for name in known}
        cold.content.clear()
        async with restored(world, cold, export) as client:
            done = await adopt(client)
            assert not done.problems
            assert (await adopt(client)).doubtful == done.doubtful
            candidates = {each.name: each.candidates for each in done.doubtful}
            for name in set(done.gone) & set(known):
                # Without its map, nothing shows that `cp` had given it another family's data.
                candidates[name] += [*done.snapshots, *(disk.name for disk in done.disks)]
            for name in known:
                places = {name, *candidates.get(name, ())}.difference(done.gone)
                is_there = newest[name] in [await contents(cold.mount, p) for p in sorted(places)]
                assert is_there, f"{name} is missed: {done}"

    with_packs(story)


def test_no_vm_is_to_start_while_nodes_are_down():
    said = " ".join(describe_adoption(Adoption(absent_nodes=[2, 3])))
    assert "down: 2, 3" in said
    assert "Start the VMs" not in said
