"""Finding one name, id or small folder of the mount without listing all names.

Always holds: the answer is the one that a whole listing (listing.py) would give, and as fresh.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from math import inf

import trio

from sheepfs.cluster.listing import LIST_FRESH_S, Entry, Item, ListedFile, NameCache
from sheepfs.core.errors import ProtocolError, SnapshotNotFoundError, UsageError, VdiNotFoundError
from sheepfs.core.names import (
    DELETED,
    check_tag,
    check_vdi_name,
    folder_of,
    snapshot_file,
    split_name,
)
from sheepfs.core.records import EntryRecord, RetiredRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.entry_records import ROOT

REMEMBERED = 20_000
SMALL_FOLDER = 32
NAMES_PER_READ = 20
"""A listing takes about as long for so many names as one read of etcd does."""
FREE_READS = 50


class _NeedsListingError(Exception):
    """Only a whole listing can answer, as while a folder is moved; or it is cheaper."""


class Lookups(NameCache):
    """A name cache that reads only what it is asked for."""

    def __init__(self, catalog: Catalog, on_read: Callable[[list[ListedFile]], None]) -> None:
        super().__init__(catalog, on_read)
        self._recent: dict[str, Item | None] = {}
        self._recent_at = -inf
        self._reads = 0
        """Since `_recent_at`."""
        self._seen: dict[int, Item] = {}
        """By id, however old: it says where to look."""
        self._tickets = count(1)
        self._noted: dict[int, int] = {}
        """By id, the ticket of the read behind `_seen`: reads may overtake each other."""

    def forget(self) -> None:
        """Invalidate the cache."""
        super().forget()
        self._recent_at = -inf

    def forget_item(self, item: int) -> None:
        """Invalidate the cache, and drop the note of where a deleted item was."""
        self._seen.pop(item, None)
        self._noted.pop(item, None)
        self.forget()

    async def get(self, name: str) -> Item | None:
        """Find a file, folder or link."""
        with suppress(_NeedsListingError):
            return await self._get(name)
        return await super().get(name)

    async def by_id(self, item: int) -> Item:
        """Find a file, folder or link by its id. Raises VdiNotFoundError."""
        with suppress(_NeedsListingError, ProtocolError):
            self._cache()
            last = self._seen.get(item) or self._index.by_id.get(item)
            found = await self._get(last.name if last else "") if last or item == ROOT else None
            if not (found and found.record.id == item):
                name = await self._name_of(item, last)
                if name is None:
                    raise VdiNotFoundError(f"there is no disk with id {item}")
                self._recent.pop(name, None)
                found = await self._get(name)
            if found and found.record.id == item:
                return found
        return await super().by_id(item)

    async def in_folder(self, folder: str) -> list[Item]:
        """Return all in a folder, by name."""
        with suppress(_NeedsListingError, ProtocolError):
            if folder:
                return await self._in_small_folder(folder)
        return await super().in_folder(folder)

    def _cache(self) -> dict[str, Item | None]:
        """Return the recent answers. Taken before a read, a `forget` during it voids the read."""
        now, listed = trio.current_time(), len(self._index.by_name)
        if now - self._recent_at > LIST_FRESH_S:
            self._recent, self._recent_at, self._reads = {}, now, 0
        is_walking = listed and self._reads > FREE_READS + listed / NAMES_PER_READ
        if is_walking or now - self._read_at <= LIST_FRESH_S:
            raise _NeedsListingError
        return self._recent

    async def _get(self, name: str) -> Item | None:
        cache = self._cache()
        if name not in cache:
            self._reads += 1
            ticket = next(self._tickets)
            try:
                found = await self._read_one(name) if _is_valid(name) else None
            except SnapshotNotFoundError:
                found = None
            except ProtocolError as error:
                self._catalog.records.leave_out(name, error)
                found = None
            self._note(cache, name, found, ticket)
        return cache[name]

    def _note(
        self, cache: dict[str, Item | None], name: str, found: Item | None, ticket: int
    ) -> None:
        if found and self._noted.get(found.record.id, 0) > ticket:
            cache.setdefault(name, found)
            return
        cache[name] = found
        if found:
            if len(self._seen) >= REMEMBERED:
                self._seen.clear()
                self._noted.clear()
            self._seen[found.record.id], self._noted[found.record.id] = found, ticket
        if isinstance(found, ListedFile):
            self._on_read([found])

    async def _read_one(self, name: str) -> Item | None:
        keys, folder = self._catalog.keys, folder_of(name)
        wanted = keys.vdi(name), keys.entry(name), keys.entry(folder), keys.moving
        there = {kv.key: kv.value for kv in (await self._catalog.store.read(wanted, (), 0)).found}
        vdi, entry, parent, moving = map(there.get, wanted)
        if folder and moving is not None:
            raise _NeedsListingError
        if folder and parent is None:
            return None
        if entry is not None:
            return Entry(name, EntryRecord.decode(entry))
        if not name:
            return Entry(name, EntryRecord(ROOT, 0o755, 0, 0))
        if "@" in name:
            snapshot = await self._catalog.snapshots.get(*split_name(name))
            return ListedFile(name, snapshot.record, snapshot.vdi_name, snapshot.tag)
        return None if vdi is None else ListedFile(name, VdiRecord.decode(vdi), name)

    async def _name_of(self, item: int, last: Item | None) -> str | None:
        """Return the present name of an id; `last` tells its kind."""
        catalog = self._catalog
        if not catalog.snapshots.knows(item):
            with suppress(VdiNotFoundError):
                name, _, _ = await catalog.vdis.find(item)
                return None if name.startswith(DELETED) else name
            if last and isinstance(last.record, VdiRecord):
                return None
            entries = (name for name, record in await catalog.entries.all() if record.id == item)
            if (found := next(entries, None)) or isinstance(last, Entry):
                return found
        snapshot = await catalog.snapshots.find(item)
        return snapshot.file if snapshot else None

    async def _in_small_folder(self, folder: str) -> list[Item]:
        cache, catalog, keys = self._cache(), self._catalog, self._catalog.keys
        kinds = keys.entries, keys.vdis, keys.retired
        below = [f"{kind}{folder}/" for kind in kinds]
        ticket = next(self._tickets)
        reading = await catalog.store.read([keys.moving], below, 0)
        if reading.found or reading.total > SMALL_FOLDER:
            raise _NeedsListingError
        self._reads += 1 + reading.total
        items: list[Item] = []
        for kv in reading.changed:
            kind = next(filter(kv.key.startswith, kinds))
            name = kv.key.removeprefix(kind)
            if folder_of(name) != folder or "@" in name or not _is_valid(name):
                continue
            if kind == keys.entries:
                items.append(Entry(name, EntryRecord.decode(kv.value)))
                continue
            if kind == keys.vdis:
                items.append(ListedFile(name, VdiRecord.decode(kv.value), name))
            vdi = items[-1].record.id if kind == keys.vdis else RetiredRecord.decode(kv.value).vdi
            items += [
                ListedFile(snapshot_file(name, each.tag), each.record, name, each.tag)
                for each in await catalog.snapshots.of(vdi)
            ]
        for item in items:
            self._note(cache, item.name, item, ticket)
        return sorted(items, key=lambda item: item.name)


def _is_valid(name: str) -> bool:
    """Return whether a listing could show a name: `vm1.raw@daily` is no file, for example."""
    vdi, tag = split_name(name)
    try:
        if name:
            check_vdi_name(vdi)
        if "@" in name:
            check_tag(tag)
    except UsageError:
        return False
    return not tag or snapshot_file(vdi, tag) == name
