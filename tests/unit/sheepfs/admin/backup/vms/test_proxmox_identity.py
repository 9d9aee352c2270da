"""A guest of Proxmox VE keeps one key for life, and its successor gets another."""

import pytest

from e2e.soak import in_soak
from fakes.one_node import one_node
from sheepfs.admin.backup.schedules import discovery, running, state_disks
from sheepfs.admin.backup.schedules.discovery import Finder
from sheepfs.admin.backup.schedules.proxmox_keys import History, SavedGuest
from sheepfs.admin.backup.targets.retention import Keep
from sheepfs.admin.backup.vms import saved
from sheepfs.admin.backup.vms.defining import define
from sheepfs.admin.backup.vms.restoring import restore
from sheepfs.admin.disks import vdis
from sheepfs.admin.hypervisor.image_files import ImageFiles
from sheepfs.admin.hypervisor.sightings import PROXMOX, Device, Sighting, Survey
from sheepfs.admin.hypervisor.vm_archive import Archive
from sheepfs.metadata.vm_sets import VmSet
from unit.sheepfs.admin.backup.schedules.scheduling import add
from unit.sheepfs.admin.backup.schedules.test_vm_discovery import disk
from unit.sheepfs.admin.backup.targets.two_sites import target_in_memory
from unit.sheepfs.admin.backup.vms.hosts import OTHER_UUID, UUID, back_up, put, save

NEW = "made up"


def guest(vmid, uuid, *named, left=()):
    seen = Sighting(PROXMOX, vmid, guest_uuid=uuid)
    for name, ids in ("scsi0", named), ("", left):
        for vdi in ids:
            seen.add(Device(name, (vdi,), (vdi,)))
    return seen


def found(guests, *former, **history):
    """Disks 1 and 2 lie in the folder of VMID 100, and 3 in that of 101. Disk 9 is deleted."""
    disks = [disk(n, f"images/{vmid}/{n}.raw") for n, vmid in ((1, 100), (2, 100), (3, 101))]
    last = {vdi: each for each in former for vdi in each.disks}
    surveys = {"a": Survey(guests)} if guests else {}
    return Finder(disks, {}, surveys, last, History(**history)).vms


def test_which_key_a_guest_gets():
    def key(*arguments, vmid="100", **history):
        (key,) = (key for key, vm in found(*arguments, **history).items() if vm.name == vmid)
        return NEW if len(key) == len(UUID) else key

    vm, container = [guest("100", "u", 1, 2)], [guest("100", "", 1, 2)]
    old, destroyed = VmSet((1, 9), "100", host="a"), VmSet((9,), "100", host="a")
    same, other = ({"100": SavedGuest("100", uuid, frozenset(), True)} for uuid in "uv")
    assert (key(vm), key(container), key([])) == ("u", NEW, NEW)
    for guests in vm, container, []:
        assert key(guests, old, saved=same) == "100"
        assert key(guests, before_sets={1}) == "100"
        assert key(guests, saved=same, restored={1}) == "100"
        assert key(guests, destroyed, saved=other) in ("u", NEW)
    assert key(vm, destroyed, saved=same) == "100"  # Its disks were moved.
    assert key(vm, old, saved=other) == key(vm, saved=other, restored={1}) == "u"
    assert key([guest("100", "", 2, left=[1])], old) == NEW

    twins = [guest("100", "u", 1, 2), guest("101", "u", 3)]
    assert (key(twins), key(twins, vmid="101")) == ("u", NEW)
    for guests in twins, twins[:1]:
        first = VmSet((3,), "101", "u", "b")
        assert (key(guests, first), key(guests, first, vmid="101")) == (NEW, "u")


def test_a_volume_belongs_to_the_guest_that_names_it_also_while_its_host_is_silent():
    def disks(*arguments):
        vms = found(*arguments).values()
        return {vm.name: ([each.id for each in vm.disks], set(vm.shared)) for vm in vms}

    wanted = {"100": ([1], set()), "101": ([2, 3], set())}
    assert disks([guest("100", "u", 1, left=[2]), guest("101", "v", 2, 3)]) == wanted
    assert disks([], VmSet((2, 3), "101", "v", "a", names=((2, "images/100/2.raw"),))) == wanted


@in_soak
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("kind", ["qemu-server", "lxc"])
async def test_a_guest_outlives_its_successor_and_keeps_its_key(host, monkeypatch, kind, is_old):
    name, conf = "images/100/vm-100-disk-0.raw", host.root / f"pve/{kind}/100.conf"

    def disk_at(files, path):
        return next((d for d in files.disks.values() if path == f"{host.root}/mnt/{d.name}"), None)

    async def create(uuid):
        await site.create(name, 4096, 1)
        await site.write(name, 0, uuid.encode())
        lines = f"scsi0: v:100/vm-100-disk-0.raw\nsmbios1: uuid={uuid}\n"
        conf.write_text(lines if kind == "qemu-server" else "rootfs: v:100/vm-100-disk-0.raw\n")

    async def destroy():
        await vdis.delete(site.client, name, keep_s=0, with_snapshots=True)
        conf.unlink()

    async def keys():
        return {vm.name: vm.key for vm in await discovery.find_vms(site.client)}

    async def run():
        assert not (await running.run_now(site.client, "s")).errors
        return await keys()

    monkeypatch.setattr(ImageFiles, "disk_at", disk_at)
    put(host.root / "pve/storage.cfg", f"sheepfs: v\n\tpath {host.root}/mnt\n".encode())
    for each in name, name.replace("100", "200"):
        put(host.root / "mnt" / each, b"")
    with target_in_memory() as target:
        async with one_node() as site:
            client, repository = site.client, target.open()
            await add(client, patterns=["*"], backup="t", keep=Keep(last=1), verify_every_s=0)
            await create(UUID)
            if is_old:
                await save(site, Archive(kind, "100", conf.read_text()))
                await back_up(site, repository, "old", [name], vm="100", uuid="")
            first = (await run())["100"]
            assert (first == "100") == is_old
            (vm,) = await saved.list_all(repository)

            await destroy()
            await create(OTHER_UUID)
            assert (await run())["100"] == (second := (await run())["100"]) != first
            states = [each.name for each in await vdis.list_all(client, ".vms")]
            assert states == [state_disks.name_of(second)]

            await destroy()
            await restore(client, repository, vm.backups[-1].id)
            await restore(client, repository, vm.backups[-1].id, name="200")
            restored = await keys()
            assert restored["100"] == first
            for vmid in restored:
                await define(client, vmid)
            assert await keys() == await run() == await run() == restored
            assert len(await saved.list_all(repository)) == 3
