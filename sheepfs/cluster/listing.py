"""A mount's cache of all names in etcd, refreshed at most once a second.

Always holds:
- A lookup sees every earlier change that was made here or that etcd has reported.
- However many names there are, the mount's other tasks keep running while they are read.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, TypeAlias

import trio

from sheepfs.core.errors import VdiNotFoundError
from sheepfs.core.names import folder_of
from sheepfs.core.records import EntryRecord, MoveRecord, SnapshotRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.entry_records import ROOT
from sheepfs.metadata.snapshot_records import Snapshot
from sheepfs.runtime.turns import in_turns

log = logging.getLogger(__name__)

LIST_FRESH_S = 1.0

AnyRecord: TypeAlias = VdiRecord | SnapshotRecord


class ListedFile(NamedTuple):
    """A file of the mount and its record; of a snapshot, the VDI's name and the tag too."""

    name: str
    record: AnyRecord
    vdi: str
    tag: str = ""


class Entry(NamedTuple):
    """A folder or a symbolic link."""

    name: str
    record: EntryRecord


Item: TypeAlias = ListedFile | Entry


class _Index:
    """What was found at one time, by name, id and folder."""

    def __init__(self) -> None:
        self.by_name: dict[str, Item] = {}
        self.by_id: dict[int, Item] = {}
        self.by_folder: dict[str, list[Item]] = {}

    @classmethod
    async def of(cls, found: Iterable[Item]) -> _Index:
        index = cls()
        await in_turns(index._add, found)
        await in_turns(index._add_to_folder, sorted(index.by_name.keys() - {""}))
        return index

    def _add(self, item: Item) -> None:
        self.by_name[item.name] = self.by_id[item.record.id] = item

    def _add_to_folder(self, name: str) -> None:
        self.by_folder.setdefault(folder_of(name), []).append(self.by_name[name])

    def lost(self) -> set[str]:
        """Return the names whose folder is missing."""
        return {
            item.name
            for folder, items in self.by_folder.items()
            if not isinstance(self.by_name.get(folder), Entry)
            for item in items
        }


class _Found(NamedTuple):
    """What etcd had at one time."""

    vdis: Sequence[tuple[str, VdiRecord, int]]
    snapshots: Sequence[Snapshot]
    entries: Sequence[tuple[str, EntryRecord]]
    move: MoveRecord | None

    async def items(self) -> list[Item]:
        """Return all items, with those of a folder being moved under their new names."""
        items: list[Item] = []
        items += await in_turns(lambda vdi: ListedFile(vdi[0], vdi[1], vdi[0]), self.vdis)
        items += await in_turns(_named, self.snapshots)
        entries = {"": EntryRecord(ROOT, 0o755, 0, 0), **dict(self.entries)}
        items += [Entry(name, record) for name, record in entries.items()]
        if self.move is not None:
            source, target = self.move.source + "/", self.move.target + "/"
            items = [
                item._replace(name=target + item.name.removeprefix(source))
                if item.name.startswith(source)
                else item
                for item in items
            ]
        return items


def _named(snapshot: Snapshot) -> ListedFile:
    return ListedFile(snapshot.file, snapshot.record, snapshot.vdi_name, snapshot.tag)


class NameCache:
    """Names and ids, cached.

    Args:
        on_read: called with all files whenever they were read.
    """

    def __init__(self, catalog: Catalog, on_read: Callable[[list[ListedFile]], None]) -> None:
        self._catalog = catalog
        self._on_read = on_read
        self._index = _Index()
        self._found: _Found | None = None
        """What the index was made of."""
        self._lost: set[str] = set()
        """Names whose folder is missing."""
        self._read_at = float("-inf")
        self._changes = 0
        self._reading = trio.Lock()

    def forget(self) -> None:
        """Invalidate the cache."""
        self._read_at = float("-inf")
        self._changes += 1

    async def names(self) -> dict[str, Item]:
        """Return all items by name; concurrent callers share one read."""
        async with self._reading:
            if trio.current_time() - self._read_at > LIST_FRESH_S:
                asked_at, changes = trio.current_time(), self._changes
                self._index = await self._read()
                if changes == self._changes:  # Else what was read may be older than a change.
                    self._read_at = asked_at
                named = self._index.by_name.values()
                self._on_read([item for item in named if isinstance(item, ListedFile)])
            return self._index.by_name

    async def _read(self) -> _Index:
        """Read all that can be reached through its folders."""
        for is_last in (False, True):
            found = await self._read_once()
            if found == self._found:
                return self._index
            index = await _Index.of(await found.items())
            lost = index.lost()
            # A folder may have been renamed between two of the readings.
            if is_last or lost <= self._lost:
                break
        for name in lost - self._lost:
            log.warning("%r is left out: its folder is not there. mkdir brings it back", name)
        self._lost = lost
        if lost:
            kept = [item for name, item in index.by_name.items() if name not in lost]
            index = await _Index.of(kept)
        self._found = found
        return index

    async def _read_once(self) -> _Found:
        catalog = self._catalog
        return _Found(
            await catalog.vdis.all(),
            await catalog.snapshots.all(),
            await catalog.entries.all(),
            await catalog.moves.current(),
        )

    async def in_folder(self, folder: str) -> list[Item]:
        """Return all in a folder, by name."""
        await self.names()
        return self._index.by_folder.get(folder, [])

    async def get(self, name: str) -> Item | None:
        """Find a file, folder or link."""
        return (await self.names()).get(name)

    async def by_name(self, name: str) -> Item:
        """Find a file, folder or link. Raises VdiNotFoundError."""
        found = await self.get(name)
        if found is None:
            raise VdiNotFoundError(f"there is no disk {name!r}")
        return found

    async def by_id(self, item: int) -> Item:
        """Find a file, folder or link by its id. Raises VdiNotFoundError."""
        await self.names()
        found = self._index.by_id.get(item)
        if found is None:
            raise VdiNotFoundError(f"there is no disk with id {item}")
        return found
