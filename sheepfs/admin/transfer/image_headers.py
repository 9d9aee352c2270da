"""Checks the headers and tables of a disk image before QEMU opens it. Pure.

Always holds:
- An image that passes names no other file and is not encrypted.
- All tables and data that its tables point to lie inside the file. QEMU reads zeros beyond the end
  of a file, so a truncated image would otherwise import without an error.
- Whatever the bytes are, the only errors are ImageError and UsageError, and the work is bounded by
  the size of the file.

Source: QEMU's docs/interop (qcow2, qed_spec, parallels) and block drivers (qcow, vdi, vmdk, vhdx).
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Any
from uuid import UUID

from sheepfs.admin.transfer.image_formats import (
    SECTOR,
    ImageError,
    check_no_parent,
    needs_hypervisor,
    needs_parent,
)

ReadAt = Callable[[int, int], bytes]
"""Takes an offset and a length that lie inside the file."""
Ranges = list[tuple[int, int]]
"""Ranges [start, end) of a disk, in order."""

_QCOW2_OFFSET = 0x00FF_FFFF_FFFF_FE00
_VHDX_BLOCKS = UUID("2dc27766-f623-4200-9d64-115e9bfd4a08").bytes_le
_VHDX_METADATA = UUID("8b7ca206-4790-4b9a-b8fe-575f050f886e").bytes_le
_VHDX_PARAMETERS = UUID("caa16737-fa36-4d43-b3b6-33f0aa44e76b").bytes_le
_VHDX_SIZE = UUID("2fa54224-cd1b-4876-b211-5dbed83bf4b8").bytes_le
_VHDX_SECTOR = UUID("8141bf1d-a96f-4709-ba47-f233a8faab5f").bytes_le
_TABLE_STEP = 8192
"""Entries read at a time."""


class _File:
    def __init__(self, read: ReadAt, size: int) -> None:
        self._read = read
        self.size = size
        self._table_bytes = 0

    def need(self, end: int) -> None:
        if end > self.size:
            raise ImageError(f"truncated: it has {self.size} bytes and needs at least {end}")

    def read(self, offset: int, length: int) -> bytes:
        self.need(offset + length)
        return self._read(offset, length)

    def fields(self, layout: str, offset: int) -> tuple[Any, ...]:
        return struct.unpack(layout, self.read(offset, struct.calcsize(layout)))

    def table(self, layout: str, offset: int, count: int) -> Iterator[tuple[Any, ...]]:
        """Yield the index and the fields of each entry that is not all zeros."""
        step = struct.calcsize(layout)
        self.need(offset + count * step)
        self._table_bytes += count * step
        _expect(self._table_bytes <= self.size, "its tables overlap")
        for first in range(0, count, _TABLE_STEP):
            data = self.read(offset + first * step, min(_TABLE_STEP, count - first) * step)
            for index, entry in enumerate(struct.iter_unpack(layout, data), first):
                if any(entry):
                    yield index, *entry

    def name(self, offset: int, length: int) -> str:
        length = min(length, 1024)
        is_inside = offset + length <= self.size
        return self.read(offset, length).decode(errors="replace") if is_inside else ""


def check_image(image_format: str, read: ReadAt, size: int) -> Ranges | None:
    """Refuse an image that is truncated, encrypted or incomplete without another file.

    Args:
        image_format: as `identify` gives it; not raw.
        size: of the file, in bytes.

    Returns:
        Where a VHDX has data, which QEMU does not tell; None for the other formats.

    Raises:
        ImageError, UsageError.
    """
    return _CHECKS[image_format](_File(read, size))


def _expect(condition: object, what: str = "its header is invalid") -> None:
    if not condition:
        raise ImageError(f"damaged: {what}")


def _check_qcow_header(file: _File, encryption_offset: int) -> None:
    name_offset, name_length = file.fields(">QI", 8)
    if file.fields(">I", encryption_offset)[0]:  # Decrypting also merges a backing file.
        raise ImageError(
            "encrypted: decrypt it first, with `qemu-img convert --object secret,id=s,file=KEYFILE"
            " --image-opts file.filename=IMAGE,encrypt.key-secret=s -O raw new.raw`"
        )
    if name_offset:
        raise needs_parent(file.name(name_offset, name_length))


def _qcow(file: _File) -> None:
    size, bits, l2_bits, l1_offset = file.fields(">QBB6xQ", 24)
    _expect(9 <= bits <= 16 and 6 <= l2_bits <= 13)
    _check_qcow_header(file, 36)
    for _, l2_offset in file.table(">Q", l1_offset, -(-size >> bits + l2_bits)):
        for _, entry in file.table(">Q", l2_offset, 1 << l2_bits):
            if entry >> 63:
                length, offset = divmod(entry - (1 << 63), 1 << 63 - bits)
                file.need(offset + length)
            else:
                file.need(entry + (1 << bits))


def _qcow2(file: _File) -> None:
    version, bits, size, l1_count, l1_offset, counts, counts_clusters = file.fields(
        ">I12xIQ4xIQQI", 4
    )
    _expect(version in (2, 3) and 9 <= bits <= 21)
    _check_qcow_header(file, 32)
    features = file.fields(">Q", 72)[0] if version == 3 else 0
    if features & 4:  # An external data file.
        raise needs_parent()
    _expect(not features & 2, "QEMU has marked it as corrupt: see qemu-img check")
    cluster = 1 << bits
    for _, block in file.table(">Q", counts, counts_clusters * cluster // 8):
        file.need(block + cluster)
    layout, entries = (">QQ", cluster // 16) if features & 16 else (">Q", cluster // 8)
    for l1_index, l1_entry in file.table(">Q", l1_offset, l1_count):
        if not (l2_offset := l1_entry & _QCOW2_OFFSET):
            continue
        for index, entry, *subclusters in file.table(layout, l2_offset, entries):
            if entry >> 62 & 1:
                _qcow2_compressed(file, entry, bits, is_zlib=not features & 8)
                continue
            used = 0 if entry & 1 else cluster
            if subclusters:
                used = (subclusters[0] & 0xFFFFFFFF).bit_length() * cluster // 32
            used = min(used, size - (l1_index * entries + index) * cluster)
            if used > 0 and (offset := entry & _QCOW2_OFFSET):
                file.need(offset + used)


def _qcow2_compressed(file: _File, entry: int, bits: int, is_zlib: bool) -> None:
    more_sectors, offset = divmod(entry & (1 << 62) - 1, 1 << 70 - bits)
    end = (offset // SECTOR + more_sectors + 1) * SECTOR
    if end <= file.size:
        return
    # A whole file may end inside this last sector. Only the compressed data can tell.
    file.need(max(offset, end - SECTOR) + 1)
    if is_zlib:
        try:
            data = zlib.decompressobj(-15).decompress(
                file.read(offset, file.size - offset), 1 << bits
            )
        except zlib.error:
            data = b""
        if len(data) < 1 << bits:
            file.need(end)


def _qed(file: _File) -> None:
    cluster, table_clusters, features, l1_offset, size, *name = file.fields("<II4xQ16xQQII", 4)
    if features & 1:
        raise needs_parent(file.name(*name))
    _expect(cluster >= 4096 and 1 <= table_clusters <= 16)
    entries = table_clusters * cluster // 8
    for l1_index, l2_offset in file.table("<Q", l1_offset, entries):
        for index, offset in file.table("<Q", l2_offset, entries):
            if offset > 1:  # 1 is a cluster of zeros.
                file.need(offset + min(cluster, size - (l1_index * entries + index) * cluster))


def _vmdk(file: _File) -> None:
    layout = "<4sIIQQQQI8xQQ"
    header = file.fields(layout, 0)
    # Without a capacity, QEMU would open the files that the embedded descriptor names.
    _expect(header[3])
    if header[8] == (1 << 64) - 1:  # Stream-optimized: the real header is in the footer.
        file.need(4 * SECTOR)
        header = file.fields(layout, file.size - 2 * SECTOR)
        if header[0] != b"KDMV":
            raise ImageError("truncated: its footer is missing")
    magic, _, flags, sectors, grain, text, text_sectors, entries, directory, overhead = header
    _expect(magic == b"KDMV" and sectors and grain and 0 < entries <= 512)
    if text:
        descriptor = file.read(text * SECTOR, min(text_sectors, 2048) * SECTOR)
        check_no_parent(descriptor.decode(errors="replace"))
    file.need(overhead * SECTOR)
    last = last_index = 0
    tables = -(-sectors // (grain * entries))
    for table_index, table in file.table("<I", directory * SECTOR, tables):
        for index, sector in file.table("<I", table * SECTOR, entries):
            if sector > last:
                last, last_index = sector, table_index * entries + index
    if last <= 1:  # 1 is a grain of zeros.
        return
    if flags & 1 << 17:  # A compressed grain follows a marker with its length.
        file.need(last * SECTOR + 12 + file.fields("<I", last * SECTOR + 8)[0])
    else:
        file.need((last + min(grain, sectors - last_index * grain)) * SECTOR)


def _vdi(file: _File) -> None:
    image_type, table, data_offset, block, extra, count, allocated = file.fields(
        "<I260xII28xIIII", 76
    )
    if image_type not in (1, 2):  # Neither dynamic nor fixed.
        raise needs_hypervisor()
    file.need(data_offset + allocated * (block + extra))
    for _, entry in file.table("<I", table, count):
        if entry < 0xFFFF_FFFE:  # Neither unallocated nor discarded.
            file.need(data_offset + (entry + 1) * (block + extra))


def _vhd(file: _File) -> None:
    if file.fields(">I", 60)[0] == 4:
        raise needs_hypervisor()
    # A dynamic disk has its footer twice, as the first sector and the last.
    file.need(3 * SECTOR)
    if file.read(file.size - SECTOR, 8) != b"conectix":
        raise ImageError("truncated: its footer is missing")


def _vhdx(file: _File) -> Ranges:
    table = 192 << 10
    signature, count = file.fields("<4s4xI", table)
    _expect(signature == b"regi" and count < 2048)
    regions = {key: place for _, key, *place in file.table("<16sQI4x", table + 16, count)}
    _expect(_VHDX_BLOCKS in regions and _VHDX_METADATA in regions)
    file.need(max(offset + length for offset, length in regions.values()))
    metadata, _ = regions[_VHDX_METADATA]
    entries = file.table("<16sI12x", metadata + 32, file.fields("<H", metadata + 10)[0])
    items = {key: metadata + offset for _, key, offset in entries}
    _expect({_VHDX_PARAMETERS, _VHDX_SIZE, _VHDX_SECTOR} <= items.keys())
    block, flags = file.fields("<II", items[_VHDX_PARAMETERS])
    if flags & 2:
        raise needs_hypervisor()
    (size,), (sector,) = (
        file.fields("<Q", items[_VHDX_SIZE]),
        file.fields("<I", items[_VHDX_SECTOR]),
    )
    _expect(block)
    # After this many blocks, the table has an entry for their sector bitmap.
    chunk_blocks = (sector << 23) // block
    offset, length = regions[_VHDX_BLOCKS]
    ranges: Ranges = []
    for index, entry in file.table("<Q", offset, length // 8):
        chunk, within = divmod(index, chunk_blocks + 1)
        start = (index - chunk) * block
        if entry & 7 == 6 and within < chunk_blocks and start < size:  # 6: fully present.
            end = min(start + block, size)
            file.need((entry >> 20 << 20) + end - start)
            ranges.append((ranges.pop()[0] if ranges and ranges[-1][1] == start else start, end))
    return ranges


def _parallels(file: _File) -> None:
    magic, cluster_sectors, count, sectors = file.fields("<16s12xIIQ", 0)
    unit = cluster_sectors if magic == b"WithouFreSpacExt" else 1
    for index, entry in file.table("<I", 64, count):
        used = min(cluster_sectors, sectors - index * cluster_sectors)
        file.need((entry * unit + used) * SECTOR)


_CHECKS: dict[str, Callable[[_File], Ranges | None]] = {
    "qcow": _qcow,
    "qcow2": _qcow2,
    "qed": _qed,
    "vmdk": _vmdk,
    "vdi": _vdi,
    "vhd": _vhd,
    "vhdx": _vhdx,
    "parallels": _parallels,
}
