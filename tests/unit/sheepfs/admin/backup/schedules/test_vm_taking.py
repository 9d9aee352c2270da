"""Taking the sets of VMs, with their state disks, on a simulated cluster with one made-up host."""

from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from e2e.soak import in_soak
from sheepfs.admin.backup.schedules import (
    capturing,
    discovery,
    host_requests,
    manual,
    state_disks,
    status,
)
from sheepfs.admin.backup.schedules.running import run_now
from sheepfs.admin.backup.targets import sending
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor import local_vms
from sheepfs.admin.hypervisor.guest_agent import Frozen
from sheepfs.admin.hypervisor.guests import Guest, Hypervisor
from sheepfs.admin.hypervisor.local_vms import DOMAIN, Sighting, Survey
from sheepfs.admin.hypervisor.vm_archive import Archive, SavedDisk
from sheepfs.admin.transfer.access import Access
from sheepfs.core.errors import SheepError, UnreachableError, UsageError
from sheepfs.metadata.vm_sets import VmSet
from sheepfs.runtime.feedback import SHOW_NOTE
from unit.sheepfs.admin.backup.schedules.scheduling import (
    add,
    held,
    keys_of_problems,
    serving,
    until,
)
from unit.sheepfs.admin.backup.schedules.test_schedule_offsite import NEVER
from unit.sheepfs.admin.backup.state.test_backup_ages import overdue, target
from unit.sheepfs.admin.simulated import MIB, simulated

UUID = "11111111-1111-1111-1111-111111111111"
STATE = f".vms/{UUID}.raw"
WHOLE = [STATE, "data.raw", "v1.raw"]


def archive(tpm, disks=()):
    xml = f"<domain><name>db</name><uuid>{UUID}</uuid></domain>"
    saved = {name: SavedDisk(1, name) for name in disks}
    return Archive("libvirt", "db", xml, {"tpm": tpm}, saved).encode()


@asynccontextmanager
async def host(client, patterns=("*",), **options):
    """Yield a host whose domain `db` has the held `v1.raw` and the free `data.raw`."""
    here = SimpleNamespace(tpm=b"one", error="", disks=["v1.raw", "data.raw"])

    async def survey(hypervisor, disks, only=None):
        ids = [disk.id for disk in disks if disk.name in here.disks]
        vms = [Sighting(DOMAIN, "db", UUID, written=ids)] if ids and not here.error else []
        return Survey(vms, here.error, {UUID: lambda _: archive(here.tpm)})

    async def at_once(work):
        return work()

    await vdis.create(client, "data.raw", MIB)
    with target() as here.engine, pytest.MonkeyPatch.context() as here.patch:
        here.patch.setattr(local_vms, "survey", survey)
        here.patch.setattr(local_vms, "in_thread", at_once)
        await add(client, patterns=patterns, every_s=NEVER, backup="t", **options)
        yield here


async def complete(client, tag):
    """Return the names in each complete set of a run, and check that each is of one instant."""
    sets = {}
    for each in await snapshots.list_all(client):
        if each.tag.startswith(tag) and (vm_set := VmSet.of(each.record.attributes)):
            sets.setdefault(vm_set, []).append(each)
    assert all(max(e.created for e in its) - its[0].created < 1 for its in sets.values())
    whole = [its for one, its in sets.items() if {e.vdi_id for e in its} == set(one.disks)]
    return sorted(sorted(each.vdi_name for each in its) for its in whole)


async def saved_tpm(client):
    return (await state_disks.read(client, await vdis.get(client, STATE))).files["tpm"]


def fail_snapshots_of(patch, vdi):
    take = snapshots.take

    async def failing(client, group, **options):
        if vdi in group:
            raise UnreachableError("no answer")
        return await take(client, group, **options)

    patch.setattr(snapshots, "take", failing)


@simulated
async def test_a_vm_is_one_set_with_a_state_disk_that_is_always_whole(client, two):
    fill = state_disks._fill

    async def half(access, draft, data):
        await fill(access, draft, data[:60])
        raise SheepError("cut off")

    async with host(client, ["v1", "data"]) as here:
        run = await run_now(client, "s")
        assert (run.disks, run.errors, run.warnings) == (2, {}, {})
        assert await complete(client, run.tag) == [WHOLE] == [sorted(here.engine.calls)]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(state_disks, "_fill", half)
            await state_disks.write(client, UUID, archive(b"one"), 1)  # Unchanged.
            here.tpm = b"two"
            run = await run_now(client, "s")
        assert run.warnings[STATE].endswith("has the last saved one: cut off")
        assert (await complete(client, run.tag), await saved_tpm(client)) == ([WHOLE], b"one")
        assert await keys_of_problems(client) == ["schedules:no-service", "schedule:s:unsaved"]
        state = await vdis.get(client, STATE)
        assert not (await run_now(client, "s")).warnings
        assert await saved_tpm(client) == b"two"
        assert [(d.id, d.uid, d.mode) for d in await vdis.list_all(client, ".vms")] == [
            (state.id, 0, 0o600)
        ]


@simulated
async def test_what_another_user_has_planted_is_refused(client, two):
    async with host(client):
        await client.catalog.entries.create(".vms", 0o755, uid=1000)
        assert "only root can change" in (await run_now(client, "s")).warnings[STATE]
        await client.catalog.entries.update(".vms", lambda old: replace(old, uid=0))
        await client.catalog.vdis.create(STATE, 0, uid=1000)
        run = await run_now(client, "s")
        assert "only root can use" in run.warnings[STATE]
        assert await complete(client, run.tag) == [WHOLE[1:]]
        assert (await vdis.get(client, STATE)).size == 0


@in_soak
@simulated
async def test_a_state_disk_outlasts_a_silent_host_and_goes_with_the_last_disk(client, two):
    async with host(client) as here:
        here.disks = ["data.raw"]
        await run_now(client, "s")
        here.error = "libvirt is away"
        run = await run_now(client, "s")
        assert "libvirt is away" in run.warnings[STATE]
        assert await complete(client, run.tag) == [WHOLE[:2], ["v1.raw"]]
        assert STATE not in await overdue(client, 3 * NEVER)
        await vdis.delete(client, "data.raw")
        assert not (await run_now(client, "s")).warnings
        assert not await vdis.list_all(client, ".vms")
        here.error, here.disks = "", ["v1.raw"]
        assert await complete(client, (await run_now(client, "s")).tag) == [[STATE, "v1.raw"]]


@in_soak
@simulated
async def test_a_failing_disk_leaves_only_its_vm_incomplete(client, two):
    async with host(client) as here, held(client, two, ["images/7/a.raw", "images/7/b.raw"]):
        fail_snapshots_of(here.patch, two.vdi)
        run = await run_now(client, "s")
        assert list(run.errors) == ["v1.raw"]
        assert await complete(client, run.tag) == [["images/7/a.raw", "images/7/b.raw"]]


@in_soak
@simulated
async def test_a_disk_of_no_vm_that_keeps_failing_leaves_the_set(client, two):
    async with host(client, ["v*"]) as here, held(client, two, ["v2.raw", "v3.raw"]):
        here.disks = []
        fail_snapshots_of(here.patch, two.vdi)
        for _ in range(capturing.TROUBLED_AFTER):
            assert await complete(client, (await run_now(client, "s")).tag) == []
        assert await complete(client, (await run_now(client, "s")).tag) == [["v2.raw", "v3.raw"]]


@in_soak
@simulated
async def test_two_schedules_at_once_each_get_a_whole_set(client, two):
    async with host(client), serving(client):
        await add(client, "other", every_s=NEVER, backup="t")
        await until(lambda: status.freezers(client))
        async with trio.open_nursery() as nursery:
            for name in ("s", "other"):
                nursery.start_soon(run_now, client, name)
        assert await complete(client, "") == [WHOLE, WHOLE]


@simulated
async def test_a_frozen_guest_is_taken_with_its_free_disks(client, two):
    freezers = status.freezers

    async def on_its_host(client):
        return dict.fromkeys(await freezers(client), "mount")

    def with_sockets(_, disks):
        return {Guest("db"): [disk for disk in disks if disk.id == two.vdi]}

    async with host(client, freeze=True) as here, serving(client):
        here.patch.setattr(status, "freezers", on_its_host)
        here.patch.setattr(Hypervisor, "with_sockets", with_sockets)
        here.patch.setattr(Hypervisor, "ping", lambda *_: trio.lowlevel.checkpoint())
        here.patch.setattr(Hypervisor, "frozen", lambda *_: nullcontext(Frozen(0)))
        await until(lambda: freezers(client))
        run = await run_now(client, "s")
        assert (run.warnings, await complete(client, run.tag)) == ({}, [WHOLE])


@in_soak
@simulated
async def test_a_state_disk_has_as_many_copies_as_its_vms_disks(client, two):
    await state_disks.prepare_folder(client)
    for tpm, copies in (b"one", 1), (b"one", 3), (b"two", 3), (b"three", 2):
        await state_disks.write(client, UUID, archive(tpm), copies)
        assert ((await vdis.get(client, STATE)).copies, await saved_tpm(client)) == (copies, tpm)


@in_soak
@simulated
async def test_a_template_does_not_keep_the_state_disk_of_a_deleted_clone(client, two):
    await state_disks.prepare_folder(client)
    await state_disks.write(client, UUID, archive(b"one", ["v1.raw"]), 1)
    state = (await vdis.get(client, STATE)).id
    vm_set = VmSet((999, two.vdi, state), "db", UUID, state=state, shared=(two.vdi,))
    await Access(two.other).snapshot(STATE, "t", {"sheepfs.set": vm_set.encode()})
    await state_disks.delete_unused(client, ())
    assert not await vdis.list_all(client, ".vms")


@simulated
async def test_a_first_state_that_is_cut_off_leaves_no_disk(client, two):
    async def failing(*_):
        raise SheepError("cut off")

    async with host(client) as here:
        here.patch.setattr(state_disks, "_fill", failing)
        assert (await run_now(client, "s")).warnings[STATE].endswith("only its disks: cut off")
        assert not [disk for disk in await vdis.list_all(client) if ".vms" in disk.name]


@simulated
async def test_a_restored_vm_is_known_by_its_archive_and_passes_on_no_set(client, two):
    await state_disks.prepare_folder(client)
    await state_disks.write(client, UUID, archive(b"one", ["v1.raw"]), 1)
    access = Access(two.other)
    foreign = {"sheepfs.set": VmSet((two.vdi,), "foreign").encode()}
    await access.snapshot_restored("v1.raw", "t", "another/2/3", foreign)
    assert sending._own_set(await access.find("v1.raw", "t")) is None
    await state_disks.delete_unused(client, ())
    (vm,) = await discovery.find_vms(client)
    assert (vm.name, vm.state.name, [disk.id for disk in vm.disks]) == ("db", STATE, [two.vdi])


@simulated
async def test_a_backup_by_hand_records_a_set_only_for_a_whole_vm(client, two):
    notes = []
    async with host(client) as here:
        SHOW_NOTE.set(notes.append)
        await manual.back_up(client, here.engine, ["data.raw"])
        assert notes == ["this is no backup of the whole VM db: for that, also name v1.raw"]
        (taken,) = await snapshots.list_all(client)
        assert VmSet.of(taken.record.attributes) is None
        await manual.back_up(client, here.engine, None)
        assert await complete(client, "backup") == [WHOLE]
        before = await snapshots.list_all(client)
        here.engine.slow = {"data.raw"}
        with trio.move_on_after(3):
            await manual.back_up(client, here.engine, None)
        assert await snapshots.list_all(client) == before


@simulated
async def test_a_disk_is_found_by_its_id_after_another_took_its_remembered_name(client, two):
    client.catalog.vdis.remember(two.vdi, "v1.raw")
    await vdis.rename(client, "v1.raw", "moved.raw")
    await vdis.create(client, "v1.raw", MIB)
    client.catalog.vdis.remember(two.vdi, "v1.raw")
    assert (await vdis.get(client, two.vdi)).name == "moved.raw"


@in_soak
@simulated
async def test_a_large_host_is_divided_between_vms_in_any_storage(client, two):
    vms = [[f"{at}/images/{vmid}/a.raw" for at in ("bulk", "fast")] for vmid in range(100, 117)]
    async with held(client, two, [name for vm in vms for name in vm]):
        await add(client, patterns=["*/images/*"], every_s=NEVER)
        run = await run_now(client, "s")
    assert (run.warnings, await complete(client, run.tag)) == ({}, vms)
    revisions = {each.vdi_name: each.mod_revision for each in await client.catalog.snapshots.all()}
    assert all(revisions[bulk] == revisions[fast] for bulk, fast in vms)


@in_soak
@simulated
async def test_a_service_that_refuses_to_tell_its_vms_stops_no_backup(client, two):
    async def refuse(*_):
        raise UsageError("too old")

    async with host(client) as here, serving(client):
        await until(lambda: status.freezers(client))
        await run_now(client, "s")
        here.patch.setattr(host_requests.VmServer, "serve", refuse)
        run = await run_now(client, "s")
    assert (run.errors, await complete(client, run.tag)) == ({}, [WHOLE])
    assert run.warnings[STATE].endswith("too old")


@in_soak
@simulated
async def test_disks_stay_of_one_instant_if_their_state_disk_gets_no_snapshot(client, two):
    async with host(client) as here:
        await run_now(client, "s")
        fail_snapshots_of(here.patch, (await vdis.get(client, STATE)).id)
        run = await run_now(client, "s")
        assert list(run.errors) == [STATE]
        with pytest.raises(UnreachableError):
            await manual.back_up(client, here.engine, None)
        for tag in run.tag, "backup":
            one, other = [e for e in await snapshots.list_all(client) if e.tag.startswith(tag)]
            assert VmSet.of(one.record.attributes).id == VmSet.of(other.record.attributes).id
