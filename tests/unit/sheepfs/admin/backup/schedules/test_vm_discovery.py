"""Which disks make a VM and a set: from made-up answers of hosts, and from virsh's test driver."""

import subprocess
import threading

import pytest

from harness.prerequisites import needs
from sheepfs.admin.backup.schedules import grouping, taking
from sheepfs.admin.backup.schedules.discovery import Finder, Found
from sheepfs.admin.backup.schedules.records import ScheduleRecord
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.hypervisor import local_vms, vm_archive
from sheepfs.admin.hypervisor.guests import Hypervisor
from sheepfs.admin.hypervisor.local_vms import DOMAIN, PROXMOX, Sighting, Survey
from sheepfs.admin.hypervisor.sightings import Device
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.vm_sets import VmSet


def disk(vdi, name="", host=""):
    return VdiInfo.of(name or f"d{vdi}", VdiRecord(vdi, 1, 1, 1, 1, 1), host and f"{host}:1:/mnt")


def domain(uuid, *written, **more):
    return Sighting(DOMAIN, "db", uuid, written=list(written), **more)


def find(disks, *former, **hosts):
    last = {vdi: each for each in former for vdi in each.disks}
    surveys = {host: Survey(vms) for host, vms in hosts.items()}
    return Found(list(Finder(disks, {}, surveys, last).vms.values()), last)


def shown(found):
    return sorted((vm.host, sorted(each.id for each in vm.disks)) for vm in found.vms)


FREE = [disk(1), disk(2), disk(3)]


@pytest.mark.parametrize("sign", [{"is_running": True}, {"last_run": 5.0}])
def test_a_domain_on_two_hosts_is_that_of_the_host_where_it_ran_last(sign):
    former = VmSet((1,), "db", "u", "a")
    found = find(FREE, former, a=[domain("u", 1)], b=[domain("u", 1, 2, **sign)])
    assert shown(found) == [("b", [1, 2])]


@pytest.mark.parametrize(
    "hosts", [{}, {"b": [domain("u", 1)]}, {"a": [domain("u", error="not mounted")]}]
)
def test_a_domain_keeps_its_disks_and_its_state_while_its_host_cannot_tell_them(hosts):
    found = find(FREE, VmSet((1, 2), "db", "u", "a"), **hosts)
    assert (shown(found), found.vms[0].local_id) == ([("a", [1, 2])], "")
    assert found.vms[0].unsaved


def test_a_detached_disk_leaves_its_vm():
    assert shown(find(FREE, VmSet((1, 2), "db", "u", "a"), a=[domain("u", 1)])) == [("a", [1])]


def test_the_old_disks_of_a_domain_that_has_left_the_cluster_are_not_its_backup():
    assert not find(FREE, VmSet((1, 2), "db", "u", "a"), a=[domain("u", outside=["vda"])]).vms


def test_a_disk_moves_from_a_removed_domain_to_a_proxmox_guest():
    guest = Sighting(PROXMOX, "100", written=[1])
    found = find([disk(1, "images/100/a.raw")], VmSet((1,), "db", "u", "gone"), a=[guest])
    assert [vm.name for vm in found.vms] == ["100"]


@pytest.mark.parametrize("holder", ["", "a"])
def test_a_domain_that_vanished_is_a_fault_only_while_its_disks_are_used(holder):
    states, last = {".vms/u.raw": disk(9)}, {1: VmSet((1, 9), "db", "u", "a", 9)}
    vm = Finder([disk(1, host=holder)], states, {"a": Survey()}, last).vms["u"]
    assert (vm.state.id, bool(vm.unsaved)) == (9, bool(holder))


def test_a_shared_disk_is_in_each_set_that_is_taken_with_it():
    found = find(FREE, a=[domain("u", 1, 3), domain("v", 2, read=[3])])
    (family,) = grouping.related(grouping.plan(FREE, found, {}))
    planned = grouping.sets_of(family)
    together, alone = (taking.sets_to_record(planned, ids) for ids in ({1, 2, 3}, {2}))
    assert [together[vdi].disks for vdi in (1, 2, 3)] == [(1, 3), (2, 3), (3,)]
    assert together[1].id == together[2].id == together[3].id != alone[2].id
    assert (together[3].vm, together[3].run) == ("", alone[2].run)
    assert together[1].backup_id != together[2].backup_id
    assert (alone[2].disks, alone[2].left_out) == ((2,), (3,))


def test_a_clone_whose_overlay_is_outside_the_cluster_has_a_set_with_that_gap():
    clone = domain("v")
    clone.add(Device("vda", (3,), gap="vda is outside"))
    groups = grouping.plan(FREE, find(FREE, a=[domain("u", 1, read=[3]), clone]), {})
    assert [g.vm_set.gaps for g in groups if g.vm_set.uuid == "v"] == [("vda is outside",)]


def test_a_vmid_in_two_storages_is_one_guest_unless_two_hosts_have_it():
    def pair(*hosts):
        return [disk(n, f"s{n}/images/100/a.raw", host) for n, host in enumerate(hosts, 1)]

    assert shown(find(pair("a", ""))) == [("a", [1, 2])]
    assert shown(find(pair("a", "b"), VmSet((1, 2), "100"))) == [("a", [1, 2])]  # It migrates.
    hosts = {host: [Sighting(PROXMOX, "100", written=[n])] for n, host in enumerate("ab", 1)}
    two = find(pair("", ""), **hosts)
    former = [group.vm_set for group in grouping.plan(pair("", ""), two, {})]
    for found in (two, find(pair("a", "b")), find(pair("", ""), *former)):
        assert shown(found) == [("a", [1]), ("b", [2])]
        assert [vm.key for vm in found.vms] == [each.uuid for each in former]


def test_scratch_files_are_no_disks_of_a_guest():
    names = "vm-1-disk-0.raw", "vm-1-fleece-0.raw", "vm-1-import-0.vmdk", "vm-1-state-a.raw"
    disks = [disk(n, f"fast/images/1/{name}") for n, name in enumerate(names, 1)]
    assert shown(find(disks)) == [("", [1])]


@pytest.mark.parametrize(("other", "sets"), [("d[12]", ((1, 2), (3,))), ("d[23]", ((1,), (2, 3)))])
def test_a_set_lists_the_disks_of_a_schedule_that_covers_more_of_the_vm(other, sets):
    found = find(FREE, a=[domain("u", 1, 2, 3)])
    (group,) = grouping.plan(FREE[:1], found, {}, [ScheduleRecord(other)])
    assert (group.vm_set.disks, group.vm_set.left_out) == sets


@pytest.mark.parametrize("users", [{}, {1: "a"}])
def test_the_disks_of_an_unknown_vm_stay_together_when_it_stops(users):
    groups = grouping.plan(FREE, find(FREE, VmSet((1, 2))), users)
    assert [group.vm_set.disks for group in groups] == [(1, 2), (3,)]


def as_disk(path, name=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return disk(path.stat().st_ino, name or path.name)


def overlay(path, backing, kind):
    line = ["qemu-img", "create", "-q", "-f", "qcow2", "-u", "-b", backing, "-F", kind, path, "1M"]
    subprocess.run(line, check=True)


@needs("virsh")
@needs("qemu-img")
async def test_a_stopped_domain_has_its_backing_files_and_its_cd(tmp_path):
    overlay(tmp_path / "top", "middle", "qcow2")
    overlay(tmp_path / "middle", "base", "raw")
    overlay(tmp_path / "base", "iso", "raw")  # A raw disk may hold anything.
    disks = [as_disk(tmp_path / name) for name in ("top", "middle", "base", "iso")]
    (tmp_path / "node.xml").write_text(f"""<node>
        <domain type='test' xmlns:test='http://libvirt.org/schemas/domain/test/1.0'>
        <name>db</name><uuid>{"1" * 32}</uuid><memory>1024</memory><os><type>hvm</type></os>
        <test:runstate>5</test:runstate><devices><graphics type='vnc' passwd='secret'/>
        <disk type='volume'><driver type='qcow2'/><source pool='p' volume='top'/>
            <target dev='vda'/></disk>
        <disk type='block'><source dev='/dev/other'/><target dev='vdb'/></disk>
        <disk device='cdrom'><source file='{tmp_path}/iso'/><target dev='hdc'/></disk>
        </devices></domain>
        <pool type='dir'><name>p</name><target><path>{tmp_path}</path></target></pool></node>""")
    found = await local_vms.survey(Hypervisor(f"test://{tmp_path}/node.xml"), disks)
    (vm,), ids = found.vms, [each.id for each in disks]
    assert (vm.written, vm.read, vm.outside) == (ids[:1], ids[1:], ["vdb"])
    assert not vm.is_running
    archive = vm_archive.Archive.decode(found.packers[vm.uuid]("cluster"))
    assert archive.disks["p/top"] == (ids[0], "top")
    assert "secret" in archive.definition


@pytest.fixture
def proxmox(tmp_path, monkeypatch):
    """Return the disks of guest 100 in a storage of this host, and in another cluster's."""
    monkeypatch.setattr(vm_archive, "PROXMOX_CONFIG", tmp_path / "pve")
    as_disk(tmp_path / "pve/lxc/100.conf")
    (tmp_path / "pve/storage.cfg").write_text(f"sheepfs: a\n\tpath {tmp_path}/a\n")
    return [as_disk(tmp_path / name, name) for name in ("a/images/100/x", "b/images/100/x")]


async def test_a_proxmox_guest_has_the_disks_in_its_own_storages(proxmox):
    found = await local_vms.survey(Hypervisor(), proxmox)
    assert [(vm.name, vm.written, vm.error) for vm in found.vms] == [("100", [proxmox[0].id], "")]


async def test_files_that_hang_are_given_up(proxmox, monkeypatch):
    may_end = threading.Event()
    monkeypatch.setattr(local_vms, "ALL_FILES_S", 0.01)
    monkeypatch.setattr(local_vms.ImageFiles, "disk_at", lambda *_: may_end.wait())
    found = await local_vms.survey(Hypervisor(), proxmox)
    may_end.set()
    assert [vm.error for vm in found.vms] == ["its files do not answer"]
