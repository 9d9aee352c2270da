"""The implementation of `sheepctl vdi backup|restore`.

Always holds:
- No VDI is touched before the whole stream is verified.
- An increment is applied only to its exact base: a VDI that is unchanged since the snapshot with
  the base's identity and digest. It is applied wholly or not at all (switching.py).
"""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial

import trio

from sheepfs.admin.base.text import command, printable
from sheepfs.admin.disks.image_disks import name_like
from sheepfs.admin.repair import doubts
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.access import (
    IN_FLIGHT,
    ORIGIN,
    Access,
    ImageInfo,
    VolumeWriter,
    check_new,
    chunks,
)
from sheepfs.admin.transfer.backup_stream import (
    MAGIC,
    BackupError,
    BackupHeader,
    BackupReader,
    BackupWriter,
    Data,
    Part,
    Totals,
    Zeros,
    pack,
)
from sheepfs.admin.transfer.disk_settings import DiskSettings
from sheepfs.admin.transfer.file_copy import CHUNK
from sheepfs.admin.transfer.files import (
    STREAM,
    check_stdout,
    check_target,
    file_errors,
    is_seekable,
    new_file,
    open_input,
    read_at,
    read_some,
    read_stream,
    spool,
    spool_file,
    write_all,
)
from sheepfs.admin.transfer.image_formats import FORMATS, HEAD, identify, shown
from sheepfs.admin.transfer.images import incoming, read_exactly
from sheepfs.admin.transfer.opening import with_access
from sheepfs.admin.transfer.switching import NewState, replacement, settle
from sheepfs.admin.transfer.verification import Unreadable
from sheepfs.core.backend import OpenVolume
from sheepfs.core.ebs_ids import SNAPSHOT, is_id
from sheepfs.core.errors import CorruptError, SheepError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.names import check_tag, split_name
from sheepfs.runtime.callbacks import read_bytes
from sheepfs.runtime.feedback import Moved, note, progress
from sheepfs.runtime.tasks import in_order
from sheepfs.runtime.units import format_size
from sheepfs.volume.stored_image import Change, Image

_BATCH = 1 << 20


# -- backup ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class BackedUp:
    """Outcome of a backup; bytes."""

    source: str
    since: str
    file: str
    data: int
    """Of the snapshot, before compression."""
    zeros: int
    length: int
    """Of the stream."""

    def __str__(self) -> str:
        since = f" since {self.since}" if self.since else ""
        return (
            f"Backed up {self.source}{since} to {self.file}:"
            f" {format_size(self.data)} of data in {format_size(self.length)}"
        )


@with_access
async def backup(
    access: Access,
    source: str,
    file: str,
    *,
    since: str | None = None,
    compress: bool = False,
    force: bool = False,
    data_only: bool = False,
) -> BackedUp:
    """Write a snapshot (`NAME@TAG`), or what changed since another one, to a file or `-`.

    Args:
        data_only: leave out what releases up to 0.2.0 cannot read.

    Raises:
        VdiNotFoundError, UsageError, SheepError: no file was made.
    """
    found = await _find_snapshot(access, source)
    await doubts.check_may_back_up(access.connection.catalog, found.vdi)
    base = await _find_base_snapshot(access, found, since) if since is not None else None
    if base is not None and (base.vdi != found.vdi or base.snapshot == found.snapshot):
        raise UsageError(f"--since {base}: this is not another snapshot of {found.name}")
    header = await _header(access, found, base, data_only)
    image = await access.image(found)
    older = await access.image(base) if base else None
    total = found.allocated if older is None else None
    writer = BackupWriter(header)
    with progress(str(found), total or None) as moved:

        async def send(fd: int) -> int:
            length = 0
            batch = bytearray()
            async with _records(image, older, writer, compress) as records:
                async for done, record in records:
                    batch += record
                    # Many small changes make many small records: batch their writes.
                    if len(batch) >= _BATCH:
                        await write_all(fd, batch)
                        length += len(batch)
                        batch = bytearray()
                    moved(done)
            await write_all(fd, batch)
            return length + len(batch)

        if file == STREAM:
            length = await send(check_stdout())
        else:
            check_target(file, force)
            async with new_file(file) as (fd, _):
                length = await send(fd)
    totals = writer.totals()
    base_name = str(base) if base else ""
    return BackedUp(str(found), base_name, file, totals.data, totals.zeros, length)


async def _header(
    access: Access, found: ImageInfo, base: ImageInfo | None, data_only: bool
) -> BackupHeader:
    header = BackupHeader(
        cluster=access.cluster,
        name=found.name,
        vdi=found.vdi,
        tag=found.tag,
        snapshot=found.snapshot,
        size=found.size,
        copies=found.copies,
        created=found.created,
        base_tag=base.tag if base else "",
        base_snapshot=base.snapshot if base else 0,
    )
    if data_only:
        return header
    if base and access.identity(base) != header.base_identity:
        header = replace(header, base_origin=access.identity(base))
    # Also for a full stream, which does not carry it: a new chain relies on nothing noted before.
    # An increment does without, if the cluster has lost an object that it does not need.
    with suppress(*digests.UNREADABLE):
        digest = await digests.compute(access, found, base)
        if base:
            header = replace(header, digest=digest)
            header = replace(header, base_digest=await digests.of_snapshot(access, base))
    settings = await access.settings(found)
    return replace(header, settings=None if settings == DiskSettings() else settings)


async def _find_snapshot(access: Access, text: str) -> ImageInfo:
    if ("@" in text or is_id(text, SNAPSHOT)) and (found := await access.resolve(text)).tag:
        return found
    raise UsageError(f"{text} names no snapshot: give NAME@TAG")


async def _find_base_snapshot(access: Access, newer: ImageInfo, text: str) -> ImageInfo:
    """As with `zfs send -i`, a tag alone is one of the same VDI."""
    for each in await access.snapshots(newer):
        if each.tag == text.removeprefix("@"):
            return each
    return await _find_snapshot(access, newer.name + text if text.startswith("@") else text)


@asynccontextmanager
async def _records(
    image: Image, older: Image | None, writer: BackupWriter, compress: bool
) -> AsyncIterator[AsyncIterator[tuple[int, bytes]]]:
    """Yield (bytes of the image, record of the stream), read ahead."""

    async def all_data() -> AsyncGenerator[Change]:
        async with aclosing(image.extents()) as extents:
            async for start, end in extents:
                yield Change(start, end, True)

    async def changes() -> AsyncGenerator[Change]:
        async with aclosing(image.changes(older) if older else all_data()) as found:
            async for change in found:
                if not change.is_data:
                    yield change
                    continue
                for first, last in chunks(change.start, change.end):
                    yield Change(first, last, True)

    async def read(change: Change) -> tuple[Change, bytes, bytes]:
        if not change.is_data:
            return change, b"", b""
        data = await read_exactly(image, change.start, change.end)
        # In threads, so that zlib runs on all cores.
        packed = await trio.to_thread.run_sync(pack, data) if compress else b""
        return change, data, packed

    async def records(
        pieces: AsyncIterator[tuple[Change, bytes, bytes]],
    ) -> AsyncGenerator[tuple[int, bytes]]:
        yield 0, writer.header()
        async for change, data, packed in pieces:
            if change.is_data:
                yield len(data), writer.data(change.start, data, packed)
            else:
                yield 0, writer.zeros(change.start, change.end - change.start)
        yield 0, writer.end()

    async with (
        in_order(read, changes(), IN_FLIGHT) as pieces,
        aclosing(records(pieces)) as result,
    ):
        yield result


# -- restore --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Restored:
    """Outcome of a restore; bytes."""

    name: str
    tag: str
    since: str
    """The base's tag in the VDI; empty for a full restore."""
    size: int
    data: int
    zeros: int

    def __str__(self) -> str:
        since = f" on {self.since}" if self.since else ""
        return (
            f"Restored {self.name}{since}: {format_size(self.data)} of data; it is"
            f" snapshot {self.tag} now"
        )


@with_access
async def restore(
    access: Access,
    file: str,
    name: str,
    *,
    copies: int | None = None,
    device_class: str | None = None,
) -> Restored:
    """Create a VDI from a full backup, or apply an increment to an existing one.

    The result has a snapshot with the backup's tag: the base for the next increment.

    Args:
        file: path, or `-` for standard input.
        copies: of a new VDI; None: as many as the original had.
        device_class: of a new VDI; None: the default of its folder.

    Raises:
        BackupError: the stream is damaged or incomplete; nothing was touched.
        UsageError, SheepError: the VDI is unchanged, or has all of the increment.
    """
    with open_input(file) as fd:
        seekable = is_seekable(fd)
        with nullcontext((fd, "")) if seekable else spool_file() as (source, folder):
            if seekable:
                header, totals = await _verify(source, file)
            else:
                header, totals = await _spool_and_verify(fd, source, folder, file)
            stream = _Verified(source, file, header, totals)
            if header.base_identity:
                if copies is not None:
                    raise UsageError(
                        "an increment changes an existing disk: --copies cannot be chosen"
                    )
                if device_class is not None:
                    raise UsageError(
                        "an increment changes an existing disk: --class cannot be chosen"
                    )
                return await _restore_increment(access, stream, name)
            return await _restore_full(access, stream, name, copies, device_class)


@dataclass(frozen=True, slots=True)
class _Verified:
    """A stream in a file, verified from start to end."""

    fd: int
    file: str
    header: BackupHeader
    totals: Totals

    async def apply(self, volume: OpenVolume, name: str) -> str:
        """Write all records and make them durable; return the digest to expect, if it is known."""
        hasher = None if self.header.base_identity else digests.Hasher()
        writer = VolumeWriter(volume, name)
        async with _reading(self.fd, self.file, name) as parts:
            async for part in parts:
                if isinstance(part, Data):
                    await writer.write(part.offset, part.data)
                    if part.offset % BLOCK_SIZE:  # The format allows what sheepfs never writes.
                        hasher = None
                    elif hasher:
                        hasher.add(part.offset, part.data)
                elif isinstance(part, Zeros):
                    await volume.punch(part.offset, part.length)
                elif part not in (self.header, self.totals):
                    raise BackupError(f"{self.file} was replaced while it was read")
        await writer.flush()
        return digests.total(hasher.finish()) if hasher else self.header.digest


@asynccontextmanager
async def _reading(fd: int, file: str, title: str) -> AsyncIterator[AsyncIterator[Part]]:
    """Parse a file from its start to its end. Iterating raises BackupError."""

    async def parts(moved: Moved) -> AsyncGenerator[Part]:
        reader = BackupReader()
        offset = 0
        with _naming(file):
            with file_errors(file):
                while data := await read_at(fd, offset, CHUNK):
                    if not offset:
                        _check_start(data)
                    offset += len(data)
                    # One part at a time: a few bytes may decompress to a lot of memory.
                    for part in reader.feed(data):
                        yield part
                    moved(len(data))
            reader.finish()

    with progress(title, os.fstat(fd).st_size or None) as moved:
        async with aclosing(parts(moved)) as result:
            yield result


@contextmanager
def _naming(file: str) -> Iterator[None]:
    try:
        yield
    except BackupError as error:
        raise type(error)(f"{printable(file)}: {error}") from error


def _check_start(data: bytes) -> None:
    """Say what to do with a file that is known to be something else than a backup."""
    if data.startswith(MAGIC) or (kind := identify(data[:HEAD])) == "raw":
        return
    advice = "unpack it first, or " if kind not in FORMATS else ""
    raise BackupError(f"this is not a backup but {kind}: {advice}use `sheepctl vdi import`")


async def _verify(fd: int, file: str) -> tuple[BackupHeader, Totals]:
    found: list[BackupHeader | Totals] = []
    async with _reading(fd, file, f"checking {file}") as parts:
        found += [part async for part in parts if isinstance(part, BackupHeader | Totals)]
    header, totals = found
    if not isinstance(header, BackupHeader) or not isinstance(totals, Totals):
        raise BackupError(f"{file} is not understood")
    check_tag(header.tag)
    return header, totals


async def _spool_and_verify(
    fd: int, target: int, folder: str, file: str
) -> tuple[BackupHeader, Totals]:
    """Spool a pipe to a file; stop at the first error in the stream."""
    reader = BackupReader()

    async def take(data: bytes) -> None:
        for _ in reader.feed(data):
            pass
        await spool(target, folder, data)

    async with aclosing(read_stream(fd)) as stream:
        with _naming(file):
            _check_start(data := await read_some(fd))
            await take(data)
            if data:
                note(f"{file} is a pipe: it is kept in {folder} until all of it is verified")
            async for data in stream:
                await take(data)
            reader.finish()
    return await _verify(target, file)


async def _restore_full(
    access: Access, stream: _Verified, name: str, copies: int | None, device_class: str | None
) -> Restored:
    header = stream.header
    name = name if access.exact_names else name_like(header.name, name)
    name = await check_new(access, name, is_full=True)
    copies = header.copies if copies is None else copies
    async with incoming(access, name, header.size, copies, device_class) as temporary:
        async with access.open(temporary) as volume, access.unlinked(temporary, volume):
            digest = await stream.apply(volume, name)
        if header.settings is not None:
            await access.apply(temporary, header.settings)
        await access.snapshot_restored(temporary, header.tag, header.identity)
        await digests.check(access, digest, None, await access.find(temporary, header.tag))
    return _outcome(stream, name, "")


def _outcome(stream: _Verified, name: str, since: str) -> Restored:
    header, totals = stream.header, stream.totals
    return Restored(name, header.tag, since, header.size, totals.data, totals.zeros)


async def _restore_increment(access: Access, stream: _Verified, name: str) -> Restored:
    header = stream.header
    vdi, tag = split_name(name)
    if tag:
        raise UsageError(f"{name} is a snapshot: those never change; give the disk's name")
    found = await access.find(vdi)
    was_interrupted = await settle(access, found)
    snapshots = await access.snapshots(found)
    if taken := next((each for each in snapshots if each.tag == header.tag), None):
        is_finished = was_interrupted and access.identity(taken) == header.identity
        is_finished = is_finished and await digests.may_hold(access, taken, header.digest)
        if is_finished and await _is_unchanged(access, found, taken):
            return _outcome(stream, found.name, header.base_tag)
        raise UsageError(f"{found.name} has a snapshot {header.tag!r} already")
    base = await _find_base(access, found, snapshots, header)
    lost = await access.unreadable(base)
    if lost.is_map_hit:
        raise _damaged(base)
    async with access.open(found.name) as volume:
        await volume.attach()
        if not await _is_unchanged(access, found, base):
            rollback = command("sheepctl vdi rollback", base.name, base.tag)
            raise UsageError(
                f"{found.name} was written to since {base}, on which this backup builds. To go"
                f" back to that and lose what was written: {rollback}"
            )
        # A clone has its snapshot's pool. Only an empty VDI gets another and stays unchanged.
        start = None if base.pool != found.pool and await _is_empty(access, base) else base
        new = NewState(header.tag, header.identity, header.settings, stays=True)
        check = partial(digests.check, access, header.digest, start)
        async with replacement(access, found, start, new, check=check) as clone:
            await _fill(clone.volume, stream, base, lost)
    return _outcome(stream, found.name, base.tag)


async def _is_unchanged(access: Access, found: ImageInfo, since: ImageInfo) -> bool:
    return await (await access.image(found)).is_same_map(await access.image(since))


async def _is_empty(access: Access, found: ImageInfo) -> bool:
    async with aclosing((await access.image(found)).extents()) as extents:
        return await anext(extents, None) is None


async def _fill(clone: OpenVolume, stream: _Verified, base: ImageInfo, lost: Unreadable) -> None:
    size = stream.header.size
    try:
        if size != clone.size:
            await clone.resize(size)
        await stream.apply(clone, base.name)
        # The increment may have replaced all that was lost.
        for at in sorted(index * OBJECT_SIZE for index in lost.indexes):
            if at < size:
                await read_bytes(clone, at, min(OBJECT_SIZE, size - at))
    except SheepError as error:
        if lost and error.errno == errno.EIO:
            raise _damaged(base) from error
        raise


def _damaged(base: ImageInfo) -> CorruptError:
    return CorruptError(
        f"{base} is damaged, and this increment cannot repair it: restore the full backup and its"
        " increments under another name. sheepctl cluster damage lists what is damaged"
    )


async def _find_base(
    access: Access, found: ImageInfo, snapshots: Sequence[ImageInfo], header: BackupHeader
) -> ImageInfo:
    """Find the snapshot that an increment builds on, by identity and content (UsageError)."""
    bases = {header.base_identity, header.base_origin} - {""}
    fitting = [
        snapshot
        for snapshot in snapshots
        if f"{access.cluster}/{snapshot.vdi}/{snapshot.snapshot}" in bases
        or snapshot.attributes.get(ORIGIN) in bases
    ]
    if not fitting:
        wanted = shown(f"{header.name}@{header.base_tag}", 255)
        raise UsageError(
            f"{found.name} has no snapshot that is {wanted} (id"
            f" {header.base_snapshot} of cluster {shown(header.cluster)}), on which this increment"
            " builds: restore that backup first"
        )
    for snapshot in sorted(fitting, key=lambda each: -each.snapshot):
        if await digests.may_hold(access, snapshot, header.base_digest):
            return snapshot
    raise UsageError(
        f"{fitting[-1]} has the id of this increment's base, but other contents, as after a cluster"
        " was rolled back: restore a new full backup"
    )
