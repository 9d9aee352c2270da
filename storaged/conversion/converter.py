"""Converts old files at their first use or in the background (docs/internals/conversion.md).

Always holds:
- While an object has its old file, its records mean nothing, and the caller leaves them alone. The
  file goes once they are durable, and `is_old` is true until that is durable too.
- Heirs share from a base's *staged* record, which never changes and stays until its family has no
  file. So the base itself may be written or deleted, and its file need not wait for them.
- At most `AT_ONCE` files are being copied, and one of each family.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple, Protocol, TypeVar

import trio

from sheepfs.core.errors import ObjectNotFoundError, SheepError, StaleObjectError
from sheepfs.core.geometry import OBJECT_SIZE, RETIRED, layer_of
from sheepfs.core.stripes import is_pack
from storaged.conversion import inventory
from storaged.conversion.inventory import END, STAGED, OldFile, Role
from storaged.conversion.notes import ANY_VERSION, Note, forgetting
from storaged.conversion.old_directory import Meta, OldDirectory
from storaged.conversion.translation import Translation, staging
from storaged.segments.rows import Delete, Row, Stat, Table
from storaged.segments.store import SegmentStore
from storaged.store.disk import DiskHealth
from storaged.store.entry import sibling
from storaged.store.format import MAX_BASES

AT_ONCE = 4
BORROW = 15 / 16
"""Of the reserve, for a first use: as much as for any request, since all wait for it (I14).
The background gets none: pages are not paid back, so it would use the reserve up."""
_Result = TypeVar("_Result")


class Work(Protocol):
    """Runs blocking work beside the loop: the daemon's `DiskWork`."""

    async def read(self, work: Callable[..., _Result], *arguments: Any) -> _Result: ...
    async def write(self, work: Callable[..., _Result], *arguments: Any) -> _Result: ...


class Converted(NamedTuple):
    """What a file has become. With a `note`, `stat` is that of its evidence."""

    name: int
    stat: Stat
    note: Note | None


class Converter:
    """For the event loop. Methods raise DiskError, or ShortageError: then try again later.

    **Durability**: all is durable on return. **Cancellation**: as a crash, so only at a stop.
    `on_converted` is called in the step in which a name stops being old.
    """

    def __init__(
        self, old: OldDirectory, store: SegmentStore, health: DiskHealth, work: Work
    ) -> None:
        self._old, self._files, self._disk = old, old.files, old.disk
        self._store, self._health, self._work = store, health, work
        self._locks: dict[int, trio.Lock] = defaultdict(trio.Lock)
        self._limit = trio.Semaphore(AT_ONCE)
        self._file = old.files.named
        self.on_converted: Callable[[Converted], None] = lambda converted: None

    def is_old(self, name: int) -> bool:
        """Return whether a name needs `convert` before the store may be asked about it."""
        return self._file(name) is not None

    async def convert(self, name: int) -> None:
        """Convert an object or a copy in quarantine, if it is old."""
        async with self._turn(name):
            if file := self._file(name):
                await self._convert(file, BORROW)

    async def staged(self, oid: int) -> Table | None:
        """Return the record with the data that an object or retired base had as a file, if any."""
        async with self._turn(oid):
            return await self._stage(oid, BORROW)

    async def delete(self, name: int, prev: int) -> None:
        """Do as a `Delete` row, to an old object or a new one, without copying anything (I18)."""
        async with self._turn(name):
            file = self._file(name)
            if file and (version := (await self._work.read(self._old.meta, file)).version) > prev:
                raise StaleObjectError(f"{file.path} has version {version}", version)
            await self._clear(name, ANY_VERSION if file else prev)
            await _ask(self._store.flush)
            if file and await self._is_base(file):
                await self._work.write(
                    self._change, self._disk.rename, file.path, file.path + RETIRED
                )
                self._files.retire(file)
            elif file:
                await self._remove(file)

    async def step(self) -> bool:
        """Free or convert one more file; if there is none, remove the old logs and return False."""
        if path := next(iter(self._old.removed), None):
            await self._work.write(self._change, self._disk.unlink, path)
            self._old.removed.discard(path)
            return True
        if file := self._files.first():
            async with self._turn(file.oid):
                if file in self._files.with_id(file.oid):
                    await self._convert(file)
            return True
        while left := await _ask(self._store.list, range(STAGED, END), 64):
            await self._apply(Delete(each.name, ANY_VERSION) for each in left)
        await _ask(self._store.flush)
        for path in self._old.logs:
            await self._work.write(self._change, self._disk.unlink, path)
        return False

    def _has_relatives(self, file: OldFile) -> bool:
        return any(each.name and each != file for each in self._files.family(file.oid))

    @asynccontextmanager
    async def _turn(self, name: int) -> AsyncIterator[None]:
        async with self._locks[inventory.bucket_of(name)], self._limit:
            yield

    async def _convert(self, file: OldFile, borrow: float = 0) -> None:
        old, read, layer = self._old, self._work.read, layer_of(file.oid)
        meta = await read(old.meta, file)
        staged = {}
        for base in await self._bases(file, meta):
            if table := await self._stage(sibling(file.oid, base), borrow):
                staged[base] = table
        if await self._is_base(file):
            await self._stage(file.oid, borrow)
        # Its heirs may be gone by now, but they have moved its data.
        if file.group and (table := await self._table(STAGED + file.oid)):
            staged[layer] = table
            meta = meta._replace(changed=table.stat.changed)  # The punch has changed the file's.
        converted = None
        if name := file.name:
            own = {} if file.group and layer in staged else await read(old.blocks, file)
            rows = await read(Translation(file, meta, own, staged).rows, name)
            await self._clear(name, ANY_VERSION)
            await self._apply(rows, borrow)
            note = meta.note if meta.note.row(name) in rows else None
            (stat,) = await _ask(self._store.stat, [note.evidence(name) if note else name])
            if isinstance(stat, SheepError):
                raise stat
            converted = Converted(name, stat, note)
        await _ask(self._store.flush)
        await self._remove(file, converted)

    async def _bases(self, file: OldFile, meta: Meta) -> list[int]:
        """Return the layers that a file inherits from; if that is lost, the nearest older ones."""
        if (layers := _named(meta)) is not None:
            return sorted(layers)
        layers = {layer_of(each.oid) for each in self._files.family(file.oid)}
        layers.update(map(layer_of, await _ask(self._store.family, file.oid)))
        return sorted(filter(layer_of(file.oid).__gt__, layers), reverse=True)[:MAX_BASES]

    async def _is_base(self, file: OldFile) -> bool:
        """Return whether an old file may inherit from this one. Reads a family's headers once."""

        def survey() -> bytes:
            files, named = list(self._files.family(file.oid)), set[int]()
            for meta in (self._old.meta(each) for each in files if each.name):
                # What cannot be read now may be readable at its own turn.
                layers = _named(meta) if meta.sources else None
                named.update((layer_of(f.oid) for f in files) if layers is None else layers)
            return bytes(
                Role.BASE if f.group and layer_of(f.oid) in named else Role.LEAF for f in files
            )

        if not self._has_relatives(file):
            return False
        if self._files.role(file) == Role.UNKNOWN:
            self._files.set_roles(file.oid, await self._work.read(survey))
        return self._files.role(file) == Role.BASE

    async def _stage(self, oid: int, borrow: float) -> Table | None:
        """Move a base's data into the store, unless it is there; None if the base is missing."""
        name, old = STAGED + oid, self._old
        file = self._file(oid) or next((f for f in self._files.with_id(oid) if f.group), None)
        if (table := await self._table(name)) or not file:
            return table
        row = await self._work.read(lambda: staging(name, old.meta(file), old.blocks(file)))
        await self._apply([row], borrow)
        await _ask(self._store.flush)
        await self._work.write(self._change, self._punch, file.path)
        return await self._table(name)

    async def _table(self, name: int) -> Table | None:
        table: Table | None = None
        with suppress(ObjectNotFoundError):
            table = await _ask(self._store.table, name)
        return table

    async def _remove(self, file: OldFile, converted: Converted | None = None) -> None:
        """Unlink a file; with its family's last heir go the retired and the staged bases."""
        is_last = not self._has_relatives(file)
        for each in dict.fromkeys([file, *(self._files.family(file.oid) if is_last else ())]):
            await self._work.write(self._change, self._disk.unlink, each.path)
            self._files.remove(each)
            if converted and each == file:
                self.on_converted(converted)
        if is_last:
            names = await _ask(self._store.family, file.oid)
            await self._apply(Delete(name, ANY_VERSION) for name in names if STAGED <= name < END)

    async def _clear(self, name: int, prev: int) -> None:
        await self._apply([Delete(name, prev), *forgetting(name)])

    async def _apply(self, rows: Iterable[Row], borrow: float = 0) -> None:
        for row in rows:  # One by one: none may follow one that was refused.
            if error := (await _ask(self._store.apply, [row], borrow=borrow))[0]:
                raise error

    def _punch(self, path: str) -> None:
        fd = self._disk.open(path)
        try:
            self._disk.punch(fd, 0, OBJECT_SIZE)
            self._health.sync(self._disk.fdatasync, fd)
        finally:
            self._disk.close(fd)

    def _change(self, call: Callable[..., None], path: str, *more: str) -> None:
        """Change a file, if it is there, and sync its directory. Blocks."""
        try:
            with suppress(FileNotFoundError):
                self._health.insist(call, path, *more)
        except OSError as error:
            raise self._health.refuse(error, path) from error
        self._health.sync(self._disk.fsync_dir, path.rpartition("/")[0])


def _named(meta: Meta) -> set[int] | None:
    """Return the layers that a file has blocks in; None if they have to be searched."""
    if not meta.sources:
        return None if any(meta.table) else set()
    numbers, layers = meta.sources
    return {layers[n - 1] for n in set(numbers) if n and not is_pack(layers[n - 1])}


async def _ask(operation: Callable[..., None], *arguments: object, **options: object) -> Any:
    """Return the reply to an operation of the store, or raise it."""
    send, receive = trio.open_memory_channel[Any](1)
    operation(*arguments, send.send_nowait, **options)
    if isinstance(reply := await receive.receive(), SheepError):
        raise reply
    return reply
