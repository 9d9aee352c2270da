"""What a domain has: qemu-img judges the images' headers, and libvirt's files give the domains."""

import json
import os
import subprocess
from contextlib import suppress
from dataclasses import asdict
from functools import partial

import pytest

from harness.prerequisites import needs
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.hypervisor import image_links, libvirt_devices, libvirt_files, local_vms
from sheepfs.admin.hypervisor.guest_agent import GuestAgentError
from sheepfs.admin.hypervisor.guests import Domain, Hypervisor
from sheepfs.admin.hypervisor.image_files import ImageFiles
from sheepfs.admin.hypervisor.sightings import DOMAIN, Device, Sighting
from sheepfs.admin.hypervisor.vm_archive import NVRAM, Archive, parse_domain
from sheepfs.core.records import VdiRecord

UUID = "0b5e55ed-0000-4000-8000-000000000001"


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def create(line):
    subprocess.run(["qemu-img", "create", "-q", "-f", *line.split(), "1M"], check=True)


def cluster():
    """Take each file for a disk of the cluster, unless its name says otherwise."""
    files = (each for each in os.scandir() if "@" not in each.name and "local" not in each.name)
    return [VdiInfo.of(e.name, VdiRecord(e.inode(), 1, 1, 1, 1, 1), None) for e in files]


def names(files, ids):
    return " ".join(files.disks[vdi].name for vdi in ids)


def opened_by_qemu(path, image_format):
    line = ["qemu-img", "info", "--output=json", "--backing-chain", "-f", image_format, path]
    found = set()
    for image in json.loads(subprocess.check_output(line)):
        more = image.get("format-specific", {}).get("data", {})
        found |= {each["filename"] for each in (image, *more.get("extents", ()))}
        found.add(more.get("data-file", path))
    return {os.path.basename(each) for each in found}


@needs("qemu-img")
def test_an_image_is_made_of_the_files_that_qemu_opens(tmp_path):
    described = json.dumps({"driver": "qed", "file": {"filename": f"{tmp_path}/qed"}})
    for line in (
        "qcow2 -u -b secret -F raw forged",  # Its guest wrote this header into a raw disk.
        "qed -b forged -F raw qed",
        f"qcow2 -b json:{described.replace(' ', '')} -F qed -o compat=0.10 v2",
        "qcow -b v2 -F qcow2 v1",  # It cannot record the format of its backing file.
        "qcow2 -b v1 -F qcow -o data_file=data top",
        "vmdk -o subformat=monolithicFlat a.vmdk",
        "vmdk -b a.vmdk -F vmdk b.vmdk",
        "vmdk -b b.vmdk -F vmdk -o subformat=twoGbMaxExtentSparse c.vmdk",
    ):
        create(line)
    files = ImageFiles(cluster())
    for top, kind, written in (
        ("top", "qcow2", "top data"),
        ("c.vmdk", "vmdk", "c.vmdk c-s001.vmdk"),
    ):
        device = files.device("vda", f"{tmp_path}/{top}", kind, is_written=True)
        assert set(names(files, device.disks).split()) == opened_by_qemu(top, kind)
        assert (names(files, device.written), device.gap) == (written, "")
        head = (tmp_path / top).read_bytes()[:600]
        for length in range(len(head)):  # Damage raises nothing but HeaderError.
            with suppress(image_links.HeaderError):
                image_links.links(head[:length] + b"\xff" + head[length + 1 :], kind)


@needs("qemu-img")
def test_what_cannot_be_followed_is_a_gap(tmp_path):
    for name in ("local", "base", "base@gold"):
        (tmp_path / name).touch()
    for backing, kind, gap in (
        ("local", "raw", "/local is not a disk of this cluster"),
        ("base@gold", "raw", "/base@gold is a snapshot"),
        ("gone", "raw", "/gone cannot be read"),
        ("./top", "qcow2", "does not end"),
        ("base", "qcow2", "/base has no valid qcow2 header"),
        ("base", "vvfat", "/base has the format vvfat"),
        ("nbd+unix:///password?socket=none", "raw", "/top has a backing file that is not a plain"),
    ):
        create(f"qcow2 -u -b {backing} -F {kind} top")
        files = ImageFiles(cluster())
        device = files.device("vda", f"{tmp_path}/top", "qcow2", is_written=True)
        assert (device.gap[:5], names(files, device.written)) == ("vda: ", "top")
        assert gap in device.gap
        assert device.missing == ((f"{tmp_path}/gone",) if backing == "gone" else ())
        assert Device.parse(json.loads(json.dumps(asdict(device)))) == device
        assert "password" not in device.gap


def disk(source, more="", kind="file", device="disk", image_format="raw"):
    return (
        f"<disk type='{kind}' device='{device}'><driver type='{image_format}'/>"
        f"<source {source}/><target dev='vda'/>{more}</disk>"
    )


def domain(devices="", boot="", more=""):
    xml = (
        f"<domain xmlns:q='http://libvirt.org/schemas/domain/qemu/1.0'><name>db</name>"
        f"<uuid>{UUID}</uuid><os>{boot}</os><devices>{devices}</devices>{more}</domain>"
    )
    return xml.replace("~", os.getcwd())


def read(xml):
    files, vm = ImageFiles(cluster()), Sighting(DOMAIN, "db", UUID)
    found = Domain.of([parse_domain(xml)], xml, False, {"pool": os.getcwd()})
    archive = Archive.decode(libvirt_devices.read(files, found, "logs", vm)("cluster"))
    return vm, archive, (names(files, vm.written), names(files, vm.read))


def pci(slot):
    return f"<hostdev type='pci'><source><address bus='0x06' slot='{slot}'/></source></hostdev>"


def test_each_device_that_no_backup_has_is_a_gap_until_it_is_excluded(tmp_path, monkeypatch):
    monkeypatch.setattr(libvirt_devices, "PCI_DEVICES", tmp_path)
    for slot, device_class in (1, "0x010802"), (2, "0x030000"):
        (tmp_path / f"0000:06:0{slot}.0").mkdir()
        (tmp_path / f"0000:06:0{slot}.0/class").write_text(device_class)
    for name in ("a", "local"):
        (tmp_path / name).touch()
    arguments = "<q:commandline><q:arg value='{}'/><q:arg value='x'/></q:commandline>".format
    usb = "<source><vendor id='0x0781'/><product id='0x5567'/><address bus='1'/></source>"
    pmem = "<memory model='nvdimm'><source><path>~/a</path></source></memory>"
    for name, xml in (
        ("vda", domain(disk("file='~/local'"))),
        ("vda", domain(disk("file='~/gone'"))),
        ("vda", domain(disk("file='~/local'", device="floppy"))),
        ("vda", domain(disk("dev='~/lun'", kind="block", device="lun"))),
        ("vda", domain(disk("protocol='rbd' name='a'", kind="network"))),
        ("vda", domain(disk("pool='ceph' volume='a'", kind="volume"))),
        ("vda", domain(disk("type='pci'", kind="nvme"))),
        ("vda", domain(disk("", kind="new"))),
        ("vda", domain(disk("file='~/a'", "<mirror><source file='~/local'/></mirror>"))),
        ("filesystem:my_files", domain("<filesystem><target dir='my files'/></filesystem>")),
        (f"nvdimm:{tmp_path}/a", domain(pmem)),
        ("pstore", domain("<pstore><path>~/local</path></pstore>")),
        ("pci:0000:06:01.0", domain(pci(1))),
        ("usb:0781:5567", domain(f"<hostdev type='usb'>{usb}</hostdev>")),
        ("tpm", domain("<tpm><backend type='passthrough'/></tpm>")),
        ("new", domain("<new/>")),
        ("nvram", domain(boot="<nvram type='block'><source dev='~/lun'/></nvram>")),
        ("loader", domain(boot="<loader type='pflash'>~/local</loader>")),
        ("qemu:commandline", domain(more=arguments("-drive"))),
    ):
        vm, _, _ = read(xml)
        assert (vm.outside, vm.devices[0].gap.split(": ")[0]) == ([name], name)
        note = (
            f"<metadata><s:exclude xmlns:s='urn:sheepfs:backup'>vdz {name}</s:exclude></metadata>"
        )
        vm, _, _ = read(xml.replace("<os>", f"{note}<os>"))
        assert (vm.outside, vm.error, vm.devices[0].is_excluded) == ([], "", True)

    plain = "<graphics/><redirdev type='spicevmc'/><channel/><rng/><memory model='dimm'/>" + pci(2)
    plain += disk("file='~/gone'", device="cdrom")
    boot = "<kernel>~/gone</kernel><loader type='pflash' readonly='yes'>~/local</loader>"
    vm, _, _ = read(domain(plain, boot, arguments("-fw_cfg")))
    assert (vm.devices, vm.error) == ([], "")


@needs("qemu-img")
def test_the_definition_overrides_headers_and_the_archive_has_each_file(tmp_path):
    create("qcow2 -u -b old -F raw -o data_file=data top")
    for name in ("old", "new", "a.TRANSIENT-db"):
        (tmp_path / name).write_text(name)
    top = partial(disk, "pool='pool' volume='top'", kind="volume", image_format="qcow2")
    below = "<backingStore><source file='~/new'/></backingStore>"
    store = "<dataStore><source file='~/new'/></dataStore></source>"
    for devices, written, only_read in (
        (top(), "top data", "old"),
        (top(below), "top data", "new"),
        (top("<backingStore/><readonly/>"), "", "top data"),
        (top().replace("/><target", f">{store}<target"), "top new", "old"),
        (disk("file='~/a.TRANSIENT-db'", f"{below}<transient/>"), "", "new"),
    ):
        vm, archive, found = read(domain(devices))
        assert (found, vm.outside) == ((written, only_read), [])
        assert {each.id for each in archive.disks.values()} == {*vm.written, *vm.read}

    vm, archive, found = read(
        domain(disk("file='~/new'", device="cdrom"), "<varstore path='~/old'/>")
    )
    assert (found, vm.devices[0].is_excluded) == (("", "new"), True)
    assert (archive.disks, [*archive.media]) == ({}, [f"{tmp_path}/new"])
    assert archive.files == {NVRAM: b"old"}


async def test_without_libvirt_its_files_tell_the_domains(tmp_path, monkeypatch):
    async def refuse(*_):
        raise GuestAgentError("libvirt: no answer")

    pool = f"<pool><name>p</name><target><path>{tmp_path}</path></target></pool>"
    for name, text in {
        "a": "",
        "b": "",
        "run/qemu/db.xml": "<domstatus>" + domain(disk("file='~/a'")) + "</domstatus>",
        "etc/qemu/db.xml": domain(disk("pool='p' volume='b'", kind="volume")),
        "etc/qemu/broken.xml": "<domain",
        "etc/storage/p.xml": pool,
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(libvirt_files, "RUNNING", tmp_path / "run")
    monkeypatch.setattr(libvirt_files, "DEFINED", tmp_path / "etc")
    monkeypatch.setattr(local_vms, "LIBVIRT_SIGNS", [f"{tmp_path}/etc/qemu/*.xml"])
    monkeypatch.setattr(Hypervisor, "domains", refuse)
    found = await local_vms.survey(Hypervisor(agents="none"), cluster())
    (vm,) = found.vms
    assert (found.error, found.packers) == ("libvirt: no answer", {})
    assert (vm.is_running, names(ImageFiles(cluster()), vm.written)) == (True, "a b")
