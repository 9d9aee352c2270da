"""Which gaps a run finds, and what becomes of them as findings."""

from dataclasses import replace

import pytest

from e2e.soak import in_soak
from sheepfs.admin.backup.schedules import capturing, gaps, members
from sheepfs.admin.backup.schedules.discovery import Finder, Found, Vm
from sheepfs.admin.backup.schedules.records import RunRecord, ScheduleRecord
from sheepfs.admin.backup.schedules.running import run_now
from sheepfs.admin.backup.state.findings import findings_of_gaps
from sheepfs.admin.backup.state.status import Status
from sheepfs.admin.backup.targets import history
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.health.alerts.ledger import MOST_TEXT
from sheepfs.admin.hypervisor import local_vms
from sheepfs.admin.hypervisor.sightings import DOMAIN, Device, Sighting, Survey
from sheepfs.admin.platforms.ebs.records import FACTS
from sheepfs.admin.platforms.platform_volumes import ORDER
from sheepfs.metadata.vm_sets import VmSet
from unit.sheepfs.admin.backup.schedules.scheduling import add, keys_of_problems
from unit.sheepfs.admin.backup.schedules.test_schedule_offsite import NEVER
from unit.sheepfs.admin.backup.schedules.test_vm_discovery import disk
from unit.sheepfs.admin.backup.state.test_backup_ages import DAY, overdue, target
from unit.sheepfs.admin.simulated import MIB, simulated

DISKS = [disk(1), disk(2), disk(3)]
VDA, VDB = Device("vda", (1,), (1,)), Device("vdb", (2,), (2,))
LOCAL = Device("vdc", gap="vdc is /srv/x, outside the cluster")
SILENT = {"b": "sheepfs-scheduler does not run on b"}


def domain(*devices, name="db", uuid="u"):
    seen = Sighting(DOMAIN, name, uuid)
    for each in devices:
        seen.add(each)
    return seen


def found_on_a_host(*vms, disks=DISKS):
    return Found(list(Finder(disks, {}, {"a": Survey(list(vms))}, {}).vms.values()))


def schedules(patterns, **others):
    named = {name: ScheduleRecord(its, backup=to) for name, (its, to) in others.items()}
    return {"s": ScheduleRecord(patterns, backup="t"), **named}


def findings(found_gaps, **run):
    record = RunRecord.decode(found_gaps.recorded_in(RunRecord(**run)).encode())
    return list(findings_of_gaps(Status("s", schedules("*")["s"], record)))


def test_what_a_schedule_leaves_out_is_a_gap_unless_it_is_excluded():
    without_vdb = replace(VDB, is_excluded=True)
    apart = "d2 of device vdb is backed up at another instant, by schedule o"
    for devices, patterns, others, expected in (
        ((VDA, VDB), "*", {}, ""),
        ((VDA, LOCAL), "*", {}, LOCAL.gap),
        ((VDA, LOCAL), "d3", {}, ""),
        ((VDA, replace(LOCAL, is_excluded=True), without_vdb), "d1", {}, ""),
        ((VDA, VDB), "d1", {"o": ("*", "")}, "d2 of device vdb is in no backup schedule"),
        ((VDA, VDB), "d1", {"o": ("d2", "t")}, apart),
        ((VDA, VDB), "d1", {"o": ("*", "far")}, apart),
        ((VDA, VDB), "d1", {"o": ("*", "t")}, ""),
        ((VDA, without_vdb), "d2", {"o": ("d1", "far")}, ""),
        ((VDA, without_vdb), "d2", {}, "d1 of device vda is in no backup schedule"),
    ):
        known = schedules(patterns, **others)
        covered = [each for each in DISKS if known["s"].matches(each.name)]
        text = gaps.find("s", known, found_on_a_host(domain(*devices)), covered).vms.get("db", "")
        assert text.startswith(expected), (devices, patterns, others)
        assert bool(text) == bool(expected), (devices, patterns, others)


def test_a_vm_that_leaves_the_cluster_is_missed_while_its_old_disk_is_covered():
    finder = Finder(DISKS, {}, {"a": Survey([domain(LOCAL)])}, {1: VmSet((1,), "db", "u", "a")})
    found = Found(list(finder.vms.values()), outside=finder.outside)
    for covered, is_missed in (DISKS, True), (DISKS[1:], False):
        texts = gaps.find("s", schedules("*"), found, covered, strayed={"u": "a 1"}).vms
        assert (LOCAL.gap in texts.get("db", "")) == is_missed


def test_a_standby_awaits_no_backup_of_a_disk_that_has_left_its_vm():
    old, new = VmSet((1, 2, 3), "db"), VmSet((1,), "db", left_out=(3,))
    blank = Point("", "", "t", 1.0, 1, 1, "far", 0, 0, "")
    points = [
        replace(blank, id=f"p{vdi}", vdi=vdi, snapshot=snapshot, vm_set=vm_set)
        for vdi, snapshot, vm_set in ((1, 9, new), (2, 5, old), (3, 6, old))
    ]
    assert members.out_of_use(points) == {"p2"}


def test_many_gaps_are_counted_and_each_change_is_news():
    def finding(last_gap):
        disks = [disk(vdi) for vdi in range(1, 61)]
        vms = [domain(Device("vda", (d.id,), (d.id,)), LOCAL, uuid=f"u{d.id:02}") for d in disks]
        vms[-1].add(Device("vdd", gap=last_gap))
        found = found_on_a_host(*vms, disks=disks)
        (only,) = findings(gaps.find("s", schedules("*"), found, disks))
        return only

    first = finding("vdd is one file")
    assert f"of 60 VMs: VM db (u01): {LOCAL.gap}. " in first.text
    assert first.text.endswith(f"are {60 - first.text.count('VM db')} more: see sheepctl vm list")
    assert len(first.text) < MOST_TEXT
    assert first.gist == finding("vdd is one file").gist != finding("vdd is another").gist


def test_a_silent_host_is_named_once_if_it_may_have_a_covered_vm():
    held = disk(1, host="b")
    volumes = [
        replace(held, record=replace(held.record, attributes={mark: "{}"}))
        for mark in (ORDER, FACTS)
    ]
    vm = Vm("db", "u", "b", (disk(2),), unsaved=SILENT["b"])
    unsaved = {".vms/u.raw": capturing.unsaved_warning(vm)}
    for covered, vms, warnings, expected in (
        ([held], [], {}, [f"{SILENT['b']} (its mount holds d1)"]),
        ([disk(1, host="a"), disk(3), *volumes], [vm], {}, []),
        ([disk(2)], [vm], {}, [SILENT["b"]]),
        ([disk(2, host="b")], [vm], unsaved, []),
        ([held, disk(2)], [vm], unsaved, [f"{SILENT['b']} (its mount holds d1)"]),
    ):
        found = gaps.find("s", schedules("*"), Found(vms, silent=SILENT), covered)
        texts = [each.text.partition(": ")[2] for each in findings(found, warnings=warnings)]
        assert texts == expected
    found = gaps.find("s", schedules("*"), Found(silent=SILENT), [], strayed={"u": "b 1"})
    assert (found.silent_hosts, found.strayed) == (SILENT, {"u": "b 1"})


@simulated
async def test_a_vm_that_moves_out_of_its_schedule_is_missed_until_it_is_covered(client, two):
    with target(), pytest.MonkeyPatch.context() as patch:
        use = await host_with_one_vm(client, patch)
        await use("old.raw")
        assert not (await run_now(client, "s")).gaps
        await use("new.img")
        await vdis.delete(client, "old.raw")
        for _ in range(2):
            assert "new.img of device vda" in (await run_now(client, "s")).gaps["db"]
            assert "schedule:s:gaps" in await keys_of_problems(client)
            for each in await snapshots.list_all(client):
                await snapshots.delete(client, each.id)
        await add(client, "other", ["*.img"], every_s=NEVER, backup="t")
        run = await run_now(client, "s")
        assert (run.gaps, run.strayed) == ({}, {})


@in_soak
@simulated
async def test_a_joined_disk_is_reported_only_while_it_is_used_and_fails(client, two):
    async def problems():
        return [key for key in await keys_of_problems(client) if key != "schedules:no-service"]

    with target() as engine, pytest.MonkeyPatch.context() as patch:
        use = await host_with_one_vm(client, patch)
        await use("new.img", "old.raw")
        engine.bad = {"new.img"}
        await run_now(client, "s")
        await history.note_failure(client, "t", (await vdis.get(client, "new.img")).id, "refused")
        assert await problems() == ["schedule:s:failed"]
        await use("old.raw")
        await run_now(client, "s")
        assert await problems() == []
        assert "new.img" not in await overdue(client, 2 * NEVER + DAY)


async def host_with_one_vm(client, patch):
    """Add a schedule for `*.raw`. Return a function that sets the files of the VM's only device."""
    vms = []

    async def survey(*_):
        return Survey(vms)

    async def save_states(_, due):
        return {vm.key: vm for vm in due}

    async def use(*names):
        ids = tuple([(await vdis.get(client, name)).id for name in names])
        vms[:] = [domain(Device("vda", ids, ids[:1]))]

    patch.setattr(local_vms, "survey", survey)
    patch.setattr(capturing, "save_states", save_states)
    for name in "old.raw", "new.img":
        await vdis.create(client, name, MIB)
    await add(client, patterns=["*.raw"], every_s=NEVER, backup="t")
    return use
