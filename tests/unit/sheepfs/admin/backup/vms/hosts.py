"""A host whose libvirt is a fake and whose files are in a directory, and a VM to put on it."""

from pathlib import Path

from sheepfs.admin.backup.schedules import state_disks
from sheepfs.admin.backup.targets import sending
from sheepfs.admin.backup.vms import defining, libvirt_host, libvirt_needs
from sheepfs.admin.hypervisor import vm_archive
from sheepfs.admin.hypervisor.qmp import QemuError
from sheepfs.admin.hypervisor.vm_archive import LIBVIRT, NVRAM, TPM, Archive, SavedDisk
from sheepfs.metadata.vm_sets import VM_SET, VmSet

UUID = "0b5e55ed-0000-4000-8000-000000000001"
OTHER_UUID = "0b5e55ed-0000-4000-8000-000000000002"
STATE = {NVRAM: b"variables", TPM: b"secret"}
CONFIG = """\
#scsi9: a comment
lock: backup
parent: monday
onboot: 1
net0: virtio=BC:24:11:00:00:01,bridge=lo
scsi0: vdis:100/vm-100-disk-0.raw,size=1G
scsi1: local-lvm:vm-100-disk-0,size=1G
ide2: none,media=cdrom
smbios1: uuid=0b5e55ed-0000-4000-8000-000000000003
vmgenid: 0b5e55ed-0000-4000-8000-000000000004

[monday]
snaptime: 1
"""


def disk_xml(path):
    kind = Path(path).suffix[1:]
    return f"<disk type='file'><driver type='{kind}'/><source file='{path}'/></disk>"


def domain(devices="", name="db", uuid=UUID, nvram="", tpm=""):
    return (
        f"<domain><name>{name}</name><uuid>{uuid}</uuid><os><nvram>{nvram}</nvram></os><devices>"
        f"<tpm><backend type='emulator' version='2.0'>{tpm}</backend></tpm>{devices}"
        "</devices></domain>"
    )


class Host:
    """`domains` has the XML of each defined domain, and `running` the UUIDs of those that run."""

    def __init__(self, root, monkeypatch):
        self.root, self.domains, self.running = root, {}, set()
        self.nvram = root / "libvirt/qemu/nvram/db_VARS.fd"
        self.tpm = root / f"libvirt/swtpm/{UUID}/tpm2/tpm2-00.permall"
        for folder in ("libvirt/qemu", "mnt", "pve/nodes/a/qemu-server", "pve/nodes/a/lxc"):
            (root / folder).mkdir(parents=True)
        for kind in vm_archive.PROXMOX_KINDS:
            (root / "pve" / kind).symlink_to(f"nodes/a/{kind}")
        monkeypatch.setattr(vm_archive, "LIBVIRT_STATE", root / "libvirt")
        monkeypatch.setattr(vm_archive, "PROXMOX_CONFIG", root / "pve")
        monkeypatch.setattr(libvirt_host, "run_virsh", self._virsh)
        monkeypatch.setattr(libvirt_needs, "which", str)
        monkeypatch.setattr(defining, "_paths", self._paths)

    def files(self):
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}

    async def _paths(self, disks, _):
        return {source: put(self.root / "mnt" / disk.name, b"") for source, disk in disks.items()}

    async def _virsh(self, uri, *words, given="", **_):
        match words:
            case ("list", "--all", "--uuid"):
                return "\n".join(self.domains)
            case ("list", *_):
                return "\n".join(self.running)
            case ("capabilities",):
                return "<capabilities/>"
            case ("define", _):
                self.domains[vm_archive.parse_domain(given).findtext("uuid")] = given
                return ""
            case (commands,) if commands.endswith("echo"):
                return "".join(self.domains.values())
        raise QemuError("not found")


def put(path, data):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return path


async def save_domain(site, names, devices):
    """Give the domain `db` a state disk, as if the cluster were mounted at /old."""
    disks = {f"/old/{name}": SavedDisk((await site.find(name)).vdi, name) for name in names}
    await save(site, Archive(LIBVIRT, "db", domain(devices), STATE, disks, site.cluster))


async def save(site, archive):
    await state_disks.prepare_folder(site.client)
    await state_disks.write(site.client, archive.uuid or archive.name, archive.encode(), 1)


async def back_up(site, repository, tag, names, lost=(), vm="db", uuid=UUID, left_out=(), **facts):
    """Snapshot a set, and back up all of its members but `lost`."""
    names = [*names, state_disks.name_of(uuid or vm)]
    ids = tuple([(await site.find(name)).vdi for name in names])
    vm_set = VmSet(ids, vm, uuid, "host1", ids[-1], left_out, **facts)
    for name in names:
        await site.snapshot(name, tag, {VM_SET: vm_set.encode()})
        if name not in lost:
            await sending.run(site.client, repository, (await site.find(name, tag)).snapshot)
