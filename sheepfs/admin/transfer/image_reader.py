"""Turns a file or a stream of any known kind into the raw data of its disk."""

from __future__ import annotations

import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial

import trio

from sheepfs.admin.base.text import printable
from sheepfs.admin.transfer import image_formats as formats
from sheepfs.admin.transfer.access import chunks
from sheepfs.admin.transfer.file_copy import data_ranges
from sheepfs.admin.transfer.files import (
    STREAM,
    file_errors,
    is_seekable,
    open_input,
    read_at,
    read_some,
)
from sheepfs.admin.transfer.nbd import NbdClient
from sheepfs.admin.transfer.qemu import read_image
from sheepfs.admin.transfer.source_locks import SourceLocks
from sheepfs.admin.transfer.sources import FileRange, Piece, Source
from sheepfs.admin.transfer.unpacking import CheckedImage, Unpacker, naming
from sheepfs.core.errors import UsageError
from sheepfs.core.names import check_vdi_size
from sheepfs.runtime.feedback import Moved, progress

Receive = Callable[[], Awaitable[bytes]]
"""Returns the next bytes of a stream; empty at its end."""


@dataclass(frozen=True, slots=True)
class Input:
    """What a user hands in: an open file, or a stream.

    Attributes:
        name: for messages; its suffix counts as `Unpacker` says.
        path: where the extents of a VMDK descriptor may be looked for.
        is_device: it is raw unless a format is given.
    """

    name: str
    contents: int | Receive
    path: str | None = None
    is_device: bool = False


@asynccontextmanager
async def open_image_file(file: str, image_format: str | None) -> AsyncIterator[Input]:
    """Open a file, device or pipe; `-` is standard input. Raises SheepError."""
    with open_input(file) as fd:
        name, path = ("standard input", None) if file == STREAM else (file, file)
        # What the caller has read of standard input, such as a header, is not part of the image.
        if not is_seekable(fd) or os.lseek(fd, 0, os.SEEK_CUR):
            yield Input(name, partial(read_some, fd))
            return
        is_device = stat.S_ISBLK(os.fstat(fd).st_mode)
        if is_device and image_format is None:
            # A device is usually a guest's disk, and then the guest chose its first bytes.
            kind = formats.identify(await read_at(fd, 0, formats.HEAD))
            if kind != "raw" and formats.kind_by_name(name) != "raw":
                raise UsageError(f"{name} looks like {kind}: say its --format; {formats.AS_RAW}")
        yield Input(name, fd, path, is_device)


class ImageReader:
    """Reads the disk in an input, and reports progress under a title.

    Args:
        force: read files even if a VM uses them.
    """

    def __init__(
        self,
        given: Input,
        title: str,
        image_format: str | None,
        member: str | None,
        force: bool = False,
    ) -> None:
        self._given = given
        self._title = title
        self._member = member
        self._files = ExitStack()
        image_format = image_format or ("raw" if given.is_device else None)
        self._locks = SourceLocks(self._files, force)
        self._unpacker = Unpacker(self._files, image_format, self._locks.lock)

    @property
    def format(self) -> str:
        """Of the disk, once all is read."""
        return self._unpacker.format

    async def pieces(self) -> AsyncGenerator[Piece]:
        """Yield the data, in any order. The disk ends where the last piece does, even if empty.

        Raises:
            SheepError: one line that names the input; discard what was yielded.
        """
        name = self._given.name
        # A thread of its own: one that waits for a slow upload must not starve the others.
        limiter = trio.CapacityLimiter(1)
        with file_errors(name), naming(printable(name)), self._files:
            if isinstance(self._given.contents, int):
                await trio.to_thread.run_sync(self._locks.lock, self._given.contents)
            total = await trio.to_thread.run_sync(self._data_bytes)
            with progress(self._title, total) as moved:
                pieces = self._unpacker.pieces(self._source(moved), self._member, self._given.path)
                while piece := await trio.to_thread.run_sync(next, pieces, None, limiter=limiter):
                    yield piece
            for image in self._unpacker.images:
                async with aclosing(self._converted(image)) as converted:
                    async for piece in converted:
                        yield piece
            await trio.to_thread.run_sync(self._locks.check_again)

    def _data_bytes(self) -> int | None:
        if not isinstance(fd := self._given.contents, int):
            return None
        return sum(end - start for start, end in data_ranges(fd, os.lseek(fd, 0, os.SEEK_END)))

    def _source(self, moved: Moved) -> Source:
        name, contents = self._given.name, self._given.contents

        def on_read(count: int) -> None:
            trio.from_thread.run_sync(moved, count)

        if isinstance(contents, int):
            return Source(name, FileRange(contents, 0, os.lseek(contents, 0, os.SEEK_END), on_read))

        async def receive() -> bytes:
            data = await contents()
            moved(len(data))
            return data

        def stream() -> Iterator[bytes]:
            while data := trio.from_thread.run(receive):
                yield data

        return Source(name, stream())

    async def _converted(self, image: CheckedImage) -> AsyncGenerator[Piece]:
        async with read_image(image) as disk:
            if not disk.size:
                raise formats.ImageError("empty: its disk has no bytes")
            if image.extent_size not in (None, disk.size):
                raise formats.ImageError("damaged: an extent's size differs from its descriptor")
            check_vdi_size(disk.size)
            total = 0
            async with aclosing(_extents(image, disk)) as extents:
                async for start, end in extents:
                    total += end - start
            with progress(self._title, total) as moved:
                async with aclosing(_extents(image, disk)) as extents:
                    async for start, end in extents:
                        for first, last in chunks(image.offset + start, image.offset + end):
                            yield first, await disk.read(first - image.offset, last - first)
                            moved(last - first)
            yield image.offset + disk.size, b""


async def _extents(image: CheckedImage, disk: NbdClient) -> AsyncGenerator[tuple[int, int]]:
    if image.data is not None:
        for extent in image.data:
            yield extent
        return
    async with aclosing(disk.extents()) as extents:
        async for extent in extents:
            yield extent
