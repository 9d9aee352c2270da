"""Lists and reads the regular files of tar and zip archives.

Always holds:
- Nothing is extracted under a member's name, and links and devices are never followed.
- An archive whose end is missing is an error, even if the wanted member is whole.
"""

from __future__ import annotations

import itertools
import os
import posixpath
import re
import stat
import struct
import tarfile
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from sheepfs.admin.transfer.file_copy import CHUNK
from sheepfs.admin.transfer.image_formats import ImageError, shown
from sheepfs.admin.transfer.sources import Chunk, FileRange, Source
from sheepfs.runtime.units import format_size

MAX_MEMBERS = 10_000
MAX_INDEX_BYTES = 32 << 20
"""Of an archive's headers, sparse maps or central directory, which are parsed in memory."""
_ZIP_METHODS = {9: "Deflate64", 12: "bzip2", 14: "LZMA", 93: "zstd", 95: "xz", 98: "PPMd"}
_CHUNK_NAME = re.compile(r"(.+)\.(\d{9})", re.DOTALL | re.ASCII)
_DAMAGE = (
    *(tarfile.TarError, zipfile.BadZipFile, zlib.error, struct.error),
    *(EOFError, ValueError, IndexError, RecursionError, NotImplementedError),
)


@dataclass(frozen=True, slots=True)
class Member:
    """A regular file in an archive."""

    name: str
    size: int
    open: Callable[[], Source]
    """In an archive that is a stream: only once, and before the next member is asked for."""


@contextmanager
def _parsing(kind: str) -> Iterator[None]:
    try:
        yield
    except _DAMAGE as error:
        raise ImageError(f"truncated or damaged {kind} archive: {shown(str(error))}") from error


def _check_limits(members: int = 0, index_bytes: int = 0) -> None:
    if members > MAX_MEMBERS:
        raise ImageError(f"the archive has more than {MAX_MEMBERS} members")
    if index_bytes > MAX_INDEX_BYTES:
        raise ImageError(f"the archive's headers are larger than {format_size(MAX_INDEX_BYTES)}")


class _TarHeaders:
    """The file that tarfile reads the headers from; it only goes forward."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._total = 0
        self.last = b""

    def tell(self) -> int:
        return self._source.position

    def seek(self, offset: int) -> None:
        if offset < self._source.position:
            raise ValueError("members overlap")
        self._source.skip(offset - self._source.position)

    def read(self, length: int) -> bytes:
        self._total += abs(length)
        _check_limits(index_bytes=self._total)
        self.last = self._source.read(length)
        return self.last


def tar_members(source: Source) -> Iterator[Member]:
    """Yield the members of a tar archive, and read it to its end. Raises ImageError."""
    headers = _TarHeaders(source)
    with _parsing("tar"):
        archive = tarfile.TarFile(fileobj=cast(Any, headers))
        count = 0
        while (info := archive.next()) is not None:
            _check_limits(count := count + 1)
            if not info.isreg():
                continue
            size, ranges = _tar_layout(info)
            # tarfile miscalculates this for sparse members with more than 8 GiB of data.
            stored = sum(length for _, length in ranges)
            archive.offset = info.offset_data + stored + -stored % tarfile.BLOCKSIZE
            name = posixpath.normpath(info.name)
            yield Member(name, size, partial(_open_tar, source, name, info))
    # tarfile takes a missing or damaged header for the end.
    if headers.last != bytes(tarfile.BLOCKSIZE):
        raise ImageError("truncated or damaged tar archive: its end marker is missing")
    source.skip()


def _tar_layout(info: tarfile.TarInfo) -> tuple[int, list[tuple[int, int]]]:
    """Return a member's size, and the offset and length of each range that is stored."""
    sparse = cast("list[tuple[int, int]] | None", info.sparse)
    pax = info.pax_headers
    size = int(pax.get("GNU.sparse.realsize") or pax.get("GNU.sparse.size") or info.size)
    ranges = [one for one in ([(0, size)] if sparse is None else sparse) if one[1]]
    end = 0
    for offset, length in ranges:
        if not end <= offset < offset + length <= size:
            raise ValueError("invalid size or sparse map")
        end = offset + length
    return size, ranges


def _open_tar(archive: Source, name: str, info: tarfile.TarInfo) -> Source:
    size, ranges = _tar_layout(info)
    if archive.file:
        stored = archive.file.part(info.offset_data, sum(length for _, length in ranges))
        if stored.size == size:
            return Source(name, stored)
        archive = Source(name, stored)

    def chunks() -> Iterator[Chunk]:
        end = 0
        for offset, length in ranges:
            yield offset - end
            yield from archive.take_exactly(length)
            end = offset + length
        yield size - end

    return Source(name, chunks())


class _ZipBytes:
    """The file that zipfile reads from."""

    def __init__(self, file: FileRange) -> None:
        self._file = file
        self._position = 0

    def seekable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = max(0, offset + (0, self._position, self._file.size)[whence])
        return self._position

    def read(self, length: int = -1) -> bytes:
        left = max(0, self._file.size - self._position)
        length = left if length < 0 else min(length, left)
        _check_limits(index_bytes=length)
        data = self._file.read(self._position, length) if length else b""
        self._position += length
        self._file.on_read(length)
        return data


def zip_members(file: FileRange) -> Iterator[Member]:
    """Yield the members of a zip archive. Raises ImageError."""
    with _parsing("zip"):
        archive = zipfile.ZipFile(cast(Any, _ZipBytes(file)))
    _check_limits(len(archive.infolist()))
    for info in archive.infolist():
        is_regular = stat.S_IFMT(info.external_attr >> 16) in (0, stat.S_IFREG, stat.S_IFIFO)
        path = info.filename.replace("\\", "/")  # As PowerShell writes them.
        if is_regular and not path.endswith("/"):  # `zip` marks its stdin as a FIFO.
            name = posixpath.normpath(path)
            yield Member(name, info.file_size, partial(_open_zip, archive, name, info))


def _open_zip(archive: zipfile.ZipFile, name: str, info: zipfile.ZipInfo) -> Source:
    def chunks() -> Iterator[bytes]:
        if info.flag_bits & 1:
            raise ImageError("encrypted: decrypt it first")
        # zipfile has no limit on memory for the other methods.
        if info.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            method = _ZIP_METHODS.get(info.compress_type, info.compress_type)
            raise ImageError(f"zip method {method} is not supported: unpack it first")
        with _parsing("zip"), archive.open(info) as file:
            while data := file.read(CHUNK // 4):
                yield data

    return Source(name, chunks())


def join_chunks(members: Iterable[Member], is_stream: bool) -> Iterator[Member]:
    """Yield members, with `NAME.000000000`, `NAME.000000001` and so on as one, `NAME`.

    Its size is that of the first chunk.

    Source: DMTF DSP0243, Open Virtualization Format, "File references" (ovf:chunkSize).
    """

    def whole_name(member: Member) -> str | int:
        match = _CHUNK_NAME.fullmatch(member.name)
        return match[1] if match else next(others)

    others = itertools.count()
    for name, group in itertools.groupby(members, whole_name):
        rest = iter(group)
        first = next(rest)
        if isinstance(name, int):
            yield first
        else:
            yield _joined(name, first, rest if is_stream else list(rest))


def _joined(name: str, first: Member, rest: Iterable[Member]) -> Member:
    def chunks() -> Iterator[Chunk]:
        for number, member in enumerate(itertools.chain([first], rest)):
            if member.name != f"{name}.{number:09}":
                raise ImageError(f"its chunk {number:09} is missing or out of order")
            yield from member.open().take()

    return Member(name, first.size, lambda: Source(name, chunks()))
