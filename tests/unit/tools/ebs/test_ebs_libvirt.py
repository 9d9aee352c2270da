"""Virtual machines of libvirt's, by what `virsh` tells of them."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock
from xml.etree import ElementTree

import pytest

from ebs import libvirt
from ebs.libvirt import Domain, disk_xml, drives, state_of
from ebs.local_machines import LocalMachines

VOLUME = "vol-00123456700000007"


@pytest.mark.parametrize("device", ["/dev/sdf", "xvdf", "/dev/xvd.a-b"])
def test_a_disk_is_known_again_by_its_alias(device: str) -> None:
    xml = disk_xml(VOLUME, device, Path("/mnt/a & 'b'.raw"), {"sda", "vda", "sdc"})
    other = "<disk type='file'><source file='/x'/><target dev='vda'/></disk>"
    others = "<disk type='file' device='cdrom'><target dev='sdc'/></disk><disk type='network'/>"
    domain = ElementTree.fromstring(f"<domain><devices>{other}{others}{xml}</devices></domain>")
    root, ours = drives(domain)
    assert (root.device, root.file) == ("vda", "/x")
    assert (ours.device, ours.qdev, ours.file) == (device, "sdb", "/mnt/a & 'b'.raw")


async def test_a_machine_that_starts_again_has_the_disk_that_its_file_is_now() -> None:
    async def find(_: str) -> int:
        return vdi

    def said(number: str) -> str:
        disk = "<disk><source file='/a.raw'/><target dev='sda'/></disk>"
        return f"running (booted)\n<domain {number}><devices>{disk}</devices></domain>"

    domain = Domain("", "6f0c2c1e-0000-4000-8000-000000000001", find)
    vdi = 7
    await domain.take(said("id='1'"))
    vdi = 8  # The file was renamed, and another one is there.
    await domain.take(said("id='1'"))
    assert list(domain.disks) == [7]
    await domain.take(said("id='2'"))
    assert list(domain.disks) == [8]
    vdi = 9
    await domain.take(said(""))
    assert list(domain.disks) == [9]
    (since,) = [disk.since for disk in domain.disks.values()]
    vdi = 0  # The mount does not answer.
    await domain.take(said(""))
    assert [(vdi, disk.since) for vdi, disk in domain.disks.items()] == [(9, since)]


async def test_a_definition_with_other_disks_than_the_machine_that_runs_keeps_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def virsh(_: str, *words: str, given: str = "") -> str:
        if "--inactive" in words:
            return xml(sda="/other.raw", sdb="/b.raw", sdc="/c.raw")
        if words[0].startswith("domstate"):
            return "running (booted)\n" + xml("id='1'", sda="/a.raw", sdb="/b.raw")
        done.append((*(word for word in words if word != domain.uuid), given))
        return ""

    def xml(number: str = "", **disks: str) -> str:
        found = (
            f"<disk><source file='{file}'/><target dev='{name}'/></disk>"
            for name, file in disks.items()
        )
        controller = "<controller type='scsi' model='virtio-scsi'/>"
        return f"<domain {number}><devices>{controller}{''.join(found)}</devices></domain>"

    async def find(file: str) -> int:
        return {"/a.raw": 7, "/b.raw": 8, "/new.raw": 9}[file]

    done: list[tuple[str, ...]] = []
    monkeypatch.setattr(libvirt, "virsh", virsh)
    domain = Domain("", "6f0c2c1e-0000-4000-8000-000000000001", find)
    domain.is_kept = True
    await domain.detach(7)
    await domain.detach(8)
    assert done == [
        ("detach-disk", "sda", "--live", ""),
        ("detach-disk", "sdb", "--live", "--config", ""),
    ]
    await domain.attach(9, VOLUME, "/dev/sdf", Path("/new.raw"))
    assert 'dev="sdd"' in done[-1][-1]


def test_names_of_disks_go_on_behind_sdz() -> None:
    taken = {f"sd{letter}" for letter in "abcdefghijklmnopqrstuvwxyz"} | {"sdaa"}
    assert 'dev="sdab"' in disk_xml(VOLUME, "/dev/sdf", Path("/x"), taken)


@pytest.mark.parametrize(
    ("said", "state"),
    [
        ("running (booted)\n\n", "running"),
        ("paused (user)\n", "stopped"),
        ("shut off (destroyed)\n", "stopped"),
        ("running (migrated)\n", "running"),
        ("paused (migrating)\n", ""),
        ("shut off (migrated)\n", ""),
    ],
)
def test_a_machine_that_moved_is_told_of_where_it_runs(said: str, state: str) -> None:
    assert state_of(said) == state


async def test_a_paused_machine_is_not_switched_off() -> None:
    async def find(_: str) -> int:
        return 7

    devices = "<devices><disk><source file='/a.raw'/><target dev='sda'/></disk></devices>"
    domain = Domain("", "6f0c2c1e-0000-4000-8000-000000000001", find)
    domain.is_kept = True
    here = LocalMachines("host1", Mock(), Mock(), Path(), Path())
    here._domains[domain.uuid] = domain
    await domain.take(f"paused (user)\n<domain id='1'>{devices}</domain>")
    assert not here.switched_off()
    await domain.take(f"shut off (destroyed)\n<domain>{devices}</domain>")
    assert here.switched_off() == {domain.ident}
