"""What administrators do to their VMs between backups.

Each step takes the site and a VM. It returns False, having done nothing, if it does not suit that
VM. No step makes a mistake of its own, such as writing to an image that another VM is based on.
"""

from __future__ import annotations

import time
import uuid
from xml.etree import ElementTree

from e2e.libvirt.hypervisor import COMMAND_S, DISKS
from e2e.libvirt.walk.domains import DISK_BYTES, Vm, disk_xml, hand_over, is_in_cluster
from e2e.libvirt.walk.hosts import VirshError

MAX_VMS = 4
TARGETS = ("sda", "sdb", "sdc")
_POLL_S = 0.01


def create(site, host, name=None):
    """Define and start a VM with one disk."""
    name = name or site.new_name("vm")
    path = DISKS / f"{name}.raw"
    try:
        host.reach(path).touch(exist_ok=False)
    except FileExistsError:  # A former VM of this name has left its disk, or snapshots of it.
        path = site.new_path(name, ".raw")
    site.tell(f"create {name} on {host.name} with {path}")
    _create_image(host, path, "raw")
    _add_vm(site, host, name, path, "raw")


def _add_vm(site, host, name, path, image_format):
    identity = uuid.UUID(int=site.random.getrandbits(128), version=4)
    vm = Vm.define(host, name, identity, [disk_xml("sda", path, image_format)])
    site.vms.append(vm)
    vm.start()
    site.write(vm, vm.devices)
    return vm


def _create_image(host, path, image_format, *options):
    host.run("qemu-img", "create", "-f", image_format, *options, path, DISK_BYTES)


def _own_device(site, vm, suits=lambda device: True):
    """Choose a device that no other VM writes."""
    devices = [each for each in vm.devices.values() if not each.is_shareable and suits(each)]
    return site.random.choice(devices) if devices else None


def _ensure_running(site, vm):
    if not vm.is_running:
        site.tell(f"start {vm}")
        vm.start()


def _scope(vm):
    return ("--config", "--live") if vm.is_running else ("--config",)


def stop_or_start(site, vm):
    if vm.is_running:
        site.tell(f"stop {vm}")
        vm.stop()
    else:
        _ensure_running(site, vm)
    return True


def snapshot(site, vm):
    """Take an external snapshot of a device."""
    if device := _own_device(site, vm):
        _snapshot(site, vm, device)
    return bool(device)


def _snapshot(site, vm, device):
    suffix = site.random.choice([".qcow2", ".before-update"])
    overlay = site.new_path(vm.name, suffix, is_outside=site.random.random() < 0.15)
    site.tell(f"snapshot {vm} {device.target} into {overlay}")
    options = ["--disk-only", "--no-metadata", "--diskspec", f"{device.target},file={overlay}"]
    for target in sorted(vm.devices.keys() - {device.target}):
        options += ["--diskspec", f"{target},snapshot=no"]
    vm.virsh("snapshot-create-as", *options)
    vm.inspect()


def commit(site, vm):
    """Merge a device's top image into the one below it."""
    taken = site.files_of_others(vm)
    device = _own_device(site, vm, lambda each: each.layers[1:] and each.layers[1][0] not in taken)
    if not device:
        return False
    _ensure_running(site, vm)
    site.tell(f"blockcommit {vm} {device.target} into {device.layers[1][0]}")
    vm.virsh("blockcommit", device.target, "--active", "--shallow")
    _pivot(site, vm, device)
    return True


def copy_storage(site, vm):
    """Move a device into a new file, inside or outside the cluster."""
    if not (device := _own_device(site, vm)):
        return False
    _ensure_running(site, vm)
    image_format = site.random.choice(["raw", "qcow2"])
    path = site.new_path(vm.name, f".{image_format}", is_outside=site.random.random() < 0.35)
    site.tell(f"blockcopy {vm} {device.target} to {path}")
    options = "--dest", path, "--format", image_format, "--transient-job"
    vm.virsh("blockcopy", device.target, *options)
    _pivot(site, vm, device)
    return True


def _pivot(site, vm, device):
    """End a block job as soon as it is ready. With `--wait`, virsh would look twice a second."""
    deadline = time.monotonic() + COMMAND_S
    while True:
        try:
            vm.virsh("blockjob", device.target, "--pivot")
            break
        except VirshError as error:
            if "not ready" not in str(error) or time.monotonic() > deadline:
                raise
            time.sleep(_POLL_S)
    vm.inspect()
    if site.random.random() < 0.5:
        site.delete_unused(vm.host, device.files)


def linked_clone(site, vm):
    """Make a VM that is an overlay on a frozen image of another."""
    device = _own_device(site, vm, lambda each: all(map(is_in_cluster, each.files)))
    if not device or len(site.vms) >= MAX_VMS:
        return False
    if not device.layers[1:]:
        _snapshot(site, vm, device)
    base = vm.devices[device.target].layers[1][0]
    base_format = {".raw": "raw", ".vmdk": "vmdk"}.get(base.suffix, "qcow2")
    host, name = site.random.choice(site.hosts), site.new_name("linked")
    path = site.new_path(name, ".qcow2", is_outside=site.random.random() < 0.15)
    site.tell(f"create {name} on {host.name} with {path}, an overlay on {base}")
    is_relative = is_in_cluster(path) and site.random.random() < 0.5
    _create_image(host, path, "qcow2", "-F", base_format, "-b", base.name if is_relative else base)
    clone = _add_vm(site, host, name, path, "qcow2")
    if site.random.random() < 0.5:
        stop_or_start(site, clone)
    return True


def virt_clone(site, vm):
    """Clone a VM with virt-clone, which copies only top images, and so shares backing files."""
    # Of a data file or an extent, it would make a second writer.
    if len(site.vms) >= MAX_VMS or any(each.layers[0][1:] for each in vm.devices.values()):
        return False
    if any(each.is_shareable or not is_in_cluster(each.top) for each in vm.devices.values()):
        return False
    name = site.new_name("clone")
    paths = [site.new_path(name, each.top.suffix) for each in vm.devices.values()]
    site.tell(f"stop {vm}, and virt-clone it as {name} with {' '.join(map(str, paths))}")
    vm.stop()
    options = "--connect=qemu:///system", f"--original={vm}", f"--name={name}"
    cache = f"XDG_CACHE_HOME={vm.host.files}"
    vm.host.run("env", cache, "virt-clone", *options, *(f"--file={path}" for path in paths))
    # It has made the mount a storage pool, which the next walk must not find.
    for pool in vm.host.virsh("pool-list", "--name").split():
        vm.host.virsh("pool-destroy", pool)
        vm.host.virsh("pool-undefine", pool)
    site.vms.append(Vm(vm.host, name))
    _ensure_running(site, site.vms[-1])
    return True


def _free_target(vm):
    return next((target for target in TARGETS if target not in vm.devices), None)


def _attach(site, vm, path, image_format, is_shareable=False):
    target = _free_target(vm)
    xml = disk_xml(target, path, image_format, is_shareable)
    vm.virsh("attach-device", hand_over(vm.host, xml), *_scope(vm))
    vm.inspect()
    files = " + ".join(map(str, vm.devices[target].files))
    site.tell(f"attach {files} to {vm} as {target}{', shareable' if is_shareable else ''}")


def attach(site, vm):
    """Attach a new raw or qcow2 disk, inside or outside the cluster."""
    if not _free_target(vm):
        return False
    image_format = site.random.choice(["raw", "qcow2"])
    path = site.new_path(vm.name, f".{image_format}", is_outside=site.random.random() < 0.4)
    _create_image(vm.host, path, image_format)
    _attach(site, vm, path, image_format)
    return True


def attach_with_data_file(site, vm):
    """Attach a qcow2 image whose data is in another file."""
    if not _free_target(vm):
        return False
    path = site.new_path(vm.name, ".qcow2")
    suffix = site.random.choice([".raw", ".data"])
    data = site.new_path(vm.name, suffix, is_outside=site.random.random() < 0.3)
    _create_image(vm.host, path, "qcow2", "-o", f"data_file={data}")
    vm.host.reach(data).chmod(0o666)  # libvirt hands only the files that it knows to QEMU's user.
    _attach(site, vm, path, "qcow2")
    return True


def attach_flat_vmdk(site, vm):
    """Attach a VMDK descriptor, whose data is in an extent."""
    if not _free_target(vm):
        return False
    path = site.new_path(vm.name, ".vmdk")
    _create_image(vm.host, path, "vmdk", "-o", "subformat=monolithicFlat")
    vm.host.reach(path.with_stem(f"{path.stem}-flat")).chmod(0o666)
    _attach(site, vm, path, "vmdk")
    return True


def share_disk(site, vm):
    """Attach a new disk to two VMs. They are on one host, because only one host can write it."""
    partners = [each for each in site.vms if each is not vm and each.host is vm.host]
    partners = [each for each in partners if _free_target(each)]
    if not partners or not _free_target(vm):
        return False
    path = site.new_path("both", ".raw")
    _create_image(vm.host, path, "raw")
    for each in (vm, site.random.choice(partners)):
        _attach(site, each, path, "raw", is_shareable=True)
    return True


def detach(site, vm):
    if len(vm.devices) < 2:
        return False
    device = site.random.choice([*vm.devices.values()])
    site.tell(f"detach {device.target} from {vm}")
    vm.virsh("detach-disk", device.target, *_scope(vm))
    vm.inspect()
    if site.random.random() < 0.5:
        site.delete_unused(vm.host, device.files)
    return True


def rename(site, vm):
    was_running, name = vm.is_running, site.new_name("vm")
    site.tell(f"rename {vm} to {name}")
    vm.stop()
    vm.virsh("domrename", name)
    vm.name = name
    if was_running:
        vm.start()
    return True


def rename_disk(site, vm):
    """Rename a device's top image, and start the VM with the new name."""
    if not (device := _own_device(site, vm, lambda each: is_in_cluster(each.top))):
        return False
    path = site.new_path(vm.name, device.top.suffix)
    site.tell(f"stop {vm}, rename {device.top} to {path}, and start it")
    vm.stop()
    vm.host.reach(device.top).rename(vm.host.reach(path))
    domain = ElementTree.fromstring(vm.virsh("dumpxml"))
    domain.find(f"devices/disk/source[@file='{device.top}']").set("file", str(path))
    vm.host.virsh("define", hand_over(vm.host, ElementTree.tostring(domain, encoding="unicode")))
    vm.inspect()
    vm.start()
    return True


def migrate(site, vm):
    """Move a running VM to the other host. QEMU cannot do that with a VMDK."""
    if any(each.is_shareable for each in vm.devices.values()):
        return False
    if any(not is_in_cluster(path) or path.suffix == ".vmdk" for path in vm.files):
        return False
    _ensure_running(site, vm)
    there = site.other_host(vm.host)
    site.tell(f"migrate {vm} to {there.name}")
    # Unsafe only in libvirt's eyes, if a disk that came from outside has kept its cache mode.
    options = "--live", "--persistent", "--undefinesource", "--unsafe"
    addresses = f"qemu+tcp://{there.address}/system", "--migrateuri", f"tcp://{there.address}"
    vm.virsh("migrate", *options, *addresses)
    vm.host = there
    # QEMU takes over the images only when the VM first runs.
    vm.virsh("resume")
    vm.virsh("suspend")
    return True


def undefine(site, vm):
    """Remove a VM, with or without its disks. A new VM may take its name."""
    if len(site.vms) < 2:
        return False
    remove(site, vm, keeps_disks=site.random.random() < 0.4)
    if site.random.random() < 0.3:
        create(site, site.random.choice(site.hosts), vm.name)
    return True


def remove(site, vm, keeps_disks):
    """Stop and undefine a VM."""
    site.tell(f"undefine {vm} on {vm.host.name}")
    vm.stop()
    vm.virsh("undefine")
    site.vms.remove(vm)
    if keeps_disks:
        site.abandoned.append(vm)
    else:
        site.delete_unused(vm.host, vm.files)


WEIGHTS = {
    snapshot: 4,
    commit: 4,
    copy_storage: 2,
    linked_clone: 4,
    virt_clone: 1,
    attach: 2,
    attach_with_data_file: 1,
    attach_flat_vmdk: 1,
    share_disk: 2,
    detach: 2,
    rename: 1,
    rename_disk: 2,
    migrate: 2,
    undefine: 2,
    stop_or_start: 1,
}


def change_something(site):
    """Take one step that suits some VM."""
    while True:
        (step,) = site.random.choices([*WEIGHTS], [*WEIGHTS.values()])
        if step(site, site.random.choice(site.vms)):
            return
