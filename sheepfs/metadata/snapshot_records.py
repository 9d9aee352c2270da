"""The snapshots of a cluster: their records in etcd. Taking one is up to the VDI's holder.

Always holds: deleting a snapshot rewrites `vdi-names/<id>`; vdi_names.py explains why.
Source: docs/internals/snapshots.md.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from sheepfs.core.errors import (
    ProtocolError,
    SnapshotExistsError,
    SnapshotNotFoundError,
    SnapshotProtectedError,
)
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import OWN_TAG, check_tag, snapshot_file
from sheepfs.core.quoting import command
from sheepfs.core.records import NameRecord, SnapshotRecord, VdiRecord
from sheepfs.core.snapshot_lock import SnapshotLock
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.transactions import Draft, Records
from sheepfs.metadata.trash_records import TRASH_KEEP_S, TrashRecords
from sheepfs.metadata.vdi_names import VdiNames
from sheepfs.runtime.turns import in_turns

REMEMBERED = 250_000
"""Snapshots whose VDI is remembered."""
RESTRICTED_BYTES_AT_ONCE = 128 << 10


def _day(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def check_deletable(file: str, record: SnapshotRecord) -> None:
    """Raise SnapshotProtectedError if a snapshot is protected, or locked."""
    if record.protected:
        unprotect = command("sheepctl snapshot unprotect", file)
        raise SnapshotProtectedError(f"snapshot {file!r} is protected: {unprotect}")
    if record.lock.holds(time.time()):
        raise SnapshotProtectedError(f"snapshot {file!r} is locked until {_day(record.lock.until)}")


async def check_clocks(records: Records, file: str, lock: SnapshotLock) -> None:
    """Raise SnapshotProtectedError if there is a lock, and a wrong clock may have misjudged it."""
    if lock.until and (why := await records.compare_clocks()):
        raise SnapshotProtectedError(
            f"snapshot {file!r} is locked until {_day(lock.until)}, and stays locked until the"
            f" clocks are known to agree: {why}"
        )


SnapshotChange = Callable[[SnapshotRecord], SnapshotRecord]


class Snapshot(NamedTuple):
    """A snapshot as it was read."""

    vdi_name: str
    tag: str
    record: SnapshotRecord
    mod_revision: int

    @property
    def file(self) -> str:
        """Its name in the mount."""
        return snapshot_file(self.vdi_name, self.tag)


def _with_id(snapshots: list[Snapshot], item: int) -> Snapshot | None:
    return next((each for each in snapshots if each.record.id == item), None)


class SnapshotRecords:
    """Finds, changes and deletes snapshots."""

    def __init__(self, records: Records, names: VdiNames, trash: TrashRecords) -> None:
        self._records = records
        self._keys = records.keys
        self._names = names
        self._trash = trash
        self._followed = Followed(records, self._keys.snapshots, self._parse)
        self._vdi_of: dict[int, int] = {}
        """By a snapshot's id; it changes only if another file replaces that VDI."""

    async def all(self) -> list[Snapshot]:
        """All snapshots by the VDI's name and the tag; those of deleted VDIs, too.

        What cannot be read or shown as a file is left out, with one line in the log.
        """
        found = await self._followed.all()
        # Names are read last: they are there for as long as a snapshot is.
        return await self._named(found, await self._names.all() if found else {})

    async def of(self, vdi: int, vdi_name: str = "") -> list[Snapshot]:
        """Return the snapshots of one VDI, as `all` does. Giving its name saves a read."""
        found = await self._records.read_all(self._keys.snapshots_of(vdi), self._parse)
        if vdi_name:
            return await self._named(found, {vdi: vdi_name})
        name = await self._names.name_of(vdi) if found else None
        return await self._named(found, {} if name is None else {vdi: name.shown})

    async def find(self, item: int) -> Snapshot | None:
        """Find a snapshot by its id. Unless this object `knows` it, all are searched."""
        if vdi := self._vdi_of.get(item):
            found = _with_id(await self.of(vdi), item)
            # Unless it is in the trash, it may have passed to a file that replaced its VDI.
            if found or await self._trash.find(item) is not None:
                return found
        return _with_id(await self.all(), item)

    def knows(self, item: int) -> bool:
        """Return whether an id was seen as that of a snapshot, which may be gone."""
        return item in self._vdi_of

    def remember(self, record: VdiRecord | SnapshotRecord) -> None:
        """Spare `find` the search for a snapshot."""
        if isinstance(record, SnapshotRecord):
            if len(self._vdi_of) >= REMEMBERED:
                self._vdi_of.clear()
            self._vdi_of[record.id] = record.vdi

    def forget(self, item: int) -> None:
        """Undo `remember` for a snapshot that was deleted."""
        self._vdi_of.pop(item, None)

    def _parse(self, kv: KeyValue) -> Snapshot:
        """Return a snapshot whose VDI's name is not known yet."""
        owner, _, tag = kv.key.removeprefix(self._keys.snapshots).partition("/")
        check_tag(tag)
        record = SnapshotRecord.decode(kv.value)
        if str(record.vdi) != owner:
            raise ProtocolError(f"a snapshot of disk {record.vdi} is kept as one of {owner}")
        self.remember(record)
        return Snapshot("", tag, record, kv.mod_revision)

    async def _named(self, found: list[Snapshot], names: dict[int, str]) -> list[Snapshot]:
        """Fill in the VDI names and sort by them; the tags are already sorted."""
        of: dict[int, list[Snapshot]] = {}

        def name(each: Snapshot) -> None:
            vdi = each.record.vdi
            if vdi in names:
                of.setdefault(vdi, []).append(each._replace(vdi_name=names[vdi]))
            else:
                error = ProtocolError(f"disk {vdi} has no name")
                self._records.leave_out(self._keys.snapshot(vdi, each.tag), error)

        await in_turns(name, found)
        return [each for vdi in sorted(of, key=names.__getitem__) for each in of[vdi]]

    async def get(self, vdi_name: str, tag: str, vdi: int | None = None) -> Snapshot:
        """Return one snapshot by the name of its VDI, which may be deleted, and its tag.

        Args:
            vdi: the VDI's id, which saves a read.

        Raises:
            SnapshotNotFoundError: there is none.
            ProtocolError: its record cannot be read by this version.
        """
        vdi = vdi or await self._names.id_of(vdi_name)
        found = (
            None if vdi is None else await self._records.store.get(self._keys.snapshot(vdi, tag))
        )
        if found is None:
            raise SnapshotNotFoundError(f"there is no snapshot {snapshot_file(vdi_name, tag)!r}")
        self.remember(record := SnapshotRecord.decode(found.value))
        return Snapshot(vdi_name, tag, record, found.mod_revision)

    async def update(self, vdi: int, tag: str, edit: SnapshotChange) -> SnapshotRecord:
        """Change a snapshot's record; `edit` may be called more than once. Returns the new record.

        Raises:
            SnapshotNotFoundError: the VDI of that id has no such snapshot.
        """
        key = self._keys.snapshot(vdi, tag)

        async def decide(draft: Draft) -> SnapshotRecord:
            record = await draft.get(key, SnapshotRecord)
            if record is None:
                raise SnapshotNotFoundError(f"disk {vdi} has no snapshot {tag!r}")
            changed = edit(record)
            if changed != record:
                draft.put(key, changed)
            return changed

        return await self._records.commit(decide)

    async def restrict(
        self, vdi: int, mode: int | None, uid: int | None, gid: int | None, *, by_root: bool
    ) -> None:
        """Apply a VDI's new mode, owner or group to its snapshots (`SnapshotRecord.restricted`).

        If the VDI may get a snapshot meanwhile, change its record first: later snapshots follow it.
        Many snapshots take several transactions, so repeat it after an error.
        """
        if (mode, uid, gid) == (None, None, None):
            return

        async def decide(draft: Draft) -> bool:
            size_bytes = 0
            for _, tag, record, revision in await self.of(vdi):
                if (changed := record.restricted(mode, uid, gid, by_root=by_root)) != record:
                    key, value = self._keys.snapshot(vdi, tag), changed.encode()
                    draft.unchanged(key, revision)
                    draft.put(key, value)
                    size_bytes += len(value)
                if size_bytes > RESTRICTED_BYTES_AT_ONCE:
                    return False
            return True

        is_done = False
        while not is_done:
            is_done = await self._records.commit(decide)

    async def protect(self, vdi_name: str, tag: str, protected: bool) -> SnapshotRecord:
        """Set or clear a snapshot's deletion protection. Raises SnapshotNotFoundError."""
        record = (await self.get(vdi_name, tag)).record
        return await self.update(
            record.vdi, tag, lambda r: dataclasses.replace(r, protected=protected)
        )

    async def lock(self, vdi_name: str, tag: str, lock: SnapshotLock) -> SnapshotRecord:
        """Lock a snapshot against deletion until a given time; `UNLOCKED` unlocks it.

        Raises:
            SnapshotNotFoundError: there is none.
            SnapshotProtectedError: it has a lock that is final, and ends later.
        """
        found = await self.get(vdi_name, tag)
        is_extension = lock.is_final(lock.since) and lock.until >= found.record.lock.until
        if found.record.lock.final_from and not is_extension:
            # A final lock seems over if this clock is ahead, and not yet final if it is behind.
            await check_clocks(self._records, found.file, found.record.lock)

        def edit(record: SnapshotRecord) -> SnapshotRecord:
            if not record.lock.may_become(lock, time.time()):
                raise SnapshotProtectedError(
                    f"the lock of {found.file} is final, until {_day(record.lock.until)}:"
                    " it can only be made longer"
                )
            return dataclasses.replace(
                record,
                locked_since=lock.since,
                locked_until=lock.until,
                lock_final_from=lock.final_from,
            )

        return await self.update(found.record.vdi, tag, edit)

    async def rename(self, vdi_name: str, tag: str, new_tag: str) -> None:
        """Give a snapshot another tag; its id stays.

        Raises:
            SnapshotNotFoundError: there is none.
            SnapshotExistsError: the new tag is taken.
            UsageError: the new tag is invalid.
            QuotaExceededError: a backup took it, and its folder has too many snapshots.
        """
        check_tag(new_tag)

        async def decide(draft: Draft) -> None:
            _, _, record, revision = await self.get(vdi_name, tag)
            if tag == new_tag:
                return
            old, new = (self._keys.snapshot(record.vdi, each) for each in (tag, new_tag))
            if await draft.read(new) is not None:
                raise SnapshotExistsError(f"a snapshot {snapshot_file(vdi_name, new_tag)!r} exists")
            if record.attributes.get(OWN_TAG) == tag:
                # It will no longer expire, so a user could gain one with each backup.
                draft.charge(vdi_name, adds_size=False)
                draft.ends_exemption = True
            draft.unchanged(old, revision)
            draft.delete(old)
            draft.put(new, record)
            # It is no longer automatic, so a concurrent `VdiNames.gives_way` must decide again.
            if named := await draft.read(self._keys.vdi_name(record.vdi)):
                draft.put(named.key, named.value)

        await self._records.commit(decide)

    async def delete(
        self, vdi_name: str, tag: str, keep_s: float = TRASH_KEEP_S, *, item: int = 0
    ) -> SnapshotRecord:
        """Put a snapshot into the trash. The last one of a deleted VDI sets its name free.

        Args:
            keep_s: How long it can be restored; 0: not at all, unless a program has it open.
            item: The expected id; 0: any.

        Raises:
            SnapshotNotFoundError: there is none, or another one.
            SnapshotProtectedError: it is protected, or locked.
        """
        keys = self._keys

        async def decide(draft: Draft) -> SnapshotRecord:
            _, _, record, revision = await self.get(vdi_name, tag)
            if item not in (0, record.id):
                raise SnapshotNotFoundError(
                    f"{snapshot_file(vdi_name, tag)!r} now names a different snapshot"
                )
            check_deletable(snapshot_file(vdi_name, tag), record)
            await check_clocks(self._records, snapshot_file(vdi_name, tag), record.lock)
            key = keys.snapshot(record.vdi, tag)
            draft.unchanged(key, revision)
            draft.delete(key)
            named = await draft.get(keys.vdi_name(record.vdi), NameRecord)
            # The VDI may have been renamed since its snapshot was found by name.
            name = vdi_name if named is None else named.shown
            retired = await draft.read(keys.retired_name(name))
            others, _ = await self._records.store.list(keys.snapshots_of(record.vdi))
            is_last = retired is not None and [kv.key for kv in others] == [key]
            if is_last:
                draft.delete(keys.retired_name(name))
            if is_last and (named is None or not named.former):
                draft.delete(keys.vdi_name(record.vdi))
            else:
                draft.put(keys.vdi_name(record.vdi), named or NameRecord(name))
            kept_s = await self._trash.retention(record.id, keep_s)
            self._trash.put(name, tag, record, kept_s, draft)
            return record

        return await self._records.commit(decide)

    async def add(
        self, tag: str, record: SnapshotRecord, draft: Draft, *, is_exempt: bool = False
    ) -> None:
        """Add a snapshot, in a transaction, to a VDI that already has one.

        Args:
            is_exempt: no quota refuses it.

        Raises:
            SnapshotExistsError: the tag is taken.
            SnapshotNotFoundError: nothing is left of the VDI.
        """
        keys = self._keys
        named = await draft.get(keys.vdi_name(record.vdi), NameRecord)
        if named is None:
            raise SnapshotNotFoundError("the last snapshot of the disk was deleted meanwhile")
        if await draft.read(keys.snapshot(record.vdi, tag)) is not None:
            raise SnapshotExistsError(f"{named.shown} has a snapshot {tag!r} already")
        if not is_exempt:
            draft.charge(named.shown, adds_size=False)
        draft.put(keys.vdi_name(record.vdi), named)
        draft.put(keys.snapshot(record.vdi, tag), record)

    async def demand(self, record: SnapshotRecord, draft: Draft) -> None:
        """Make a transaction require that everything that a snapshot's map names still exists.

        Needed where a copy of that map is published: reclaim then sees the snapshot or the new
        record at every moment. One check at the end is enough, as a purged snapshot never comes
        back.

        Raises:
            SnapshotNotFoundError: it was purged, and what it named may be gone.
        """
        for _ in range(2):  # It may be restored between the two reads.
            found, _ = await self._records.store.list(self._keys.snapshots_of(record.vdi))
            for kv in found:
                with suppress(ProtocolError):  # another one, of a newer format
                    if SnapshotRecord.decode(kv.value).id == record.id:
                        return draft.unchanged(kv.key, kv.mod_revision)
            trashed = await self._records.store.get(self._keys.trashed(record.id))
            if trashed is not None:
                return draft.unchanged(trashed.key, trashed.mod_revision)
        raise SnapshotNotFoundError("the snapshot was deleted for good meanwhile")
