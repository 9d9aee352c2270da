"""A guest of Proxmox VE keeps one key for life, and its successor gets another."""

from api.test_vm_discovery import disk

from sheepfs.api.hypervisor.sightings import PROXMOX, Device, Sighting, Survey
from sheepfs.api.schedules.discovery import Finder
from sheepfs.api.schedules.proxmox_keys import History, SavedGuest
from sheepfs.metadata.vm_sets import VmSet
from vms.hosts import UUID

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
