"""Import, export and comparison of disks (docs/guide/images.md)."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial

import trio

from sheepfs.admin.transfer import image_copies
from sheepfs.admin.transfer.access import (
    IN_FLIGHT,
    Access,
    ImageInfo,
    OpenImage,
    Readable,
    VolumeWriter,
    as_temporary,
    check_new,
    chunks,
    incoming_name,
    without_zeros,
)
from sheepfs.admin.transfer.compression import compressor
from sheepfs.admin.transfer.files import (
    STREAM,
    absolute,
    check_stdout,
    check_target,
    new_file,
    read_stream,
    spool_file,
    write_all,
    write_at,
)
from sheepfs.admin.transfer.image_formats import (
    COMPRESSORS,
    FORMATS,
    decompressed_name,
    kind_by_name,
    shown,
    suffix_of,
)
from sheepfs.admin.transfer.image_reader import ImageReader, Input, Receive, open_image_file
from sheepfs.admin.transfer.opening import with_access
from sheepfs.admin.transfer.qemu import require, write_image
from sheepfs.admin.transfer.sources import Piece as Piece
from sheepfs.core.errors import HeldElsewhereError, SheepError, UsageError, VdiNotFoundError
from sheepfs.core.names import check_copies, check_vdi_size
from sheepfs.core.wire import Buffer
from sheepfs.runtime.feedback import Moved, note, progress
from sheepfs.runtime.tasks import in_order
from sheepfs.runtime.units import format_size
from sheepfs.volume.stored_image import Change
from sheepfs.volume.volume import Volume

_ZEROS = bytes(1 << 20)
_IMPORT_IN_FLIGHT_BYTES = 16 << 20
"""A long import meets a stall that fills this, so it decides the peak of memory."""
Send = Callable[[Buffer], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Imported:
    """Outcome of an import; bytes."""

    name: str
    size: int
    data: int
    """Bytes stored; zeros are skipped."""
    format: str = "raw"
    """Of the disk in the file."""

    def __str__(self) -> str:
        return f"Imported {self.name}: {format_size(self.size)}, {format_size(self.data)} of data"


@dataclass(frozen=True, slots=True)
class Exported:
    """Outcome of an export; bytes."""

    source: str
    file: str
    format: str
    size: int
    data: int
    compression: str = ""

    def __str__(self) -> str:
        return (
            f"Exported {self.source} to {self.file}: {format_size(self.size)},"
            f" {format_size(self.data)} of data"
        )


@dataclass(frozen=True, slots=True)
class Differences:
    """What may differ between two snapshots; bytes."""

    older: str
    newer: str
    older_size: int
    newer_size: int
    changes: list[Change]
    data: int
    """Changed to data."""
    zeros: int
    """Changed to zeros."""

    def __str__(self) -> str:
        text = (
            f"From {self.older} to {self.newer}: {format_size(self.data)} of data changed,"
            f" {format_size(self.zeros)} became zeros"
        )
        if self.older_size != self.newer_size:
            text += (
                f"; its size was {format_size(self.older_size)} and is"
                f" {format_size(self.newer_size)}"
            )
        return text


# -- new VDIs -------------------------------------------------------------------------------


@asynccontextmanager
async def incoming(
    access: Access, name: str, size: int, copies: int | None, device_class: str | None = None
) -> AsyncIterator[str]:
    """Create a VDI that gets its name if the block succeeds, and is deleted otherwise.

    Yields:
        Its temporary name.
    """
    if copies is not None:
        check_copies(copies)
    check_vdi_size(size)
    temporary = incoming_name(name)
    try:
        await access.create(temporary, size, copies, as_temporary(temporary), device_class)
        yield temporary
        with trio.CancelScope(shield=True):
            await access.rename(temporary, name)
    except BaseException as error:
        with trio.CancelScope(shield=True):
            try:
                with suppress(VdiNotFoundError):
                    await access.delete(temporary)
            except SheepError as problem:
                error.add_note(f"{temporary} could not be deleted: {problem}")
        raise


@with_access
async def import_image(
    access: Access,
    file: str,
    name: str,
    *,
    image_format: str | None = None,
    copies: int | None = None,
    member: str | None = None,
    device_class: str | None = None,
    force: bool = False,
) -> Imported:
    """Create a VDI from a disk image, which may be compressed or in an archive.

    Args:
        file: path, or `-` for standard input.
        image_format: one of `FORMATS`; None: by the contents. `raw`, like a name that ends with
            `.raw`, takes the bytes as they are.
        member: the disk to take from an archive that has several.
        device_class: `ssd`, `hdd` or `any`; None: the default of its folder.
        force: import the file even if a VM uses it.

    Raises:
        StillHeldError: a VM uses the file; nothing was made.
        VdiExistsError, UsageError, ImageError, SheepError: nothing was made.
    """
    image_format = check_format(image_format)
    name = await check_new(access, name)
    async with open_image_file(file, image_format) as given:
        reader = ImageReader(given, name, image_format, member, force)
        return await _import(access, reader, name, copies, device_class)


@with_access
async def import_stream(
    access: Access,
    receive: Receive,
    file: str,
    name: str,
    *,
    image_format: str | None = None,
    copies: int | None = None,
    member: str | None = None,
    device_class: str | None = None,
) -> Imported:
    """Like `import_image`, for bytes that come from elsewhere; no file of this host is read.

    Args:
        receive: returns the next bytes; empty at the end.
        file: the name that the sender gave them.
    """
    image_format = check_format(image_format)
    name = await check_new(access, name)
    reader = ImageReader(Input(shown(file, 255), receive), name, image_format, member)
    return await _import(access, reader, name, copies, device_class)


def check_format(image_format: str | None) -> str | None:
    """Return the name in `FORMATS` for a typed one: `VPC` is `vhd`. Raises UsageError."""
    if image_format is None:
        return None
    if (known := kind_by_name(f"disk.{image_format}")) not in FORMATS:
        raise UsageError(f"format {shown(image_format)!r}: use one of {', '.join(FORMATS)}")
    return known


async def _import(
    access: Access, reader: ImageReader, name: str, copies: int | None, device_class: str | None
) -> Imported:
    if copies is not None:
        check_copies(copies)
    async with aclosing(reader.pieces()) as pieces:
        # Most wrong files are refused here, before the cluster is changed.
        first = await anext(pieces)
        await image_copies.check_import(access, name, first)

        async def all_pieces() -> AsyncGenerator[Piece]:
            yield first
            async for piece in pieces:
                yield piece

        async with aclosing(all_pieces()) as again:
            done = await import_pieces(access, again, name, 0, copies, lambda _: None, device_class)
    return replace(done, format=reader.format)


@with_access
async def import_pieces(
    access: Access,
    pieces: AsyncIterator[Piece],
    name: str,
    size: int,
    copies: int | None,
    moved: Moved,
    device_class: str | None = None,
) -> Imported:
    """Create a VDI from pieces that do not overlap; holes may be left out.

    Args:
        size: of the VDI, in bytes; it grows if more data arrives.

    Raises:
        VdiExistsError, UsageError, SheepError: nothing was made.
    """
    async with (
        incoming(access, name, size, copies, device_class) as temporary,
        access.open(temporary) as volume,
        access.unlinked(temporary, volume),
    ):
        writer = VolumeWriter(volume, name, _IMPORT_IN_FLIGHT_BYTES)
        stored = end = 0
        async for offset, data in pieces:
            end = max(end, offset + len(data))
            check_vdi_size(end)
            for start, part in without_zeros(offset, data):
                await writer.write(start, part)
                stored += len(part)
            moved(len(data))
        await writer.settle()
        if end > size:
            size = end
            await volume.resize(size)
        await writer.flush()
    return Imported(name, size, stored)


# -- export ---------------------------------------------------------------------------------


@with_access
async def export_image(
    access: Access, source: str, file: str, *, image_format: str | None = None, force: bool = False
) -> Exported:
    """Write a snapshot, or a VDI that nobody uses, to a file or to standard output (`-`, raw).

    The file appears under its name when it is complete and durable. Its suffixes choose the format
    and the compressor: `vm1.qcow2`, `vm1.img.zst`, `vm1.vmdk.gz`. A disk that holds an image
    itself is never converted: its file is copied as it is, or the export is refused.

    Args:
        image_format: one of `FORMATS`, in place of the one that the name says.

    Raises:
        HeldElsewhereError: the VDI is in use; a snapshot of it can be exported.
        VdiNotFoundError, UsageError, SheepError: no file was made.
    """
    wanted = _export_format(file, check_format(image_format))
    if file == STREAM:
        check_stdout()
    else:
        check_target(file, force)
    found = await access.resolve(source)
    async with unchanging(access, found) as image:
        if kept := await image_copies.check_export(access, found, image, file, wanted):
            return replace(await _export(image, found, file, "raw"), format=kept)
        if wanted not in ("", "raw"):
            if file == STREAM:
                raise UsageError(f"{wanted} cannot be written to a pipe: give a file")
            require("qemu-nbd")
        return await _export(image, found, file, wanted or "raw")


@asynccontextmanager
async def unchanging(access: Access, found: ImageInfo) -> AsyncIterator[Readable]:
    """Open a snapshot, or a VDI as `held` does."""
    if found.tag:
        yield await access.image(found)
        return
    async with held(access, found) as volume:
        yield volume


def _export_format(file: str, chosen: str | None) -> str:
    """Return the format that the user asks for; empty if neither a name nor an option says one."""
    inner = decompressed_name(file)
    named = kind_by_name(inner)
    if chosen is None and named not in ("", *FORMATS):
        raise UsageError(
            f"{shown(file, 255)}: .{suffix_of(inner)} cannot be written; use .qcow2, .vmdk, .raw"
            " or .raw.gz, for example"
        )
    if chosen and named not in ("", chosen):
        note(f"{shown(file, 255)} is written as {chosen}, although its name says {named}")
    return chosen or named


@asynccontextmanager
async def held(access: Access, found: ImageInfo) -> AsyncIterator[OpenImage]:
    """Attach a VDI, so that it cannot change while it is read.

    Raises:
        HeldElsewhereError: it is attached elsewhere.
    """
    async with access.open(found.name) as volume:
        try:
            if isinstance(volume, Volume) and volume.record.doubt:
                await volume.borrow()  # It cannot be attached for use, but may be inspected.
            else:
                await volume.attach()
        except HeldElsewhereError as error:
            raise HeldElsewhereError(f"{error}; make a snapshot and export that") from error
        yield OpenImage(volume)


async def _export(image: Readable, found: ImageInfo, file: str, image_format: str) -> Exported:
    compression = kind if (kind := kind_by_name(file)) in COMPRESSORS else ""
    with progress(str(found), found.allocated or None) as moved:
        if file == STREAM:
            data = await send_image(image, partial(write_all, check_stdout()), moved)
        else:
            async with new_file(file) as (fd, _):
                if compression:
                    async with _compressing(fd, compression) as send:
                        data = await _send_as(image, send, file, image_format, moved)
                else:
                    data = await _write_as(image, fd, file, image_format, moved)
    return Exported(str(found), file, image_format, image.size, data, compression)


@asynccontextmanager
async def _compressing(fd: int, kind: str) -> AsyncIterator[Send]:
    stream = compressor(kind)

    async def send(data: Buffer) -> None:
        await write_all(fd, await trio.to_thread.run_sync(stream.compress, data))

    yield send
    await write_all(fd, await trio.to_thread.run_sync(stream.flush))


async def _send_as(image: Readable, send: Send, file: str, image_format: str, moved: Moved) -> int:
    if image_format == "raw":
        return await send_image(image, send, moved)
    # The other formats cannot be written from start to end.
    with spool_file(os.path.dirname(absolute(file))) as (fd, _):
        stored = await _write_as(image, fd, decompressed_name(file), image_format, moved)
        async with aclosing(read_stream(fd)) as stream:
            async for data in stream:
                await send(data)
    return stored


async def _write_as(image: Readable, fd: int, file: str, image_format: str, moved: Moved) -> int:
    if image_format == "raw":
        os.ftruncate(fd, image.size)
        return await _write_data(image, partial(write_at, fd), moved)
    async with write_image(fd, file, image_format, image.size) as disk:
        return await _write_data(image, disk.write, moved)


@asynccontextmanager
async def image_pieces(image: Readable) -> AsyncIterator[AsyncIterator[Piece]]:
    """Read all data of an image in order, with read-ahead."""

    async def places() -> AsyncGenerator[tuple[int, int]]:
        async with aclosing(image.extents()) as ranges:
            async for start, end in ranges:
                for piece in chunks(start, end):
                    yield piece

    async def read(place: tuple[int, int]) -> Piece:
        return place[0], await read_exactly(image, *place)

    async with in_order(read, places(), IN_FLIGHT) as pieces:
        yield pieces


async def read_exactly(image: Readable, start: int, end: int) -> bytes:
    """Read the range [start, end). Raises SheepError, also on a short read."""
    data = await image.read(start, end - start)
    if len(data) != end - start:
        raise SheepError(f"{len(data)} bytes instead of {end - start} at {start}")
    return data


async def _write_data(
    image: Readable, write: Callable[[int, bytes], Awaitable[None]], moved: Moved
) -> int:
    stored = 0
    async with image_pieces(image) as pieces:
        async for offset, data in pieces:
            for start, part in without_zeros(offset, data):
                await write(start, part)
                stored += len(part)
            moved(len(data))
    return stored


async def send_image(image: Readable, send: Send, moved: Moved) -> int:
    """Send all bytes of an image in order, holes as zeros. Returns how many were data."""
    position = stored = 0

    async def send_zeros(count: int) -> None:
        while count > 0:
            await send(memoryview(_ZEROS)[:count])
            count -= len(_ZEROS)

    async with image_pieces(image) as pieces:
        async for offset, data in pieces:
            await send_zeros(offset - position)
            await send(data)
            position = offset + len(data)
            stored += len(data)
            moved(len(data))
    await send_zeros(image.size - position)
    return stored


# -- comparison -----------------------------------------------------------------------------


@with_access
async def diff(access: Access, older: str, newer: str) -> Differences:
    """Compare two snapshots, or a snapshot and a VDI as it was last flushed; no data is read.

    Raises:
        VdiNotFoundError, SheepError.
    """
    found = [await access.resolve(text) for text in (older, newer)]
    before, after = [await access.image(one) for one in found]
    changes: list[Change] = []
    data = zeros = 0
    async with aclosing(after.changes(before)) as ranges:
        async for change in ranges:
            changes.append(change)
            if change.is_data:
                data += change.end - change.start
            else:
                zeros += change.end - change.start
    return Differences(str(found[0]), str(found[1]), before.size, after.size, changes, data, zeros)
