"""Packing a VM's state, and unpacking it on a host."""

from pathlib import Path

import pytest

from sheepfs.admin.backup.vms import libvirt_host, proxmox_host
from sheepfs.admin.backup.vms.choices import Choices
from sheepfs.admin.hypervisor import vm_archive
from sheepfs.admin.hypervisor.vm_archive import FIREWALL, LIBVIRT, NVRAM, Archive, ArchiveError
from sheepfs.core.errors import ConflictError, SheepError, StillHeldError, UsageError
from sheepfs.runtime import durable
from unit.sheepfs.admin.backup.vms.hosts import (
    CONFIG,
    OTHER_UUID,
    STATE,
    UUID,
    disk_xml,
    domain,
    put,
)

FIXTURE = Path(__file__).with_name("archive_format_1")


async def define(xml=None, files=STATE, **choices):
    archive = Archive.decode(Archive(LIBVIRT, "db", xml or domain(), files).encode())
    await libvirt_host.define(archive, {}, [], Choices(**choices))


def test_format_1_opens_and_any_changed_byte_is_noticed():
    data = FIXTURE.read_bytes()
    expected = Archive(LIBVIRT, "db", domain(), STATE, {"pool/db.raw": (7, "db.raw")}, "c1")
    assert Archive.decode(data + bytes(100)) == expected
    for at in range(len(data)):
        for damaged in data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] + bytes(9):
            with pytest.raises(ArchiveError):
                Archive.decode(damaged)


def test_packing_takes_only_the_vms_own_regular_files(host):
    assert not Archive.decode(vm_archive.pack_libvirt(domain(), {})).files
    put(host.nvram, b"variables")
    other = put(put(host.tpm, b"secret").with_name(".lock"), b"other")
    packed = vm_archive.pack_libvirt(domain(), {"a": 1, "b": 2})
    assert packed == vm_archive.pack_libvirt(domain(), {"b": 2, "a": 1})
    assert Archive.decode(packed).files == STATE
    host.tpm.unlink()
    host.tpm.symlink_to(other)
    with pytest.raises(ArchiveError, match="not a regular file"):
        vm_archive.pack_libvirt(domain(), {})


def test_the_size_limit_holds_in_both_directions(monkeypatch):
    archive = Archive(LIBVIRT, "db", domain(), {NVRAM: bytes(5000)})
    packed = archive.encode()
    monkeypatch.setattr(vm_archive, "MAX_UNPACKED_BYTES", 4096)
    for call in archive.encode, lambda: Archive.decode(packed):
        with pytest.raises(ArchiveError, match="too large"):
            call()


def test_names_that_would_lead_to_other_files_are_refused():
    for kind, name, text in (
        (LIBVIRT, "../db", domain(name="../db")),
        (LIBVIRT, "db", domain(name="web")),
        (LIBVIRT, "db", domain(name="db</name><name>web")),
        (LIBVIRT, "db", domain(uuid=f"{UUID}/..")),
        (LIBVIRT, "db", "<!DOCTYPE domain>" + domain()),
        ("lxc", "../100", ""),
        ("..", "100", ""),
    ):
        with pytest.raises(ArchiveError):
            Archive.decode(Archive(kind, name, text).encode())


async def test_state_goes_only_to_the_places_that_the_host_chooses(host):
    other = put(host.root / "other", b"other")
    xml = domain(nvram=other, tpm=f"<source type='dir' path='{host.root}'/>")
    await define(xml, STATE | {"../other": b"x"}, overwrite=True, force=True)
    assert host.files() == {other: b"other", host.nvram: b"variables", host.tpm: b"secret"}
    modes = [path.stat().st_mode & 0o777 for path in (host.nvram, host.tpm, *host.tpm.parents[:2])]
    assert modes == [0o600, 0o600, 0o700, 0o711]
    assert Archive.decode(vm_archive.pack_libvirt(host.domains[UUID], {})).files == STATE


async def test_other_and_running_domains_keep_their_state(host):
    put(host.nvram, b"theirs")
    for uuid, name in (UUID, "web"), (OTHER_UUID, "db"):
        host.domains = {uuid: domain(name=name, uuid=uuid)}
        with pytest.raises(ConflictError):
            await define(overwrite=True, force=True)
    host.domains = {OTHER_UUID: domain(name="renamed", uuid=OTHER_UUID, nvram=host.nvram)}
    await define(overwrite=True)
    assert host.nvram.read_bytes() == b"theirs"
    host.running.add(UUID)
    with pytest.raises(StillHeldError):
        await define(overwrite=True, force=True)


async def test_newer_state_is_replaced_only_on_request_and_then_kept(host):
    put(host.tpm, b"newer")
    with pytest.raises(ConflictError, match="--keep-state"):
        await define()
    assert (host.files(), host.domains) == ({host.tpm: b"newer"}, {})
    await define(keep_state=True)
    assert host.tpm.read_bytes() == b"newer"
    await define(overwrite=True)
    assert host.tpm.read_bytes() == b"secret"
    assert b"newer" in host.files().values()


async def test_unpacking_goes_on_after_dying_before_each_rename(host, monkeypatch):
    tried, replace = set(), durable.replace

    def die_once(new, path):
        if path not in tried:
            tried.add(path)
            raise OSError("killed")
        replace(new, path)

    monkeypatch.setattr(durable, "replace", die_once)
    for _ in range(6):  # Four directories and two files.
        with pytest.raises(SheepError):
            await define()
        assert not host.domains
    for _ in range(2):
        await define()
    assert host.files() == {host.nvram: b"variables", host.tpm: b"secret"}


async def test_a_varstore_comes_back_like_nvram(host):
    await define(domain().replace("<nvram></nvram>", "<varstore path='/old/db.json'/>"))
    place = host.root / "libvirt/qemu/varstore/db.json"
    assert (place.read_bytes(), str(place) in host.domains[UUID]) == (b"variables", True)


async def test_all_that_the_host_lacks_is_named_before_anything_is_written(host):
    devices = "<interface type='network'><source network='lan'/></interface>"
    devices += f"<emulator>{host.root}/qemu</emulator>{disk_xml(host.root / 'local.raw')}"
    xml = domain(devices).replace("<os>", f"<os><loader>{host.root}/code.fd</loader>")
    with pytest.raises(UsageError, match=r"no network lan.*emulator.*package ovmf.*local\.raw"):
        await define(xml)
    assert not host.files()


@pytest.mark.parametrize("kind", vm_archive.PROXMOX_KINDS)
def test_a_proxmox_guest_returns_with_its_firewall_and_without_snapshots(host, kind):
    assert vm_archive.pack_proxmox("100") is None
    config = put(host.root / f"pve/{kind}/100.conf", CONFIG.encode())
    firewall = put(host.root / "pve/firewall/100.fw", b"rules")
    archive = Archive.decode(vm_archive.pack_proxmox("100"))
    assert archive == Archive(kind, "100", CONFIG, {FIREWALL: b"rules"})
    with pytest.raises(UsageError, match="pvesm add sheepfs vdis"):
        proxmox_host.define(archive, [], Choices())
    put(host.root / "pve/storage.cfg", f"sheepfs: vdis\n\tpath {host.root}/mnt\n".encode())
    put(host.root / "mnt/images/100/vm-100-disk-0.raw", b"")
    with pytest.raises(ConflictError, match="--overwrite"):
        proxmox_host.define(archive, [], Choices())
    config.unlink()
    firewall.unlink()
    for _ in range(2):
        proxmox_host.define(archive, [], Choices())
    assert firewall.read_bytes() == b"rules"
    assert "scsi0: vdis:100/vm-100-disk-0.raw" in config.read_text()
    assert not [word for word in ("monday", "lock", "000000000004") if word in config.read_text()]
    put(host.root / "pve/nodes/b/lxc/100.conf", b"")
    with pytest.raises(ConflictError, match="nodes/b"):
        proxmox_host.define(archive, [], Choices(overwrite=True, force=True))
