"""After a restore, all that came later gets a record, and keeps its bytes through a reclaim."""

from argparse import Namespace
from contextlib import nullcontext
from unittest import mock

import pytest
import trio

from e2e.soak import slow
from fakes.machine import FakeMachine
from sheepctl.commands import metadata
from sheepfs.admin.base.client import Client
from sheepfs.admin.health.health import check_consistency
from sheepfs.admin.repair.adoption import (
    Adoption,
    FoundDisk,
    _Adopter,
    adopt,
    keep_contents,
    swap_contents,
)
from sheepfs.admin.repair.map_survey import MapSurvey
from sheepfs.cluster.abandoned import abandoned
from sheepfs.cluster.unknown_layers import record_unknown_layers
from sheepfs.core.errors import (
    CorruptError,
    HeldElsewhereError,
    TerminalError,
    UnreachableError,
    UsageError,
)
from sheepfs.recovery.hold import awaits_adoption, release, require_adoption
from sheepfs.runtime.feedback import SHOW_NOTE
from sheephost.restore import adoption_report, restored_host
from sim.packed_cluster import DISK, noise, told
from sim.test_restored_metadata import etcd, exported, files, mounted, restore
from unit.sheepfs.admin.backup.schedules import scheduling

pytestmark = slow


async def id_of(cold, name=DISK):
    return (await cold.mount.lookup(name)).id


async def add_unchanging_object(cold):
    """As on any real disk. Only shared data shows whose snapshot a map is."""
    cold.content[DISK] = cold.content[DISK].ljust(4 << 20, b"\0")
    await cold.write(4 << 20, noise("unchanging"))


async def add_later_map(cold):
    """Without one, nothing waits for the adoption."""
    await cold.create("later.raw", 1)
    del cold.content["later.raw"]


def first_snapshot_fails():
    real = _Adopter._add_snapshot

    async def fail(*_):
        _Adopter._add_snapshot = real
        raise UnreachableError("a node restarts")

    return mock.patch.object(_Adopter, "_add_snapshot", fail)


def typed_on_a_host(client, **options):
    """Return the arguments of a command with --json, on a host that has this client."""
    machine = FakeMachine("/nonexistent")
    machine.open_client = lambda _: nullcontext(client)
    return Namespace(machine=machine, etcd="", cluster="", json=True, **options)


async def release_with_yes(cold, **flags):
    await metadata.metadata_release(typed_on_a_host(Client.over(cold.mount), yes=True, **flags))


async def assert_all_stays(world, cold):
    """Write to each disk, which must change no other, and free all that has no name."""
    await cold.check_reads()
    for name in cold.content:
        if "@" not in name:
            await cold.write(0, noise(name), name)
    await record_unknown_layers(cold.mount, unnamed=False)
    await release(etcd(world), world.keys)
    await trio.sleep(1)
    assert (await check_consistency(cold.mount, repair=True)).findings.clean
    await cold.check_reads()


@told()
async def test_later_writes_snapshots_clones_and_disks_come_back(world, cold):
    await add_unchanging_object(cold)
    await cold.mount.catalog.vdis.create("empty.raw", 1 << 20, 3)
    export, snapshots = await exported(world), []
    for hour in range(2):
        await cold.write(0, noise(hour))
        await cold.mount.snapshot(await id_of(cold), f"hour{hour}")
        snapshots.append(bytes(cold.content[DISK]))
    await cold.mount.clone(await id_of(cold), "clone.raw")
    cold.content |= {"clone.raw": cold.content[DISK].copy(), "empty.raw": bytearray()}
    await cold.create("new.raw")
    for name in cold.content:
        await cold.write(0, noise(f"later {name}", 2), name)
    await restore(world, cold, export)
    before = files(world, "objects/")
    async with mounted(world, cold):
        await world.wait_whole()
        planned = await adopt(cold.mount, dry_run=True)
        await cold.mount.catalog.quotas.set("", 0, 0)  # It must not hold anything back.
        done = await adopt(cold.mount)
        assert done == planned
        assert await keep_contents(cold.mount, DISK), "a clone looks like a rollback"
        assert await adopt(cold.mount) == Adoption()
        assert files(world, "objects/") == before
        assert done.extended == ["empty.raw"]
        assert (await cold.mount.lookup("empty.raw")).size == 1 << 20
        for disk in done.disks:
            former = "clone.raw" if disk.origins == [DISK] else "new.raw"
            cold.content[disk.name] = cold.content.pop(former)
        cold.content |= dict(zip(done.snapshots, snapshots, strict=True))
        await assert_all_stays(world, cold)


@told()
async def test_a_disk_that_changed_its_class_later_gets_its_data_back(world, cold):
    await add_unchanging_object(cold)
    export = await exported(world)
    await cold.mount.change_class(await id_of(cold), "ssd")
    await cold.mount.snapshot(await id_of(cold), "moved")
    snapshot = bytes(cold.content[DISK])
    await cold.write(0, noise(1))
    await cold.until("the old pool is empty", lambda: not any(map(cold.objects, cold.members)))
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        assert f"moved later: {DISK}" in "".join(await adoption_report.at_stake(cold.mount))
        with first_snapshot_fails():
            done = await restored_host.adopt_when_served(cold.mount)
        (found,) = done.disks
        assert found.origins == done.gone == [DISK]
        await swap_contents(cold.mount, DISK, found.name)
        assert await abandoned(cold.mount) == [await id_of(cold)]
        await cold.mount.catalog.vdis.delete(found.name, 0)
        assert (await cold.mount.catalog.vdis.get(DISK))[0].device_class == "ssd"
        cold.content[done.snapshots[0]] = snapshot
        await assert_all_stays(world, cold)


@told()
async def test_a_later_rollback_is_swapped_in(world, cold):
    await cold.mount.snapshot(await id_of(cold), "good")
    good = cold.content[DISK].copy()
    await cold.write(0, noise(1, 3))
    export, bad = await exported(world), cold.content[DISK]
    snapshot = await cold.mount.catalog.snapshots.get(DISK, "good")
    await cold.mount.rollback(await id_of(cold), snapshot.record, keep_s=3600)
    cold.content[DISK] = good
    await cold.write(0, noise(2))
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        (found,) = (await adopt(cold.mount)).disks
        async with cold.mount.opened(await id_of(cold)) as volume:
            await volume.borrow()
            assert await keep_contents(cold.mount, DISK)
            await volume.attach()
            with pytest.raises(HeldElsewhereError):
                await swap_contents(cold.mount, DISK, found.name)
        await swap_contents(cold.mount, DISK, found.name)
        cold.content[found.name] = bad
        await assert_all_stays(world, cold)
        with pytest.raises(UsageError, match="its release"):
            await swap_contents(cold.mount, DISK, found.name)


@told()
async def test_an_interrupted_move_keeps_its_pool(world, cold):
    async def crash(*_):
        raise UsageError("the site is lost")

    export = await exported(world)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sheepfs.cluster.rewriting.Rewriting._move_map", crash)
        with pytest.raises(UsageError):
            await cold.mount.change_copies(await id_of(cold), 2)
    await restore(world, cold, export)
    async with mounted(world, cold):
        await world.wait_whole()
        assert (await adopt(cold.mount)).half_moved == [DISK]
        assert not (await cold.mount.catalog.roots.empty_pools([2])).pools
        await assert_all_stays(world, cold)


@told()
async def test_schedules_wait_for_the_adoption(world, cold):
    export = await exported(world)
    await cold.write(0, noise(1))
    await add_later_map(cold)
    await restore(world, cold, export)
    await require_adoption(etcd(world), world.keys)
    async with mounted(world, cold):
        await world.wait_whole()
        client = Client.over(cold.mount)
        await scheduling.add(client)
        async with scheduling.serving(client):
            await trio.sleep(25)
            assert not await client.catalog.snapshots.all()
            await adopt(client)
            await scheduling.ended(client)
            assert await client.catalog.snapshots.all()


@told()
async def test_writers_and_the_release_wait_for_a_complete_adoption(world, cold):
    await cold.mount.catalog.vdis.create("empty.raw", 1 << 20, 3)
    cold.content["empty.raw"] = bytearray()
    export = await exported(world)
    await cold.write(0, noise(1, 2), "empty.raw")
    await add_later_map(cold)
    await restore(world, cold, export)
    await require_adoption(etcd(world), world.keys)
    async with mounted(world, cold):
        await world.wait_whole()
        with mock.patch.object(MapSurvey, "read", side_effect=CorruptError("damaged")):
            assert (await adopt(cold.mount)).problems
            with pytest.raises(TerminalError, match="sheepctl metadata adopt"):
                await cold.write(0, noise(2), "empty.raw")
            async with cold.mount.opened(await id_of(cold)) as volume:
                await volume.borrow()
                with pytest.raises(TerminalError, match="sheepctl metadata adopt"):
                    await volume.attach()
            with pytest.raises(
                TerminalError, match=r"Run `sheepctl metadata adopt`.*--accept-loss"
            ):
                await release_with_yes(cold)
            await adopt(cold.mount, force=True)
        for name in cold.content:
            assert await keep_contents(cold.mount, name)
        await cold.write(0, noise(3))
        assert (await adopt(cold.mount)).extended == ["empty.raw"]
        await assert_all_stays(world, cold)


@told()
async def test_a_plain_import_awaits_no_adoption_of_an_earlier_restore(world, cold):
    async with cold.attached():
        export = await exported(world)
    await restore(world, cold, export)
    await require_adoption(etcd(world), world.keys)
    assert await awaits_adoption(etcd(world), world.keys)
    await restore(world, cold, await exported(world))
    async with mounted(world, cold):
        await world.wait_whole()
        await cold.write(0, noise(1))
        await release_with_yes(cold, dry_run=True)
        assert world.map().restore
        await release_with_yes(cold)
        assert not world.map().restore


async def test_a_failed_adoption_says_what_it_has_found(monkeypatch, autojump_clock):
    async def fail(adopter, *_, **__):
        adopter.done.disks[:] = [FoundDisk("found-1.raw", 1, [DISK])]
        raise UnreachableError("no answer")

    monkeypatch.setattr(_Adopter, "run", fail)
    SHOW_NOTE.set((notes := []).append)
    with pytest.raises(TerminalError):
        await restored_host.adopt_when_served(mock.Mock())
    assert "found-1.raw: a later disk" in "".join(notes)
