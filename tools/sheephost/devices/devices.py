"""What a block device is, and whether it has data although `wipefs` finds no signature on it."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from sheepfs.core.errors import TerminalError, UsageError
from sheephost.machine.files import explaining
from sheephost.machine.machine import Machine
from sheephost.plan.plan import Erasure

EDGE_BYTES = 4 << 20
"""Read whole at both ends of a device, where most formats have their headers."""
SAMPLES, SAMPLE_BYTES = 256, 64 << 10
"""Read in between. To read all of a hard disk would take a day."""

_PARTITION = rb"[\0\x80].{3}[^\0].{7}(?!\0{4}).{4}"
_CLEARED = (
    ("ext4", 0x438, rb"\0\0.{18}\x01\0\0\0.{4}\x0b\0\0\0"),
    ("XFS", 0, rb"\0{4}(.{508}|.{4092})XAGF"),
    ("btrfs", 0x10030, rb"\0\0\x01\0{5}[^\0].{7}\0{8}"),
    ("GPT", 512, rb"(.{3584})?\0{10}\x01\0\x5c\0\0\0"),
    ("a partition table", 446, rb"(?!\0{64})(%b|\0{16}){4}\0\0" % _PARTITION),
    ("a partition table", 0, rb"\0{440}(?!\0{4}).{4}\0{68}"),
    ("LVM", 512, rb"LABELONE.{16}\0{8}"),
    ("LUKS", 0, rb"\0{7}[\x01\x02].{64}sha"),
    ("RAID", 4096, rb"\0{4}\x01\0\0\0.{136}\x08\0{7}"),
    ("RAID", 0, rb"\0{4}\x01\0\0\0.{4}\0{4}(?!\0{16}).{16}[ -~].{111}\0{8}"),
    ("swap", 1024, rb"\x01\0\0\0(?!\0{4}).{4}\0{4}.{32}\0{3028}"),
    ("FAT", 0, rb"\0.\x90[ -~]{8}\0[\x02\x10].{497}\0\0"),
    ("NTFS or exFAT", 0, rb"\xeb[\x52\x76]\x90\0{8}"),
    ("ZFS", 0x4000, rb"\x01\x01\0\0.{16}\0\0\0\x07version"),
    ("an ISO image", 0x8000, rb"\x01\0{5}\x01\0[ -~]{64}"),
    ("Ceph", 0, rb"\0{22}\n[0-9a-f-]{36}\n"),
    ("bcache", 4104, rb"\x08\0{7}[\0-\x06]\0{23}(?!\0{16})"),
    ("bcachefs", 4120, rb"\0{16}(?!\0{16}).{64}\x08\0{7}"),
    ("F2FS", 1024, rb"\0{4}\x01\0.\0(\x09\0\0\0\x03|\x0c\0{4})\0\0\0\x0c\0\0\0\x09\0\0\0"),
    ("VMFS", 1 << 20, rb"\0{4}[\x03-\x06]\0\0\0.{524,8192}?[0-9a-f]{8}-[0-9a-f]{8}-[0-9a-f]{4}-"),
    ("GFS2", 0x10000, rb"\0{7}\x01.{8}\0\0\0\x64.{4}\0\0\x07"),
    *(("OCFS2", 1024 << n, rb"\0{8}.{4}\xff{4}.{28}\x31\0\0\0.{32}\x02\0{7}") for n in range(4)),
    ("JFS", 0x8000, rb"\0{4}[\x01\x02]\0\0\0.{8}\0\x10\0\0\x0c\0"),
    ("VDO", 0, rb"\0{8}\x05\0\0\0[\x04\x05]\0{7}[^\0]\0{7}"),
    ("ReFS", 0, rb"\0{16}FSRS"),
    ("BitLocker", 0, rb"\0{11}.{149}\x3b\xd6\x67\x49\x29\x2e\xd8\x4a"),
    ("APFS", 8, rb"\x01\0{7}.{8}\x01\0\0\x80\0{9}\x10\0\0"),
    ("HFS+", 1024, rb"\0\0\0[\x04\x05].{4}(10\.0|HFSJ|H\+Lx)"),
)
"""What `wipefs --all` leaves of a format: its name, an offset, and a pattern of the bytes there.

wipefs zeroes only a header's magic number. The rest of the header shows that somebody has cleared
the device on purpose. A format that is missing here only costs a question.
Source: util-linux, libblkid/src/superblocks/ and its sample images.
"""
_CLEARED_AT_END = (
    ("RAID", range(128, 256), rb"\0{8}\x5a\0{11}(?!\0{4})"),
    ("RAID", range(16, 24), rb"\0{4}\x01\0\0\0.{4}\0{4}(?!\0{16}).{16}[ -~].{95}\0{8}(?!\0{8})"),
    ("Intel RAID", (2, 16), rb"\0{32}(?!\0{4}).{4}..\0\0.{16}[\x01-\x20][\0-\x02].{158}[ -~]{8}"),
    ("a controller's RAID", (1, 8, 257), rb"\0{4}.{28}0[12]\.0\d\.00"),
    ("DRBD", range(8, 16), rb".{60}\0{4}.{4}\xff\xff.{6}\xff.{3}\0\0\x10\0"),
)
"""Likewise, but with each number of sectors that the header may lie before the device's end."""
_END_BYTES, _SECTOR_BYTES = 256 << 10, 512


def formatting(machine: Machine, device: Path) -> Erasure:
    """Return what formatting a device without a signature would erase. Raises UsageError."""
    named = _named(machine, device)
    with explaining(f"cannot read {device}", UsageError), device.open("rb") as file:
        if name := _cleared_format(file.fileno(), named.size_bytes):
            return replace(named, what=f"it had {name}, and was cleared", is_harmless=True)
        if _is_blank(file.fileno(), named.size_bytes):
            return replace(named, what="it is blank", is_harmless=True)
    return replace(named, what="it has DATA of an unknown kind, which will be erased")


def looks_blank(device: Path, start_bytes: int) -> bool:
    """Return whether samples from an offset to a device's end show no data. Raises UsageError."""
    with explaining(f"cannot read {device}", UsageError), device.open("rb") as file:
        return _is_blank(file.fileno(), file.seek(0, os.SEEK_END), start_bytes)


def has_no_data(piece: bytes) -> bool:
    """Return whether bytes are as on a new drive. Some new SSDs read as all ones."""
    return piece == bytes(len(piece)) or piece == b"\xff" * len(piece)


def _cleared_format(fd: int, size_bytes: int) -> str:
    start = os.pread(fd, EDGE_BYTES, 0)
    for name, offset, pattern in _CLEARED:
        if re.compile(pattern, re.DOTALL).match(start, offset):
            return name
    if start != bytes(len(start)):
        return ""  # A header at the end can outlive years of another use.
    end = os.pread(fd, _END_BYTES, max(0, size_bytes - _END_BYTES))
    for name, sectors, pattern in _CLEARED_AT_END:
        header = re.compile(pattern, re.DOTALL)
        if any(header.match(end, len(end) - count * _SECTOR_BYTES) for count in sectors):
            return name
    return ""


def _is_blank(fd: int, end_bytes: int, start_bytes: int = 0) -> bool:
    size_bytes = end_bytes - start_bytes
    ranges = [(0, EDGE_BYTES), (max(0, size_bytes - EDGE_BYTES), EDGE_BYTES)]
    ranges += [(size_bytes * n // SAMPLES, SAMPLE_BYTES) for n in range(SAMPLES)]
    return all(has_no_data(os.pread(fd, length, start_bytes + at)) for at, length in ranges)


def describe(machine: Machine, device: Path) -> str:
    """Name a device with its size, model, serial number and partitions. Raises UsageError."""
    label = _named(machine, device).label
    with suppress(TerminalError):  # It has no partition table.
        table = machine.run("partx", "--noheadings", "--output", "SIZE,NAME", "-", device)
        if partitions := [" ".join(line.split()) for line in table.splitlines()]:
            return f"{label}, with partitions of {' and '.join(partitions)},"
    return label


def _named(machine: Machine, device: Path) -> Erasure:
    with explaining(f"cannot read {device}", UsageError), device.open("rb") as file:
        size_bytes = file.seek(0, os.SEEK_END)
    return replace(erasure_on(machine, device, "", size_bytes), is_format=True)


def erasure_on(machine: Machine, path: Path, what: str, size_bytes: int) -> Erasure:
    """Return an erasure that names the drive below a device or a directory."""
    drive = machine.identify_drive(path)
    return Erasure(path, what, size_bytes, drive.get("model", ""), drive.get("serial", ""))
