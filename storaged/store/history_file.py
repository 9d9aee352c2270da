"""The file `history`: a slot for each step of the history (docs/internals/history.md).

Always holds:
- The file never grows beyond `SIZE_BYTES`. A new step overwrites an expired one.
- Nothing waits for it to be durable. A slot that is torn, damaged, unreadable or of another format
  counts as empty.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence

from xxhash import xxh3_64_intdigest

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.tallies import MINUTES, QUARTERS, RINGS, Heading
from storaged.store.disk import Disk, opened, read_around, write_all

NAME = "history"
FORMAT = 1
SLOT_BYTES = 16 << 10
SIZE_BYTES = (MINUTES.steps + QUARTERS.steps) * SLOT_BYTES
MAX_TEXT_BYTES = 128 << 10
"""Of the reports in one slot, before compression."""
SEPARATOR = "\n\n"
_HEADER = struct.Struct("<IIQ")
"""The format, the length of the compressed reports, and their checksum."""


def read_steps(disk: Disk, step_s: int, ends: Sequence[int]) -> list[str]:
    """Return the reports of the steps that end at these times. Blocks. Raises OSError."""
    try:
        with opened(disk, NAME) as fd:
            return [report for at in ends for report in _read_slot(disk, fd, step_s, at)]
    except FileNotFoundError:
        return []


def store(disk: Disk, report: str) -> None:
    """Add a report to its step, in place of its process's earlier one. Blocks. Raises OSError."""
    new = Heading.of(report)
    fd = disk.open(NAME, create=True)
    try:
        known = _read_slot(disk, fd, new.step_s, new.at)
        body = _fit([report, *(one for one in known if Heading.of(one).source != new.source)])
        slot = _HEADER.pack(FORMAT, len(body), xxh3_64_intdigest(body, new.at)) + body
        # Whole blocks, so that the kernel need not read a bad sector to overwrite it.
        write_all(disk, fd, slot + bytes(-len(slot) % BLOCK_SIZE), _offset(new.step_s, new.at))
    finally:
        disk.close(fd)


def _offset(step_s: int, at: int) -> int:
    first = 0 if step_s == MINUTES.step_s else MINUTES.steps
    return (first + RINGS[step_s].place(at)) * SLOT_BYTES


def _read_slot(disk: Disk, fd: int, step_s: int, at: int) -> list[str]:
    slot, _ = read_around(disk, fd, SLOT_BYTES, _offset(step_s, at))
    if len(slot) < _HEADER.size:
        return []
    found_format, length, checksum = _HEADER.unpack_from(slot)
    body = slot[_HEADER.size : _HEADER.size + length]
    # The step's end is the seed, so what is left from the ring's last round does not pass.
    if found_format != FORMAT or checksum != xxh3_64_intdigest(body, at):
        return []
    return list(filter(None, zlib.decompress(body).decode().split(SEPARATOR)))


def _fit(reports: list[str]) -> bytes:
    """Compress reports for a slot. If need be, the longest lose their least important tallies."""
    while True:
        text = SEPARATOR.join(reports).encode()
        body = zlib.compress(text, 1)
        if len(text) <= MAX_TEXT_BYTES and _HEADER.size + len(body) <= SLOT_BYTES:
            return body
        if most := max(report.count("\n") for report in reports) * 7 // 8:
            reports = ["\n".join(report.split("\n")[: 1 + most]) for report in reports]
        else:
            reports = reports[:-1]
