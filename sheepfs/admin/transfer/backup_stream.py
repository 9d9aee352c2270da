"""The format of a backup: one stream with a snapshot's data, or what changed since another one.

Always holds:
- Each part's checksum is seeded with the previous one, so an altered, missing, inserted or
  reordered part is detected where it occurs.
- A length is checked, by a checksum and against its limit, before anything is allocated for it.
- The stream ends with a trailer. Without one it is truncated; data after it is refused.
- The checksums (xxh3) protect against accidents, not against forgery.
- Golden bytes in tests/unit/sheepfs/admin/transfer/test_backup_stream.py pin the layout; changing
  it needs a new format number. What `_PREFIX` holds stays in every format.
- Format 2 only adds `settings` and `base_origin` to the header. A stream without them has format
  1, which earlier releases read.
- Format 3 only adds `digest` and `base_digest` to the header of an increment.

Layout, all numbers little-endian:
- prefix: magic "SHEEPBAK", format (u32), length of the JSON (u32), checksum (u64) of these 16;
- JSON, and its checksum (u64), seeded with the prefix's;
- records: kind (u8), flags (u8), 0 (u16), stored length (u32), offset (u64), length (u64), checksum
  (u64) of these 24, seeded with the checksum before; then, unless the stored length is 0, that many
  bytes and their checksum (u64), seeded with the record's. Offsets grow, ranges do not overlap.
  DATA: bytes, compressed with zlib if flag 1 is set. ZERO: the range reads as zeros. END: offset is
  the number of records, length the bytes of data; stored are the bytes of zeros (u64), the bytes
  of the stream before the END record (u64) and their xxh3-128.
"""

from __future__ import annotations

import json
import struct
import zlib
from collections.abc import Iterator
from dataclasses import asdict, dataclass, fields
from enum import IntEnum
from typing import Any, TypeAlias

from xxhash import xxh3_64_intdigest, xxh3_128

from sheepfs.admin.base.text import printable
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.core.errors import MALFORMED, ErrorCode, SheepError, UsageError
from sheepfs.core.geometry import MAX_VDI_SIZE, OBJECT_SIZE
from sheepfs.core.wire import Buffer

FORMAT = 1
FORMAT_WITH_SETTINGS = 2
FORMAT_WITH_DIGESTS = 3
MAGIC = b"SHEEPBAK"
MAX_HEADER = 64 << 10
_MAX_HEADERS = {FORMAT: MAX_HEADER, FORMAT_WITH_SETTINGS: 1 << 20, FORMAT_WITH_DIGESTS: 1 << 20}
"""JSON takes up to six bytes for one of an attribute."""
_ADDED = {
    **dict.fromkeys(("settings", "base_origin"), FORMAT_WITH_SETTINGS),
    **dict.fromkeys(("digest", "base_digest"), FORMAT_WITH_DIGESTS),
}
MAX_DATA = OBJECT_SIZE
"""Maximum bytes in one data record, before and after compression."""

_PREFIX = struct.Struct("<8sII")
_RECORD = struct.Struct("<BBHIQQ")
_SUM = struct.Struct("<Q")
_END = struct.Struct("<QQ16s")
_ZLIB = 1
_SAMPLE = 64 << 10


class _Kind(IntEnum):
    DATA = 1
    ZERO = 2
    END = 3


class BackupError(SheepError):
    """A backup cannot be used; the text says why and where."""

    code = ErrorCode.CORRUPT


class TruncatedError(BackupError):
    """The stream ends before its trailer."""


class AlteredError(BackupError):
    """The stream is not what was written."""


class NewerFormatError(BackupError):
    """A newer version wrote the stream."""


@dataclass(frozen=True, slots=True)
class BackupHeader:
    """The source of a backup. A base (a snapshot's tag and id) makes it an increment."""

    cluster: str
    """Id of the source cluster."""
    name: str
    """The VDI's name, `vm1.raw`."""
    vdi: int
    tag: str
    snapshot: int
    """The snapshot's id."""
    size: int
    copies: int
    created: float
    """When the snapshot was made, in seconds since 1970."""
    base_tag: str = ""
    base_snapshot: int = 0
    settings: DiskSettings | None = None
    """None: the disk has those of a new one, or the stream is of format 1."""
    base_origin: str = ""
    """If the base was itself restored from a backup: the identity of that one."""
    digest: str = ""
    base_digest: str = ""
    """Of an increment: what the disk holds after it, and before (`digests.py`)."""

    @property
    def identity(self) -> str:
        """Identifies the snapshot's contents across clusters."""
        return f"{self.cluster}/{self.vdi}/{self.snapshot}"

    @property
    def base_identity(self) -> str:
        """Names the contents that the increment builds on; empty for a full backup."""
        return f"{self.cluster}/{self.vdi}/{self.base_snapshot}" if self.base_snapshot else ""


@dataclass(frozen=True, slots=True)
class Data:
    """Bytes at an offset."""

    offset: int
    data: bytes


@dataclass(frozen=True, slots=True)
class Zeros:
    """A range that reads as zeros."""

    offset: int
    length: int


@dataclass(frozen=True, slots=True)
class Totals:
    """What the trailer says: number of records, bytes of data (not compressed) and of zeros."""

    records: int
    data: int
    zeros: int


Part: TypeAlias = BackupHeader | Data | Zeros | Totals


def pack(data: Buffer) -> bytes:
    """Compress data; empty if that saves nothing. Slow: callers run it in threads."""
    if len(data) > _SAMPLE and len(zlib.compress(data[:_SAMPLE], 1)) > _SAMPLE * 0.95:
        # Encrypted or compressed already: looking at the start saves 100 ms for each 4 MiB.
        return b""
    packed = zlib.compress(data, 1)
    return packed if len(packed) < len(data) else b""


class BackupWriter:
    """Encodes a stream: call `header`, then `data` and `zeros` in order, then `end`."""

    def __init__(self, header: BackupHeader) -> None:
        self._header = header
        self._chain = 0
        self._digest = xxh3_128()
        self._length = 0
        self._next_offset = 0
        self._records = self._data = self._zeros = 0

    def header(self) -> bytes:
        """Return the start of the stream."""
        raw = {name: v for name, v in asdict(self._header).items() if v or name not in _ADDED}
        version = max(_ADDED.get(name, FORMAT) for name in raw)
        content = json.dumps(raw).encode()
        if len(content) > _MAX_HEADERS[version]:
            raise ValueError(f"a header of {len(content)} bytes")
        prefix = _PREFIX.pack(MAGIC, version, len(content))
        first = xxh3_64_intdigest(prefix)
        self._chain = xxh3_64_intdigest(content, first)
        return self._count(prefix + _SUM.pack(first) + content + _SUM.pack(self._chain))

    def data(self, offset: int, data: Buffer, packed: bytes = b"") -> bytes:
        """Return the record for 1 byte to 4 MiB of data.

        Args:
            packed: the result of `pack`; if empty, the data is stored uncompressed.
        """
        if len(data) > MAX_DATA:
            raise ValueError(f"a record of {len(data)} bytes")
        self._claim(offset, len(data))
        self._data += len(data)
        flags, stored = (_ZLIB, packed) if packed else (0, data)
        return self._count(self._record(_Kind.DATA, flags, offset, len(data), stored))

    def zeros(self, offset: int, length: int) -> bytes:
        """Return the record for a range that reads as zeros, of any length."""
        self._claim(offset, length)
        self._zeros += length
        return self._count(self._record(_Kind.ZERO, 0, offset, length, b""))

    def end(self) -> bytes:
        """Return the trailer."""
        stored = _END.pack(self._zeros, self._length, self._digest.digest())
        return self._record(_Kind.END, 0, self._records, self._data, stored)

    def totals(self) -> Totals:
        """Return what the trailer says."""
        return Totals(self._records, self._data, self._zeros)

    def _claim(self, offset: int, length: int) -> None:
        if length <= 0 or offset < self._next_offset or offset + length > self._header.size:
            raise ValueError(f"{length} bytes at {offset}: not in order or beyond the end")
        self._next_offset = offset + length
        self._records += 1

    def _record(self, kind: _Kind, flags: int, offset: int, length: int, stored: Buffer) -> bytes:
        head = _RECORD.pack(kind, flags, 0, len(stored), offset, length)
        self._chain = xxh3_64_intdigest(head, self._chain)
        parts: list[Buffer] = [head, _SUM.pack(self._chain)]
        if stored:
            self._chain = xxh3_64_intdigest(stored, self._chain)
            parts += [stored, _SUM.pack(self._chain)]
        return b"".join(parts)

    def _count(self, part: bytes) -> bytes:
        self._digest.update(part)
        self._length += len(part)
        return part


class BackupReader:
    """Parses and checks a stream that comes in pieces of any size.

    `feed` yields complete, verified parts; `finish` checks that nothing is missing. The stream as a
    whole can be trusted only once `finish` has returned.
    """

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._position = 0
        """Bytes of the stream before `_buffer`."""
        self._chain = 0
        self._digest = xxh3_128()
        self._header: BackupHeader | None = None
        self._totals: Totals | None = None
        self._next_offset = 0
        self._records = self._data = self._zeros = 0

    def feed(self, data: Buffer) -> Iterator[Part]:
        """Take bytes; yield the parts that are complete. The iterator must be exhausted.

        Raises:
            BackupError: the stream is not a backup, has a newer format, or was altered.
        """
        self._buffer += data
        while True:
            if self._totals is not None:
                if self._buffer:
                    raise AlteredError(f"altered at byte {self._position}: more after its end")
                return
            part = self._next_record() if self._header else self._next_header()
            if part is None:
                return
            yield part

    def finish(self) -> Totals:
        """Signal the end of input. Raises TruncatedError without a trailer."""
        if self._totals is None:
            if not self._position and not MAGIC.startswith(self._buffer[: len(MAGIC)]):
                raise BackupError("this is not a backup made by sheepctl vdi backup")
            raise TruncatedError(
                f"truncated after {self._position + len(self._buffer)} bytes: its end is missing"
            )
        return self._totals

    def _altered(self, what: str) -> AlteredError:
        return AlteredError(f"altered at byte {self._position}: {what}")

    def _sum(self, start: int, end: int, seed: int, what: str) -> int:
        """Check that the bytes [start, end) of the buffer are followed by their checksum."""
        with memoryview(self._buffer) as view:
            found = xxh3_64_intdigest(view[start:end], seed)
        if _SUM.unpack_from(self._buffer, end)[0] != found:
            raise self._altered(f"the checksum of {what} does not match")
        return found

    def _take(self, length: int, *, counted: bool = True) -> None:
        if counted:
            with memoryview(self._buffer) as view:
                self._digest.update(view[:length])
        del self._buffer[:length]
        self._position += length

    def _next_header(self) -> BackupHeader | None:
        buffer = self._buffer
        if not MAGIC.startswith(bytes(buffer[: len(MAGIC)])):
            raise BackupError("this is not a backup made by sheepctl vdi backup")
        start = _PREFIX.size + _SUM.size
        if len(buffer) < start:
            return None
        first = self._sum(0, _PREFIX.size, 0, "its first bytes")
        _, found_format, length = _PREFIX.unpack_from(buffer)
        if found_format not in _MAX_HEADERS:
            raise NewerFormatError(
                f"made by a newer version (format {found_format}); this one knows"
                f" {max(_MAX_HEADERS)}"
            )
        if length > _MAX_HEADERS[found_format]:
            raise self._altered(f"a header of {length} bytes")
        if len(buffer) < start + length + _SUM.size:
            return None
        self._chain = self._sum(start, start + length, first, "its header")
        self._header = _parse_header(bytes(buffer[start : start + length]))
        self._take(start + length + _SUM.size)
        return self._header

    def _next_record(self) -> Part | None:
        buffer = self._buffer
        start = _RECORD.size + _SUM.size
        if len(buffer) < start:
            return None
        # Rechecked whenever more of the record arrives; it is only 24 bytes.
        chain = self._sum(0, _RECORD.size, self._chain, "a record")
        kind, flags, reserved, stored, offset, length = _RECORD.unpack_from(buffer)
        self._check_record(kind, flags, reserved, stored, offset, length)
        total = start + (stored + _SUM.size if stored else 0)
        if len(buffer) < total:
            return None
        if stored:
            chain = self._sum(start, start + stored, chain, "a record's data")
        self._chain = chain
        content = bytes(memoryview(buffer)[start : start + stored])
        part: Part
        if kind == _Kind.END:
            self._totals = part = self._check_end(offset, length, content)
        elif kind == _Kind.ZERO:
            part = Zeros(offset, length)
            self._zeros += length
        else:
            part = Data(offset, self._unpack(content, length) if flags & _ZLIB else content)
            self._data += length
        self._take(total, counted=kind != _Kind.END)
        if kind != _Kind.END:
            self._records += 1
            self._next_offset = offset + length
        return part

    def _check_record(
        self, kind: int, flags: int, reserved: int, stored: int, offset: int, length: int
    ) -> None:
        """Refuse a record that `BackupWriter` never makes, though its checksum is right."""
        if kind == _Kind.END:
            good = flags == 0 and stored == _END.size
        else:
            size = self._header.size if self._header else 0
            good = self._next_offset <= offset < offset + length <= size
            if kind == _Kind.DATA:
                short = 0 < stored < length if flags == _ZLIB else stored == length and not flags
                good = good and length <= MAX_DATA and short
            else:
                good = good and kind == _Kind.ZERO and not flags and not stored
        if not good or reserved:
            raise self._altered("an invalid record")

    def _check_end(self, records: int, data: int, content: bytes) -> Totals:
        zeros, length, digest = _END.unpack(content)
        totals = Totals(self._records, self._data, self._zeros)
        if (Totals(records, data, zeros), length, digest) != (
            totals,
            self._position,
            self._digest.digest(),
        ):
            raise self._altered("its end does not fit what comes before")
        return totals

    def _unpack(self, stored: bytes, length: int) -> bytes:
        unpacker = zlib.decompressobj()
        try:
            data = unpacker.decompress(stored, length)
            # Reaching the end of the zlib stream may take one more call, which returns nothing.
            data += unpacker.decompress(unpacker.unconsumed_tail, 1)
        except zlib.error as error:
            raise self._altered(f"cannot be decompressed: {error}") from error
        if len(data) != length or not unpacker.eof or unpacker.unused_data:
            raise self._altered(f"does not decompress to {length} bytes")
        return data


def _parse_header(content: bytes) -> BackupHeader:
    """Parse a verified header; unknown fields are refused, unknown settings skipped."""
    kinds: dict[str, type | tuple[type, ...]] = {"int": int, "str": str, "float": (int, float)}
    try:
        raw: dict[str, Any] = json.loads(content)
        settings = DiskSettings.parse(raw.pop("settings")) if "settings" in raw else None
        for field in fields(BackupHeader):
            if field.name in raw:
                value = raw[field.name]
                if not isinstance(value, kinds[str(field.type)]) or isinstance(value, bool):
                    raise TypeError(f"{field.name} is {value!r}")
        header = BackupHeader(**raw, settings=settings)
        if not 0 <= header.size <= MAX_VDI_SIZE:
            raise ValueError(f"size {header.size}")
    except (*MALFORMED, UsageError) as error:
        raise BackupError(f"its header is not understood: {printable(str(error))[:100]}") from error
    return header
