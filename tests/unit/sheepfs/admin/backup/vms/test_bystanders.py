"""A restore or a definition of one VM harms no other VM, and makes no twin."""

import struct
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from e2e.soak import in_soak, slow
from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import host_requests, state_disks
from sheepfs.admin.backup.vms import comparing, single_disks
from sheepfs.admin.backup.vms.defining import define, read_archive
from sheepfs.admin.backup.vms.restoring import restore
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.hypervisor.sightings import DOMAIN, PROXMOX, Device, Sighting, Survey
from sheepfs.admin.hypervisor.vm_archive import LIBVIRT, Archive, ArchiveError, SavedDisk
from sheepfs.core.errors import HeldElsewhereError, UsageError, VdiExistsError
from sheepfs.metadata.vm_sets import VM_SET, VmSet
from unit.sheepfs.admin.backup.vms.hosts import (
    CONFIG,
    OTHER_UUID,
    UUID,
    back_up,
    disk_xml,
    domain,
    save,
    save_domain,
)
from unit.sheepfs.admin.backup.vms.test_restoring import site_with

pytestmark = slow

DISKS = ("db.qcow2", "base.raw")
STATE_DISK = state_disks.name_of(UUID)


@pytest.fixture(autouse=True)
def surveys(monkeypatch):
    """What each host answers."""
    answers = {"host1": Survey()}

    async def survey_hosts(_):
        return answers

    monkeypatch.setattr(host_requests, "survey_hosts", survey_hosts)
    return answers


def overlay_on(path):
    header = struct.pack(">4sIQII", b"QFI\xfb", 2, 80, len(path), 16)
    return header.ljust(80, b"\0") + path.encode()


async def sighting(site, name, uuid, *chain, gap="", missing=(), **facts):
    """A domain that writes to the first disk of a chain."""
    ids = tuple([(await site.find(each)).vdi for each in chain])
    seen = Sighting(DOMAIN, name, uuid, **facts)
    seen.add(Device("vda", ids, ids[:1], gap, missing=missing))
    return seen


async def add_overlay(site, name, base):
    await site.create(name, 4096, 1)
    await site.write(name, 0, overlay_on(base))


@asynccontextmanager
async def linked_clones(tmp_path, surveys):
    """`db` and the running `web` are overlays on one base. `db` has a backup."""
    async with site_with(tmp_path, DISKS) as (site, repository):
        await site.write("base.raw", 0, b"1")
        await site.write("db.qcow2", 0, overlay_on("base.raw"))
        await add_overlay(site, "web.qcow2", "/old/base.raw")
        await save_domain(site, DISKS, disk_xml("/old/db.qcow2"))
        shared = ((await site.find("base.raw")).vdi,)
        await back_up(site, repository, "night", DISKS, shared=shared, excluded=("vdb: swap",))
        web = await sighting(site, "web", OTHER_UUID, "web.qcow2", "base.raw", is_running=True)
        surveys["host1"].vms.append(web)
        yield site, repository


async def test_a_shared_base_is_skipped_if_it_is_equal_and_never_changed(tmp_path, host, surveys):
    async with linked_clones(tmp_path, surveys) as (site, repository):
        base = await site.find("base.raw")
        await site.delete_snapshot(await site.find("base.raw", "night"))
        await site.delete("db.qcow2")
        async with site.held_elsewhere("base.raw"):
            done = await restore(site.client, repository, "db")
            await define(site.client, "db")
        assert (done.unchanged, done.warnings) == (("base.raw",), ())
        assert "Excluded on purpose: vdb: swap" in str(done)
        assert not await site.snapshots(base)

        point = replace(await repository.point(done.backup.disks["base.raw"]), digests=None)
        assert await comparing.equals(site, repository, base, point)
        await site.write("base.raw", 0, b"2")
        assert not await comparing.equals(site, repository, base, point)
        await site.write("db.qcow2", 1000, b"2")
        for overwrite in (False, True):
            with pytest.raises(VdiExistsError, match=r"VM web uses base\.raw.*--name.*--force"):
                await restore(site.client, repository, "db", overwrite=overwrite)
        assert await site.read("db.qcow2", 1000, 1) == b"2"

        async def refused(*names, force=False):
            points = dict.fromkeys(names, point)
            found = await single_disks.check_overlays(site.client, repository, points, force=force)
            return list(found)

        assert await refused("base.raw") == await refused("base.raw", "db.qcow2") == ["base.raw"]
        assert not await refused("base.raw", force=True)
        assert not await refused("base.raw", "db.qcow2", "web.qcow2")
        await site.write("base.raw", 0, b"1")
        assert not await refused("base.raw")


async def test_an_overlay_of_no_known_vm_stops_a_restore_unless_it_is_left_over(tmp_path, surveys):
    async with linked_clones(tmp_path, surveys) as (site, repository):
        await add_overlay(site, "stray.qcow2", "/unknown/mount/db.qcow2")
        await site.write("db.qcow2", 1000, b"2")
        surveys["host2"] = Survey(error="no answer")
        with pytest.raises(VdiExistsError, match=r"stray\.qcow2 .* on host2"):
            await restore(site.client, repository, "db", overwrite=True)
        await site.write("stray.qcow2", 0, overlay_on("/old/other/db.qcow2"))
        (warning,) = (await restore(site.client, repository, "db", overwrite=True)).warnings
        assert "the VMs of host2 are unknown" in warning

        del surveys["host2"]
        await site.write("stray.qcow2", 0, overlay_on("db.qcow2"))
        await site.write("db.qcow2", 1000, b"2")
        await add_overlay(site, "own.qcow2", "db.qcow2")
        surveys["host1"].vms.append(await sighting(site, "db", UUID, "own.qcow2", *DISKS))
        with pytest.raises(VdiExistsError, match=r"stray\.qcow2 .* a stopped VM"):
            await restore(site.client, repository, "db", overwrite=True)
        await site.delete("own.qcow2")  # It was committed, and so the VM writes to its base.
        surveys["host1"].vms[-1] = await sighting(site, "db", UUID, *DISKS)
        (warning,) = (await restore(site.client, repository, "db", overwrite=True)).warnings
        assert "stray.qcow2 depends on db.qcow2" in warning


@in_soak
@pytest.mark.parametrize("named_by", ["header", "definition"])
async def test_a_missing_base_returns_only_as_its_other_vm_knew_it(tmp_path, surveys, named_by):
    async with linked_clones(tmp_path, surveys) as (site, repository):
        if named_by == "definition":
            await site.write("web.qcow2", 0, bytes(4))
        await site.delete("base.raw")
        lack = {"gap": "vda: it has 9 more such files", "missing": ("/old/base.raw",)}
        surveys["host1"].vms = [await sighting(site, "web", OTHER_UUID, "web.qcow2", **lack)]
        with pytest.raises(VdiExistsError, match=r"VM web uses base\.raw, which is missing"):
            await restore(site.client, repository, "db")
        await snapshots.create(site.client, "web.qcow2", "night")
        await restore(site.client, repository, "db")
        assert await site.read("base.raw", 0, 1) == b"1"


@in_soak
async def test_a_vm_does_not_go_back_to_writing_what_has_become_a_base(tmp_path, host, surveys):
    async with linked_clones(tmp_path, surveys) as (site, repository):
        await add_overlay(site, "db.frozen", "db.qcow2")
        surveys["host1"].vms = [
            await sighting(site, "db", UUID, "db.frozen", *DISKS),
            await sighting(site, "web", OTHER_UUID, "web.qcow2", *DISKS),
        ]
        with pytest.raises(VdiExistsError, match="to which the restored db would write"):
            await restore(site.client, repository, "db", overwrite=True)
        with pytest.raises(UsageError, match="must not change under web"):
            await define(site.client, "db")
        del surveys["host1"].vms[1]
        (warning,) = (await restore(site.client, repository, "db")).warnings
        assert "Do not start db" in warning


@in_soak
async def test_a_new_site_takes_an_equal_base_and_names_what_is_lacking(tmp_path, host, surveys):
    async with linked_clones(tmp_path, surveys) as (site, repository), one_node() as new:
        seed = "<disk type='file' device='cdrom'><source file='/old/seed.iso'/></disk>"
        await save_domain(site, (*DISKS, "web.qcow2"), disk_xml("/old/db.qcow2") + seed)
        await back_up(site, repository, "later", DISKS)
        surveys["host1"].vms.clear()
        await new.create("base.raw", 4096, 1)
        await new.write("base.raw", 0, b"1")
        done = await restore(new.client, repository, "db")
        assert done.unchanged == ("base.raw",)
        assert [each.split()[3] for each in done.warnings] == ["seed.iso,", "web.qcow2,"]
        with pytest.raises(UsageError, match=r"because the cluster has no disk web\.qcow2 [^;]*$"):
            await define(new.client, "db")


async def test_a_vm_that_runs_elsewhere_gets_no_twin(tmp_path, host, surveys):
    async with linked_clones(tmp_path, surveys) as (site, repository):
        await site.rename("db.qcow2", "moved.qcow2")

        async def check_refused(why):
            with pytest.raises(HeldElsewhereError, match=f"{why}.*--name"):
                await restore(site.client, repository, "db", overwrite=True)
            with pytest.raises(UsageError, match=f"{why}.*--force"):
                await define(site.client, "db")

        for chain in (["moved.qcow2"], []):
            surveys["host2"] = Survey([await sighting(site, "x", UUID, *chain, is_running=True)])
            await check_refused("x is running on host2")
        del surveys["host2"]
        async with site.held_elsewhere("moved.qcow2"):
            await check_refused("db may be running on elsewhere")
        await site.create("new.qcow2", 4096, 1)
        last_set = VmSet(((await site.find("moved.qcow2")).vdi,), "db", UUID, "elsewhere")
        await site.snapshot("moved.qcow2", "later", {VM_SET: last_set.encode()})
        async with site.held_elsewhere("new.qcow2"):
            await check_refused("db may be running on elsewhere: new.qcow2")
        await site.delete_snapshot(await site.find("moved.qcow2", "later"))
        assert "db.qcow2" not in site.names
        del surveys["host1"]  # A dead host holds nothing, and stops nothing.
        assert "db was last on host1" in (await restore(site.client, repository, "db")).warnings[0]

        await save(site, Archive("qemu-server", "100", CONFIG))
        guest = Sighting(PROXMOX, "100", is_running=True, guest_uuid=UUID[:-1] + "3")
        surveys["host2"] = Survey([guest])
        with pytest.raises(UsageError, match="100 is running on host2"):
            await define(site.client, "100")


@in_soak
async def test_a_disk_that_an_older_definition_lacks_is_named(tmp_path):
    async with site_with(tmp_path, DISKS) as (site, repository):
        await save_domain(site, ["base.raw"], disk_xml("/old/base.raw"))
        await back_up(site, repository, "night", DISKS, has_old_state=True)
        warnings = (await restore(site.client, repository, "db")).warnings
        assert "the definition is older than db.qcow2" in warnings[1]


@in_soak
async def test_a_vm_that_has_left_the_cluster_is_defined_over_its_definition(tmp_path, surveys):
    async with linked_clones(tmp_path, surveys) as (site, repository):
        for name in "db.qcow2", STATE_DISK:
            await vdis.delete(site.client, name, keep_s=0, with_snapshots=True)
        surveys["host1"].vms.append(await sighting(site, "db", UUID, gap="vda is outside"))
        assert "--overwrite" in (await restore(site.client, repository, "db")).define_command


@in_soak
async def test_a_cd_image_that_others_use_stays_as_it_is_now(tmp_path, surveys):
    async with site_with(tmp_path, ["db.raw", "tools.iso"]) as (site, repository):
        media = {"/old/tools.iso": SavedDisk((await site.find("tools.iso")).vdi, "tools.iso")}
        await save(site, Archive(LIBVIRT, "db", domain(), cluster=site.cluster, media=media))
        await back_up(site, repository, "night", ["db.raw", "tools.iso"])
        surveys["host1"].vms.append(await sighting(site, "web", OTHER_UUID, "tools.iso"))
        for name in "db.raw", "tools.iso":
            await site.write(name, 0, b"new")
        done = await restore(site.client, repository, "db", overwrite=True)
        assert (done.disks, await site.read("tools.iso", 0, 3)) == (("db.raw",), b"new")
        assert "tools.iso differs" in done.warnings[0]


async def test_a_refused_definition_is_not_called_missing(tmp_path):
    async with site_with(tmp_path, DISKS) as (site, repository):
        await save_domain(site, DISKS, "")
        await site.write(STATE_DISK, 8, b"\0\0\0\2")
        with pytest.raises(UsageError, match=r"may be in .* has format 2"):
            await read_archive(site.client, "db")
        await site.write(STATE_DISK, 8, b"\0\0\0\1")
        await back_up(site, repository, "night", DISKS)
        # A deleted VM of the same name is not taken in its place.
        await save(site, Archive(LIBVIRT, "db", domain(uuid=OTHER_UUID)))
        await site.write(STATE_DISK, 60, b"damage")
        with pytest.raises(ArchiveError, match=r"is damaged.*--snapshot"):
            await read_archive(site.client, "db")
        assert (await read_archive(site.client, "db", "night")).uuid == UUID
        state = await vdis.get(site.client, STATE_DISK)
        await site.client.catalog.vdis.update(state.id, lambda old: replace(old, mode=0o644))
        with pytest.raises(UsageError, match=r"mode 644.*chmod 600"):
            await read_archive(site.client, "db")


@in_soak
async def test_a_half_restored_proxmox_guest_is_not_taken_for_another(tmp_path):
    name = "images/100/vm-100-disk-0.raw"
    async with site_with(tmp_path, ()) as (site, repository), one_node() as new:
        for cluster in (site, new):
            for folder in ("images", "images/100"):
                await cluster.client.catalog.entries.create(folder, 0o755)
        await site.create(name, 4096, 1)
        await save(site, Archive("qemu-server", "100", CONFIG))
        await back_up(site, repository, "monday", [name], vm="100", uuid="")
        await restore(new.client, repository, "100")
        # An interrupted restore lacks the state disk, which comes last.
        await vdis.delete(new.client, state_disks.name_of("100"), keep_s=0, with_snapshots=True)
        await site.write(name, 0, b"2")
        await back_up(site, repository, "tuesday", [name], vm="100", uuid="")
        await restore(new.client, repository, "100", overwrite=True)
        assert await new.read(name, 0, 1) == b"2"

        # A disk that no restore has written may be that of a later guest on an unknown host.
        await vdis.delete(new.client, state_disks.name_of("100"), keep_s=0, with_snapshots=True)
        await new.rename(name, "aside.raw")
        await new.create(name, 4096, 1)
        with pytest.raises(VdiExistsError, match="the VM 100 uses"):
            await restore(new.client, repository, "100", overwrite=True)


@in_soak
async def test_a_vm_whose_only_disk_is_missing_does_not_get_that_of_another(tmp_path, surveys):
    async with linked_clones(tmp_path, surveys) as (site, repository):
        for name in (*DISKS, "web.qcow2"):
            await site.delete(name)

        async def lacking(name, uuid, disk):
            return await sighting(
                site, name, uuid, gap="vda: unreadable", missing=(f"/old/{disk}",)
            )

        own = await lacking("db", UUID, "db.qcow2")
        surveys["host1"].vms = [own, await lacking("web", OTHER_UUID, "db.qcow2")]
        with pytest.raises(VdiExistsError, match=r"VM web uses db\.qcow2, which is missing"):
            await restore(site.client, repository, "db")
        # If the hosts outlive the cluster, one of the VMs on a template must be the first.
        surveys["host1"].vms = [own, await lacking("web", OTHER_UUID, "base.raw")]
        await restore(site.client, repository, "db")


@in_soak
async def test_a_refusal_tells_how_to_get_rid_of_an_undefined_vm(tmp_path, surveys):
    async with linked_clones(tmp_path, surveys) as (site, repository):
        ids = tuple([(await site.find(name)).vdi for name in ("web.qcow2", "base.raw")])
        vm_set = VmSet(ids[:1], "web", OTHER_UUID, "host1", left_out=ids[1:], shared=ids[1:])
        await site.snapshot("web.qcow2", "night", {VM_SET: vm_set.encode()})
        surveys["host1"].vms.clear()
        await site.write("base.raw", 0, b"2")
        with pytest.raises(VdiExistsError, match=r"No host has web defined.*delete web\.qcow2"):
            await restore(site.client, repository, "db", overwrite=True)
        await site.delete("web.qcow2")
        await restore(site.client, repository, "db", overwrite=True)


@in_soak
async def test_a_second_definition_of_another_vm_counts_too(tmp_path, surveys):
    async with linked_clones(tmp_path, surveys) as (site, repository):
        await site.create("web.raw", 4096, 1)
        surveys["host1"].vms = [await sighting(site, "web", OTHER_UUID, "web.raw", last_run=1.0)]
        second = await sighting(site, "web", OTHER_UUID, "web.qcow2", "base.raw")
        surveys["host2"] = Survey([second])
        await site.write("base.raw", 0, b"2")
        with pytest.raises(VdiExistsError, match=r"web \(as defined on host2\) uses base\.raw"):
            await restore(site.client, repository, "db", overwrite=True)


@in_soak
async def test_a_proxmox_guest_gets_no_twin_and_no_disk_of_another(tmp_path, host, surveys):
    name = "images/100/vm-100-disk-0.raw"
    async with site_with(tmp_path, ["other.raw"]) as (site, repository):
        for folder in ("images", "images/100"):
            await site.client.catalog.entries.create(folder, 0o755)
        await site.create(name, 4096, 1)
        vdi, other = (await site.find(name)).vdi, (await site.find("other.raw")).vdi
        await save(site, Archive("qemu-server", "100", CONFIG, disks={name: SavedDisk(vdi, name)}))
        await back_up(site, repository, "night", [name], vm="100", uuid="")

        # Since release 0.6, the guest 200 is known by its VMID, and not by its UUID.
        await site.snapshot("other.raw", "night", {VM_SET: VmSet((other,), "200").encode()})
        guest = Sighting(PROXMOX, "200", is_running=True, guest_uuid=UUID[:-1] + "3")
        guest.add(Device("scsi0", (other,), (other,)))
        surveys["host2"] = Survey([guest])
        with pytest.raises(UsageError, match="200 has the same UUID, and is running on host2"):
            await define(site.client, "100")

        guest.is_running, guest.guest_uuid = False, OTHER_UUID
        guest.add(Device("scsi1", (vdi,), (vdi,)))
        with pytest.raises(VdiExistsError, match=r"VM 200 uses .* the restored 100 would write"):
            await restore(site.client, repository, "100")
