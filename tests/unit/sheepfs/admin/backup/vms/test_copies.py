"""A copy shares no file with its original that either could write. qemu-img judges the chains."""

import json
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.prerequisites import needs
from sheepfs.admin.backup.vms import libvirt_needs
from sheepfs.admin.backup.vms.copies import Copy
from sheepfs.admin.hypervisor.vm_archive import LIBVIRT, Archive, SavedDisk, parse_domain
from sheepfs.core.errors import UsageError
from unit.sheepfs.admin.backup.vms.hosts import CONFIG, disk_xml, domain


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def create(*lines):
    for line in lines:
        subprocess.run(["qemu-img", "create", "-q", "-f", *line.split(), "1M"], check=True)


def saved(names):
    return {f"/old/{name}": SavedDisk(1, name) for name in names}


async def copy_of(archive, names, new="new"):
    """Make the files of a copy, and return its plan."""

    async def read(point, length):
        return Path(point.name).read_bytes()[:length]

    copy = Copy(archive.name, new, [SimpleNamespace(name=n, disk="") for n in names], archive)
    for name, head in (await copy.headers(read)).items():
        (old,) = (old for old in names if copy.names[old] == name)
        Path(name).write_bytes(head + Path(old).read_bytes()[len(head) :])
    return copy


def with_base(path, base):
    below = f"<backingStore><source file='{base}'/></backingStore>" if base else "<backingStore/>"
    return disk_xml(path).replace("</disk>", f"{below}</disk>")


@needs("qemu-img")
async def test_a_copy_gets_the_backing_file_that_the_original_reads():
    create("qcow2 -u -b /old/a.raw -F raw top.qcow2")
    names = "top.qcow2", "a.raw", "b.raw"
    for disk, base in (
        (disk_xml("/old/top.qcow2"), "new-a.raw"),
        (with_base("/old/top.qcow2", "/old/b.raw"), "new-b.raw"),
        (with_base("/old/top.qcow2", ""), None),
    ):
        copy = await copy_of(Archive(LIBVIRT, "db", domain(disk), disks=saved(names)), names)
        info = subprocess.check_output(["qemu-img", "info", "--output=json", "new-top.qcow2"])
        assert json.loads(info).get("backing-filename") == base
        archive, _ = copy.archive("", dict.fromkeys(copy.names.values(), 2))
        assert "/old" not in archive.definition


@needs("qemu-img")
async def test_a_copy_is_refused_if_a_name_cannot_be_changed():
    create(
        "vmdk -o subformat=monolithicFlat a.vmdk",
        "vmdk b.vmdk",
        "vmdk -b b.vmdk -F vmdk c.vmdk",
        "qcow2 -b a.vmdk -F vmdk d.qcow2",
        "qcow2 -o data_file=e.raw e.qcow2",
    )
    names = [path.name for path in Path().iterdir()]
    firmware = domain().replace("<os>", "<os><loader type='pflash'>/old/code</loader>")
    for xml, why in (
        (domain(disk_xml("/old/c.vmdk")), "c.vmdk is an overlay"),
        (domain(disk_xml("/old/d.qcow2")), "a.vmdk keeps its data"),
        (domain(disk_xml("/old/e.qcow2")), "e.qcow2 keeps its data"),
        (domain(with_base("/old/d.qcow2", "/old/gone")), "/old/gone, which this backup lacks"),
        (firmware, "writes to the firmware"),
    ):
        with pytest.raises(UsageError, match=why):
            await copy_of(Archive(LIBVIRT, "db", xml, disks=saved(names)), names)


async def test_a_copy_shares_only_cd_images_and_templates():
    devices = "<disk device='cdrom'><source file='/old/db.iso'/></disk><unknown>/old/x</unknown>"
    devices += "<pstore><path>/old/x</path></pstore>"
    boot = "<os><loader type='pflash'>/old/db.fd</loader><varstore path='/old/x'/>"
    xml = domain(devices, nvram="<source dev='/old/x'/>").replace("<os>", boot)
    old = Archive(LIBVIRT, "db", xml, disks=saved(["db.fd"]), media=saved(["db.iso"]))
    copy = await copy_of(old, ["db.fd", "db.iso"])
    assert copy.names == {"db.fd": "new.fd", "db.iso": "db.iso"}
    archive, left_out = copy.archive("", {"new.fd": 2, "db.iso": 1})
    assert (archive.definition.count("/old/"), archive.media, len(left_out)) == (1, old.media, 3)

    names = "images/100/vm-100-disk-0.raw", "images/9/base-9-disk-0.raw", "template/iso/a.iso"
    copy = await copy_of(Archive("qemu-server", "100", CONFIG), names, "200")
    assert [*copy.names.values()] == ["images/200/vm-200-disk-0.raw", *names[1:]]


def test_a_host_with_other_firmware_is_not_told_to_install_it(tmp_path, monkeypatch):
    monkeypatch.setattr(libvirt_needs, "_FIRMWARE_LISTS", ())
    needy = parse_domain(domain().replace("<os>", f"<os><loader>{tmp_path}/OVMF_CODE.fd</loader>"))
    assert "install the package ovmf" in next(libvirt_needs.missing_on_host(needy, needy))
    (tmp_path / "OVMF_CODE_4M.fd").touch()
    problem = next(libvirt_needs.missing_on_host(needy, needy))
    assert ("install" in problem, "OVMF_CODE_4M.fd" in problem) == (False, True)
