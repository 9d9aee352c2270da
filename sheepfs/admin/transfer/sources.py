"""Blocking readers for what an import unpacks: part of a file, or a stream with holes.

They run in a worker thread of trio, and notice a cancellation at each chunk.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import TypeAlias

import trio

from sheepfs.admin.transfer.file_copy import CHUNK, data_ranges
from sheepfs.admin.transfer.image_formats import ImageError

Chunk: TypeAlias = bytes | memoryview | int
"""Data, or the length of a hole."""
Piece = tuple[int, bytes]
"""Offset and data."""


def length_of(chunk: Chunk) -> int:
    """Return how many bytes a chunk stands for."""
    return chunk if isinstance(chunk, int) else len(chunk)


@dataclass(frozen=True, slots=True)
class FileRange:
    """A range of an open file, which can be read in any order; bytes."""

    fd: int
    start: int
    size: int
    on_read: Callable[[int], None] = lambda _count: None

    def part(self, offset: int, size: int) -> FileRange:
        """Return a range inside this one. Raises ImageError if it is not inside."""
        if not 0 <= offset <= offset + size <= self.size:
            raise ImageError(
                f"truncated: it has {self.size} bytes and needs at least {offset + size}"
            )
        return replace(self, start=self.start + offset, size=size)

    def read(self, offset: int, length: int) -> bytes:
        """Read exactly `length` bytes. Raises ImageError, OSError."""
        trio.from_thread.check_cancelled()
        at = self.part(offset, length).start
        data = os.pread(self.fd, length, at)
        while len(data) < length:
            if not (more := os.pread(self.fd, length - len(data), at + len(data))):
                raise ImageError("became shorter while it was read")
            data += more
        return data

    def chunks(self, offset: int = 0) -> Iterator[Chunk]:
        """Yield the contents from an offset on."""
        for first, last in data_ranges(self.fd, self.start + self.size, self.start + offset):
            start, end = min(first - self.start, self.size), last - self.start
            yield start - offset
            offset = start
            while offset < end:
                data = self.read(offset, min(end - offset, CHUNK - offset % CHUNK))
                self.on_read(len(data))
                offset += len(data)
                yield data
        self.read(max(self.size - 1, 0), min(self.size, 1))  # A file that shrank ends in no hole.
        yield self.size - offset


class Source:
    """The contents of a file, read once from start to end.

    Attributes:
        name: its suffix may say what the contents are.
        file: where the same bytes can be read in any order, if anywhere.
        position: bytes consumed.
    """

    def __init__(self, name: str, contents: FileRange | Iterator[Chunk]) -> None:
        self.name = name
        self.file = contents if isinstance(contents, FileRange) else None
        self.position = 0
        self._chunks = contents.chunks() if isinstance(contents, FileRange) else contents
        self._ahead: deque[Chunk] = deque()

    def _next(self, most: int) -> Chunk | None:
        """Consume up to `most` bytes of the next chunk; None at the end."""
        trio.from_thread.check_cancelled()
        chunk = self._ahead.popleft() if self._ahead else next(filter(None, self._chunks), None)
        if chunk is None:
            return None
        if length_of(chunk) > most:
            if isinstance(chunk, int):
                rest: Chunk = chunk - most
                chunk = most
            else:
                chunk, rest = memoryview(chunk)[:most], memoryview(chunk)[most:]
            self._ahead.appendleft(rest)
        self.position += length_of(chunk)
        return chunk

    def take(self, length: int = 1 << 63) -> Iterator[Chunk]:
        """Consume `length` bytes, or what is left."""
        while length > 0 and (chunk := self._next(length)) is not None:
            length -= length_of(chunk)
            yield chunk

    def take_exactly(self, length: int) -> Iterator[Chunk]:
        """Consume `length` bytes. Raises ImageError if they are not there."""
        end = self.position + length
        yield from self.take(length)
        if self.position < end:
            raise ImageError(f"truncated: its last {end - self.position} bytes are missing")

    def read(self, length: int) -> bytes:
        """Consume and return `length` bytes; fewer only at the end."""
        return b"".join(bytes(one) if isinstance(one, int) else one for one in self.take(length))

    def peek(self, length: int) -> bytes:
        """Return what `read` would, without consuming it."""
        if data := self.read(length):
            self._ahead.appendleft(data)
            self.position -= len(data)
        return data

    def skip(self, length: int = 1 << 63) -> None:
        """Drop `length` bytes, or what is left. A stream is read, so its checksums are checked."""
        if self.file and length > CHUNK:
            self.position = min(self.position + length, self.file.size)
            self._ahead.clear()
            self._chunks = self.file.chunks(self.position)
        else:
            deque(self.take(length), maxlen=0)

    def pieces(self, base: int = 0) -> Iterator[Piece]:
        """Consume the rest: yield its data, at `base` plus its position, split at objects."""
        while True:
            offset = base + self.position
            parts, room = [], CHUNK - offset % CHUNK
            chunk = None
            while room and (chunk := self._next(room)) is not None and not isinstance(chunk, int):
                parts.append(chunk)
                room -= len(chunk)
            if parts:
                yield offset, b"".join(parts)
            if chunk is None:
                return
            while self._ahead and isinstance(hole := self._ahead[0], int):
                self._next(hole)
