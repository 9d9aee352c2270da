"""Each kind of volume and device in the schemas of Proxmox VE is in the set, a gap, or excluded."""

import subprocess

from harness.prerequisites import needs
from sheepfs.admin.backup.schedules import freezing
from sheepfs.admin.backup.vms import proxmox_config
from sheepfs.admin.hypervisor import proxmox_devices, proxmox_passthrough
from sheepfs.admin.hypervisor.guests import Guest
from sheepfs.admin.hypervisor.image_files import ImageFiles
from unit.sheepfs.admin.backup.schedules.test_vm_discovery import as_disk, overlay
from unit.sheepfs.admin.backup.vms.hosts import put

OURS, GAP, EXCLUDED, EXCLUDED_OURS, NOTHING = "ours", "gap", "excluded", "excluded ours", ""
DISK, LVM = "vdis:101/vm-101-disk-0.raw", "lvm:vm-100-disk-1"
DRIVES = "ide3", "sata5", "scsi30", "virtio15", "efidisk0", "tpmstate0", "unused255", "rootfs"
CASES = {
    **{f"{key}: {DISK},size=1G": OURS for key in DRIVES},
    **{f"{key}: {LVM},size=1G": GAP for key in DRIVES},
    **{f"scsi0: {LVM},backup={no}": EXCLUDED for no in ("0", "off", "No", "FALSE")},
    f"scsi0: {LVM},backup=yes": GAP,
    f"scsi0: backup=0,file={DISK}": EXCLUDED_OURS,
    f"scsi0: size=1G,volume={DISK}": OURS,
    "scsi0: moved:101/vm-101-disk-0.raw": OURS,
    "scsi0: plain:101/vm-101-disk-0.raw": GAP,
    "scsi0: unknown:101/vm-101-disk-0.raw": GAP,
    "scsi0: vdis:100/missing.raw": GAP,
    "scsi0: TOP/mnt/images/101/vm-101-disk-0.raw": OURS,
    "scsi0: /dev/disk/by-id/ata-1,size=1T": GAP,
    "scsi0: lvm:base-9000-disk-0/vm-100-disk-0": GAP,
    "scsi0: size=1G": GAP,
    "ide2: none,media=cdrom": NOTHING,
    "ide2: cdrom,media=cdrom": NOTHING,
    "ide2: local:iso/debian.iso,media=cdrom": EXCLUDED,
    "cdrom: vdis:iso/seed.iso": EXCLUDED_OURS,
    "ide2: lvm:vm-100-cloudinit,media=cdrom": EXCLUDED,
    "cicustom: user=local:snippets/user.yaml": EXCLUDED,
    "hookscript: local:snippets/hook.pl": EXCLUDED,
    "vmstate: lvm:vm-100-state-suspend-2027-01-01": EXCLUDED,
    f"[PENDING]\nscsi1: {LVM}": GAP,
    f"[pve:pending]\nmp0: {DISK},mp=/srv,backup=1": OURS,
    f"scsi0: {DISK}\n[monday]\nscsi0: {DISK}\nusb0: host=1-2": OURS,
    f"[monday]\nscsi1: {LVM}": EXCLUDED,
    "[monday]\nvmstate: vdis:100/vm-100-state-monday.raw": EXCLUDED,
    "[special:fleecing]\nfleecing-images: lvm:vm-100-fleece-0": NOTHING,
    "virtiofs0: share,cache=auto": GAP,
    "hostpci0: 01:00,pcie=1": NOTHING,
    "hostpci0: 0000:01:00.0;0000:02:00.0": GAP,
    "hostpci0: host=03:00.0": GAP,
    "hostpci0: mapping=hba": GAP,
    "usb0: host=0781:5581": GAP,
    "#A licence key.\n#sheepfs-exclude%3A dev1, usb0\nusb0: host=0781:5581": EXCLUDED,
    "#sheepfs-exclude: usb1\nusb0: host=0781:5581\n[monday]\n#sheepfs-exclude: usb0": GAP,
    "usb0: spice": NOTHING,
    "ivshmem: size=32": EXCLUDED,
    "args: -cpu host,kvm=off": NOTHING,
    "args: -object secret,data=hidden -drive file=/srv/a.raw,if=none": GAP,
    f"mp0: {DISK},mp=/srv,backup=1": OURS,
    f"mp0: {LVM},mp=/srv,backup=1": GAP,
    f"mp0: {LVM},mp=/srv": EXCLUDED,
    "mp0: plain:100/subvol-100-disk-0.subvol,mp=/srv,backup=1": GAP,
    "mp0: /tank/media,mp=/srv": GAP,
    "mp0: /tank/media,mp=/srv,backup=0": EXCLUDED,
    "mp0: /dev/sdb1,mp=/srv": GAP,
    "dev0: path=/dev/sdb,mode=0660": GAP,
    "dev0: /dev/dri/renderD128,gid=104": NOTHING,
    "lxc.mount.entry = /tank srv none bind,create=dir 0 0": GAP,
    "lxc.mount.entry: /dev/net/tun dev/net/tun none bind,create=file": NOTHING,
    "lxc.mount.entry: tmpfs tmp tmpfs defaults": NOTHING,
    "lxc.mount.fstab: /etc/100.fstab": GAP,
    "lxc.include: /etc/100.conf": GAP,
    "lxc.cgroup2.devices.allow: b 8:16 rwm": GAP,
    "lxc.cgroup2.devices.allow: c 10:200 rwm": NOTHING,
    f"nvme0: {DISK}": OURS,
    f"pmem0: size=1G,file={LVM}": GAP,
    "pmem0: /dev/dax0.0": GAP,
    f"#scsi0: {LVM}\nnet0: virtio=BC:24:11:00:00:01\nnameserver: fe80::1": NOTHING,
    "serial0: /dev/ttyS0\nrng0: source=/dev/urandom\nboot: order=scsi0;net0": NOTHING,
}


def sighting(host, disks, config):
    put(host.root / "pve/qemu-server/100.conf", config.replace("TOP", str(host.root)).encode())
    storages = (
        f"lvmthin: lvm\n\tvgname pve\nsheepfs: vdis\n\tpath {host.root}/mnt\n"
        f"dir: plain\n\tpath {host.root}/plain\n"
        f"dir: moved\n\tpath {host.root}\n\tcontent-dirs images=mnt/images\n"
    )
    put(host.root / "pve/storage.cfg", storages.encode())
    ((seen, read),) = proxmox_devices.guests(ImageFiles(disks), None)
    read(seen)
    return seen


def in_cluster(host, *names):
    return [as_disk(host.root / "mnt" / name, name) for name in names]


def outcome(device):
    assert device.disks or device.gap.startswith(f"{device.name}: ")
    assert "hidden" not in device.gap
    if device.is_excluded:
        return EXCLUDED_OURS if device.disks else EXCLUDED
    return GAP if device.gap else OURS


def test_no_kind_of_volume_is_missed_in_silence(host, monkeypatch):
    disks = in_cluster(host, "images/101/vm-101-disk-0.raw", "template/iso/seed.iso")
    put(host.root / "plain/images/101/vm-101-disk-0.raw", b"")
    monkeypatch.setattr(proxmox_passthrough, "PCI_DEVICES", host.root / "pci")
    for address, kind in {"01:00.0": b"0x0300", "01:00.1": b"0x0403", "02:00.0": b"0x0108"}.items():
        put(host.root / f"pci/0000:{address}/class", kind)
    found = {line: ", ".join(map(outcome, sighting(host, disks, line).devices)) for line in CASES}
    assert found == CASES


async def test_a_guest_that_proxmox_does_not_freeze_is_exempt(host):
    cases = {
        "agent: 1": False,
        "agent: 1,freeze-fs=0": True,
        "agent: enabled=1,freeze-fs-on-backup=no": True,
        "agent: 1\n[PENDING]\nagent: 1,freeze-fs=0": False,
    }
    for config, is_exempt in cases.items():
        put(host.root / "pve/qemu-server/100.conf", config.encode())
        assert await freezing._is_exempt(Guest("100", socket="100.qga")) == is_exempt


@needs("qemu-img")
def test_a_linked_clone_has_its_whole_chain_and_what_lies_in_its_folder(host):
    names = "100/vm-100-disk-0", "100/snap-a-vm-100-disk-0", "9000/base-9000-disk-0", "100/old"
    disks = in_cluster(host, *(f"images/{name}.qcow2" for name in names))
    top, middle, base, _ = (host.root / "mnt" / disk.name for disk in disks)
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", base, "1M"], check=True)
    overlay(middle, "../9000/base-9000-disk-0.qcow2", "qcow2")
    overlay(top, middle.name, "qcow2")
    seen = sighting(host, disks, f"scsi0: vdis:{names[2]}.qcow2/{names[0]}.qcow2")
    ids = tuple(disk.id for disk in disks)
    devices = [(each.name, each.disks, each.written, each.gap) for each in seen.devices]
    assert devices == [("scsi0", ids[:3], ids[:1], ""), ("", ids[3:], ids[3:], "")]


def test_a_copy_keeps_no_volume_of_the_original():
    config = f"scsi0: vdis:100/vm-100-disk-0.raw\nscsi1: {DISK}\nnvme0: {LVM}\n"
    copied = "images/100/vm-100-disk-0.raw", "images/101/vm-101-disk-0.raw"
    wanted = "scsi0: vdis:200/vm-200-disk-0.raw\nscsi1: vdis:200/vm-200-101-disk-0.raw\n"
    assert proxmox_config.make_copy(config, "200", copied, "100") == (wanted, [f"`nvme0: {LVM}`"])
