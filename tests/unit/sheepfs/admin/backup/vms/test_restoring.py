"""Listing whole VMs, restoring them, and defining them afterwards."""

import re
import shutil
import subprocess
from contextlib import asynccontextmanager

import pytest

from e2e.soak import in_soak, slow
from fakes.memory_console import memory_console
from fakes.one_node import one_node
from fakes.waiting import wait_until
from sheepfs.admin.backup.schedules import (
    host_requests,
    manage,
    manual,
    offsite,
    running,
    state_disks,
    unfinished,
)
from sheepfs.admin.backup.targets import restoring as single
from sheepfs.admin.backup.targets import sending, targets
from sheepfs.admin.backup.targets.points import listed_times
from sheepfs.admin.backup.vms import backing, listing, restoring, saved
from sheepfs.admin.backup.vms.defining import define, read_archive
from sheepfs.admin.backup.vms.restoring import restore
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor.vm_archive import LIBVIRT, Archive
from sheepfs.admin.platforms import console_users
from sheepfs.core.errors import (
    ConflictError,
    HeldElsewhereError,
    SheepError,
    UnreachableError,
    UsageError,
    VdiExistsError,
)
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.vms.hosts import (
    CONFIG,
    OTHER_UUID,
    STATE,
    UUID,
    back_up,
    disk_xml,
    domain,
    save,
    save_domain,
)

pytestmark = slow

DISKS = ("data.raw", "db.raw")
STATE_DISK = state_disks.name_of(UUID)
NETWORK = "<interface type='user'><mac address='52:54:00:00:00:01'/></interface>"


@pytest.fixture(autouse=True)
def no_hypervisor(monkeypatch):
    async def survey_hosts(_):
        return {}

    monkeypatch.setattr(host_requests, "survey_hosts", survey_hosts)


@asynccontextmanager
async def site_with(tmp_path, names):
    async with one_node() as site:
        for name in names:
            await site.create(name, 4096, 1)
        await targets.add(site.client, "nas", f"{tmp_path}/nas", f"{tmp_path}/key")
        async with targets.opened(site.client, "nas") as repository:
            yield site, repository


@asynccontextmanager
async def two_nights(tmp_path, lost=("data.raw",), more=""):
    """The VM `db`, whose disks hold the night's number. The second backup lacks `lost`."""
    async with site_with(tmp_path, DISKS) as (site, repository):
        await save_domain(site, DISKS, "".join(disk_xml(f"/old/{name}") for name in DISKS) + more)
        for night in "12":
            for name in DISKS:
                await site.write(name, 0, night.encode())
            await back_up(site, repository, f"night-{night}", DISKS, lost if night == "2" else ())
        yield site, repository


async def nights(site, names=DISKS):
    return b"".join([await site.read(name, 0, 1) for name in names])


def fail_once(monkeypatch, function, disk):
    real = getattr(single, function)

    async def failing(client, repository, point, name, **options):
        if name == disk:
            monkeypatch.setattr(single, function, real)
            raise UnreachableError("the target is gone")
        return await real(client, repository, point, name, **options)

    monkeypatch.setattr(single, function, failing)


async def test_a_new_cluster_gets_the_last_complete_night(tmp_path, host, monkeypatch):
    async with two_nights(tmp_path) as (_, repository), one_node() as new:
        await new.create("db.raw", 4096, 1)
        with pytest.raises(VdiExistsError, match=r"db\.raw"):
            await restore(new.client, repository, "db")
        assert new.names == ["db.raw"]
        await new.rename("db.raw", "other.raw")

        fail_once(monkeypatch, "restore", "db.raw")
        with pytest.raises(UnreachableError):
            await restore(new.client, repository, "db")
        with pytest.raises(UsageError, match="no saved definition"):
            await define(new.client, "db")
        done = await restore(new.client, repository, "db")
        assert (await nights(new), done.data) == (b"11", 4096)
        assert "lacks data.raw" in done.warnings[0]
        assert done.define_command == "sheepctl vm define db"

        await new.rename("db.raw", "moved.raw")
        await new.rename("other.raw", "db.raw")
        with pytest.raises(UsageError, match=r"db\.raw may be another disk"):
            await define(new.client, "db")
        await new.delete("db.raw")
        assert (await define(new.client, "db")).disks == ("data.raw", "moved.raw")
        assert f"{host.root}/mnt/moved.raw" in host.domains[UUID]
        assert host.tpm.read_bytes() == b"secret"


async def test_a_vm_is_not_ready_until_all_its_disks_are_replaced(tmp_path, host, monkeypatch):
    async with two_nights(tmp_path, lost=()) as (site, repository):
        points = await repository.points()
        how = {"at": listed_times(points)[points[0].id], "overwrite": True}
        async with site.held_elsewhere("db.raw"):
            with pytest.raises(HeldElsewhereError):
                await restore(site.client, repository, "db", **how)
            with pytest.raises(UsageError, match="in use by elsewhere"):
                await define(site.client, "db")
        assert await nights(site) == b"22"

        fail_once(monkeypatch, "update", "db.raw")
        with pytest.raises(UnreachableError):
            await restore(site.client, repository, "db", **how)
        with pytest.raises(UsageError, match="has not finished"):
            await define(site.client, "db")
        await add(site.client, backup="nas")
        assert "has not finished" in (await running.run_now(site.client, "s")).errors["db.raw"]
        assert await repository.points() == points
        done = await restore(site.client, repository, "db", **how)
        assert await nights(site) == b"11"

        await save(site, Archive(LIBVIRT, "db", domain()))  # As a scheduled run would.
        await define(site.client, "db", snapshot=done.define_command.split()[-2])
        assert host.tpm.read_bytes() == b"secret"


async def test_a_copy_shares_nothing_with_the_original(tmp_path, host):
    more = NETWORK + disk_xml("/old/left-out.raw")
    more += "<serial type='file'><source path='/old/console'/></serial>"
    async with two_nights(tmp_path, more=more) as (site, repository):
        done = await restore(site.client, repository, "db", name="test")
        assert done.disks == ("test-data.raw", "test.raw")
        assert await nights(site, (*DISKS, *done.disks)) == b"2211"
        assert "left-out.raw" in done.warnings[-1]
        xml = host.domains[(await define(site.client, "test")).uuid]
        assert tuple(re.findall(r"[\w-]+\.raw", xml)) == done.disks
        assert not [text for text in (UUID, "/old", "52:54:00:00:00:01") if text in xml]
        assert not host.files().keys() & {host.tpm, host.nvram}
        await site.write("test.raw", 0, b"used")
        for name in ("test", "data", "a/b", ""):
            with pytest.raises(UsageError):
                await restore(site.client, repository, "db", name=name)
        for name in done.disks:
            await site.rename(name, f"kept-{name}")
        with pytest.raises(VdiExistsError, match="an earlier copy"):
            await restore(site.client, repository, "db", name="test")


@in_soak
@pytest.mark.skipif(not shutil.which("qemu-img"), reason="qemu-img is not installed")
async def test_a_copied_overlay_never_keeps_the_originals_backing_file(tmp_path):
    names, image = ("db.raw", "top/db.qcow2"), tmp_path / "image"
    create = "qemu-img create -q -u -f qcow2 -F raw -b /old/db.raw"
    subprocess.run([*create.split(), image, "1M"], check=True)
    async with site_with(tmp_path, names) as (site, repository):
        for name in names:  # In the raw disk, this header is only data.
            await site.write(name, 0, image.read_bytes())
        await save_domain(site, names, disk_xml("/old/top/db.qcow2"))
        await back_up(site, repository, "whole", names)
        for _ in range(2):
            await restore(site.client, repository, "db", name="a-longer-name")
        assert backing.backing_file(await site.contents("a-longer-name.raw")) == "/old/db.raw"
        image.write_bytes(await site.contents("top/a-longer-name.qcow2"))
        info = subprocess.check_output(["qemu-img", "info", image], text=True)
        assert "backing file: ../a-longer-name.raw " in info

        base = (await site.find("db.raw")).vdi
        await back_up(site, repository, "part", names[1:], left_out=(base,))
        assert (
            "db.raw is backed up separately" in (await saved.list_all(repository))[0].uncovered[0]
        )
        with pytest.raises(UsageError, match="could change the original"):
            await restore(site.client, repository, "db", name="test")
        assert not [name for name in site.names if "test" in name]


async def test_a_proxmox_copy_needs_a_free_vmid(tmp_path, host):
    names = "fast/images/100/vm-100-disk-0.raw", "bulk/images/101/vm-101-disk-5.raw"
    async with site_with(tmp_path, names) as (site, repository):
        await save(site, Archive("qemu-server", "100", CONFIG))
        await back_up(site, repository, "night", names[:1], vm="100", uuid="")
        (host.root / "pve/lxc/102.conf").touch()
        for name in ("101", "102", "test"):
            with pytest.raises(UsageError):
                await restore(site.client, repository, "100", name=name)
        done = await restore(site.client, repository, "100", name="200")
        assert done.disks == ("fast/images/200/vm-200-disk-0.raw",)
        config = (await read_archive(site.client, "200")).definition
        assert "scsi0: vdis:200/vm-200-disk-0.raw,size=1G" in config
        assert not [text for text in ("vm-100", "BC:24", "00000003", "onboot") if text in config]

        other = CONFIG.replace("00000003", "00000009")
        (host.root / "pve/qemu-server/100.conf").write_text(other)
        with pytest.raises(ConflictError, match="another VM"):
            await define(site.client, "100", overwrite=True, force=True)
        await save(site, Archive("qemu-server", "100", other))
        await site.write(names[0], 0, b"of the later guest")
        with pytest.raises(VdiExistsError, match="another VM"):
            await restore(site.client, repository, "100", overwrite=True)


async def test_a_saved_tpm_outlives_its_host_and_is_reported_as_old(tmp_path):
    async with two_nights(tmp_path) as (site, repository):
        blank = Archive(LIBVIRT, "db", domain()).encode()
        with pytest.raises(SheepError, match="its host lacks"):
            await state_disks.write(site.client, UUID, blank, 1, is_of_host=True)
        assert (await read_archive(site.client, "db")).files == STATE
        await add(site.client, backup="nas")
        await running.run_now(site.client, "s")
        assert "from an earlier run" in (await saved.list_all(repository))[0].uncovered[0]


async def test_the_list_has_the_last_complete_backup_and_the_gaps(tmp_path):
    async with two_nights(tmp_path) as (site, repository):

        async def gaps():
            return "; ".join((await listing.list_all(site.client))[0].uncovered)

        (vm,) = await listing.list_all(site.client)
        assert (vm.name, vm.host, vm.disks, vm.target) == ("db", "host1", DISKS, "nas")
        assert vm.last_backup == (await site.find("data.raw", "night-1")).created
        await add(site.client, "a", ["db"], backup="nas")
        assert re.search(r"no schedule backs up data\.raw;.*lacks data\.raw", await gaps())
        await add(site.client, "b", ["data"], backup="nas")
        assert "different schedules (a, b)" in await gaps()
        (tmp_path / "nas").rename(tmp_path / "away")
        assert "its backups in nas are unknown" in await gaps()

        (tmp_path / "away").rename(tmp_path / "nas")
        await back_up(site, repository, "night-3", DISKS)
        (tmp_path / "nas").rename(tmp_path / "away")  # The records are enough now.
        (vm,) = await listing.list_all(site.client)
        assert vm.last_backup == (await site.find("data.raw", "night-3")).created


@in_soak
async def test_a_namesake_or_another_vms_disk_is_never_taken_by_mistake(tmp_path):
    async with two_nights(tmp_path) as (site, repository):
        await save(site, Archive(LIBVIRT, "web", domain(name="web", uuid=OTHER_UUID)))
        await back_up(site, repository, "night-3", DISKS[1:], vm="web", uuid=OTHER_UUID)
        with pytest.raises(VdiExistsError, match=r"the VM web uses db\.raw"):
            await restore(site.client, repository, "db", overwrite=True)
        with pytest.raises(VdiExistsError, match="another VM"):
            await restore(site.client, repository, "db", name="web")
        await back_up(site, repository, "night-4", DISKS[1:], uuid=OTHER_UUID)
        with pytest.raises(UsageError, match="several VMs"):
            await restore(site.client, repository, "db", overwrite=True)
        with pytest.raises(VdiExistsError, match=OTHER_UUID):
            await restore(site.client, repository, UUID, overwrite=True)
        assert await nights(site) == b"22"


@in_soak
async def test_a_standbys_disks_are_found_after_updates(tmp_path, host):
    async with two_nights(tmp_path, lost=()) as (_, repository), one_node() as standby:
        await standby.create("other.raw", 4096, 1)
        for point in await repository.points():
            await single.update(standby.client, repository, point)
        assert (await define(standby.client, "db")).disks == DISKS


@in_soak
async def test_the_console_lists_and_restores_a_vm(tmp_path, monkeypatch):
    monkeypatch.setattr(console_users, "_COST", 2)
    async with two_nights(tmp_path) as (site, repository), memory_console() as console:
        # The console's own cluster has no nodes.
        list_all = listing.list_all
        monkeypatch.setattr(listing, "list_all", lambda _: list_all(site.client))
        monkeypatch.setattr(restoring, "restore", lambda _, *a, **k: restore(site.client, *a, **k))
        target, _ = await targets.add(
            console.outlook._client, "nas", f"{tmp_path}/nas", f"{tmp_path}/key"
        )
        alice, wall = await console.user(), await console.user(is_read_only=True)
        await wait_until(console.outlook.vms.peek)
        assert "no schedule backs up data.raw, db.raw" in (await wall.get("/vms")).text
        await wait_until(console.outlook.targets.of(target, None).peek)
        path = f"/targets/nas?vm={UUID}"
        assert "Name of the VM" in (await alice.get(path)).text
        assert "Name of the VM" not in (await wall.get(path)).text
        backup = (await saved.list_all(repository))[0].backups[0].id
        assert "is a read-only user" in (await wall.send(path, vm=backup, name="test")).text
        for name, outcome in ("db", "choose another name"), ("test", "sheepctl vm define test"):
            await alice.send(path, vm=backup, name=name)
            await wait_until(lambda: console.jobs.shown()[0].outcome)
            assert outcome in console.jobs.shown()[0].outcome
        assert await nights(site, ("db.raw", "test.raw")) == b"21"


async def test_force_does_not_accept_an_unfinished_restore(tmp_path, host):
    async with site_with(tmp_path, DISKS) as (site, _):
        await save_domain(site, DISKS, "")
        await unfinished.mark(site.client, [(await site.find("db.raw")).vdi], is_set=True)
        with pytest.raises(UsageError, match="--accept-disks"):
            await define(site.client, "db", force=True)
        await define(site.client, "db", accept_disks=True)
        assert not unfinished.among(await vdis.list_all(site.client))


async def test_a_failing_state_disk_costs_no_data_and_is_reported(tmp_path, host):
    async with two_nights(tmp_path, [STATE_DISK]) as (site, repository), one_node() as new:
        assert "its current definition" in (await listing.list_all(site.client))[0].uncovered[-1]
        done = await restore(new.client, repository, "db")
        assert await nights(new) == b"22"
        assert "from an earlier run" in done.warnings[0]
        await define(new.client, "db")
        assert host.tpm.read_bytes() == b"secret"


@in_soak
@pytest.mark.parametrize("fails_at", ["first site", "standby"])
async def test_a_promotion_keeps_disks_that_are_ahead_of_their_state(
    tmp_path, monkeypatch, fails_at
):
    update = single.update

    async def failing(client, repository, point, **options):
        if point.name == STATE_DISK and fails_at == "standby":
            raise UnreachableError("no answer")
        return await update(client, repository, point, **options)

    async with two_nights(tmp_path) as (site, repository), one_node() as standby:
        await targets.add(standby.client, "nas", f"{tmp_path}/nas", f"{tmp_path}/key")
        await add(standby.client, standby="nas")
        assert not (await running.run_now(standby.client, "s")).errors
        lost = [STATE_DISK] if fails_at == "first site" else []
        await back_up(site, repository, "night-3", DISKS, lost)
        monkeypatch.setattr(single, "update", failing)
        done = await manage.promote(standby.client, "s")
        assert await nights(standby) == b"22"
        assert "not of its disks' instant" in done.behind["db.raw"]


@in_soak
async def test_a_restore_that_has_marked_only_the_state_disk_completes_no_set(tmp_path):
    async with two_nights(tmp_path) as (site, repository):
        await unfinished.mark(site.client, [(await site.find(STATE_DISK)).vdi], is_set=True)
        await add(site.client, backup="nas")
        await running.run_now(site.client, "s")
        await manual.back_up(site.client, repository, None)
        assert [each.tag for each in (await saved.list_all(repository))[0].backups] == ["night-1"]


@in_soak
async def test_a_state_disk_that_reaches_the_standby_late_is_not_missed(tmp_path):
    async with two_nights(tmp_path, [STATE_DISK]) as (site, repository), one_node() as standby:
        await targets.add(standby.client, "nas", f"{tmp_path}/nas", f"{tmp_path}/key")
        await add(standby.client, standby="nas")
        await running.run_now(standby.client, "s")
        late = await site.find(STATE_DISK, "night-2")
        await manual.back_up(site.client, repository, [late.snapshot])
        assert not (await manage.promote(standby.client, "s")).behind


@asynccontextmanager
async def with_standby(tmp_path):
    async with two_nights(tmp_path, ()) as (site, repository), one_node() as standby:
        await targets.add(standby.client, "nas", f"{tmp_path}/nas", f"{tmp_path}/key")
        await add(standby.client, standby="nas")
        await running.run_now(standby.client, "s")
        yield site, repository, standby


async def delete_disks(site):
    for name in DISKS:
        await vdis.delete(site.client, name, keep_s=0, with_snapshots=True)


async def back_up_namesake(site, repository, names, lost=()):
    """Create another VM that is also called `db`, and back it up."""
    for name in names:
        await site.create(name, 4096, 1)
    await save(site, Archive(LIBVIRT, "db", domain(uuid=OTHER_UUID), STATE, {}, site.cluster))
    await back_up(site, repository, "night-3", names, lost, uuid=OTHER_UUID)
    await offsite.finish_run(site.client, repository)


@in_soak
@pytest.mark.parametrize("new", ["db.raw", "db.raw/system.raw"])
async def test_a_standby_drops_a_deleted_vms_disk_whose_name_is_used_again(tmp_path, new):
    async with with_standby(tmp_path) as (site, repository, standby):
        await delete_disks(site)
        await back_up_namesake(site, repository, [new])
        await running.run_now(standby.client, "s")
        done = await manage.promote(standby.client, "s")
        assert (done.errors, done.behind) == ({}, {})
        assert [name for name in standby.names if not name.startswith(".vms/")] == [new]


@in_soak
async def test_a_standby_keeps_a_disk_whose_successor_may_be_of_the_same_vm(tmp_path):
    async with with_standby(tmp_path) as (site, repository, standby):
        await delete_disks(site)
        await site.create("db.raw", 4096, 1)
        taken = await snapshots.create(site.client, "db.raw", "new")
        await sending.back_up(site.client, repository, taken.id)
        await offsite.finish_run(site.client, repository)
        ((kept, why),) = (await manage.promote(standby.client, "s")).errors.items()
        assert "its VM knows it as db.raw" in why
        assert await nights(standby, ["data.raw", kept]) == b"22"


@in_soak
async def test_a_standby_keeps_a_vm_until_its_rebuilt_successor_is_whole(tmp_path):
    async with with_standby(tmp_path) as (site, repository, standby):
        await delete_disks(site)
        await back_up_namesake(site, repository, DISKS, lost=["data.raw"])
        assert not (await manage.promote(standby.client, "s")).errors
        assert await nights(standby) == b"22"


@in_soak
@pytest.mark.parametrize(
    ("lost", "warning"),
    [("b.raw", "all disks of VM db"), (state_disks.name_of(OTHER_UUID), "TPM state of db")],
    ids=["disk", "state"],
)
async def test_a_whole_vm_does_not_hide_what_its_standby_namesake_lacks(tmp_path, lost, warning):
    async with with_standby(tmp_path) as (site, repository, standby):
        await back_up_namesake(site, repository, ["a.raw", "b.raw"], [lost])
        await running.run_now(standby.client, "s")
        await back_up(site, repository, "night-3", DISKS)
        behind = (await manage.promote(standby.client, "s")).behind
        assert warning in behind["a.raw"]
        assert behind.keys().isdisjoint(DISKS)


@in_soak
async def test_a_standby_and_the_list_know_of_a_state_that_was_not_renewed(tmp_path):
    async with with_standby(tmp_path) as (site, repository, standby):
        assert (await saved.list_all(repository))[0].has_current_state
        await back_up(site, repository, "night-3", DISKS, has_old_state=True)
        assert not (await saved.list_all(repository))[0].has_current_state
        assert "TPM state of db" in (await manage.promote(standby.client, "s")).behind["db.raw"]
