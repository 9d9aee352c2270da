"""Folders and symbolic links: names in the mount that are not VDIs.

Always holds:
- A folder that is removed had nothing in it: no VDI, no snapshot of a deleted one, no folder.
  Automatic snapshots of deleted VDIs are first moved to `DELETED_DISKS`.
- Renaming a folder moves its contents too (sheepfs.metadata.folder_moves).
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import suppress
from itertools import count

from sheepfs.core.errors import (
    FolderNotEmptyError,
    NotAFolderError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import check_vdi_name, folder_of
from sheepfs.core.quoting import command
from sheepfs.core.records import EntryRecord, MoveRecord, RetiredRecord
from sheepfs.metadata.folder_moves import AT_ONCE, Below, FolderMoves
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.transactions import Draft, Records
from sheepfs.metadata.vdi_names import VdiNames

ROOT = 1
"""Id of the mount's root folder; all other ids start at 2."""
DELETED_DISKS = ".deleted-disks"
"""The folder that takes the automatic snapshots of deleted VDIs when their own one is removed."""
EntryChange = Callable[[EntryRecord], EntryRecord]


class EntryRecords:
    """Finds, makes and changes folders and links."""

    def __init__(self, records: Records, names: VdiNames, moves: FolderMoves) -> None:
        self._records = records
        self._keys = records.keys
        self._names = names
        self._moves = moves
        self._followed = Followed(records, self._keys.entries, self._parse)

    async def all(self) -> list[tuple[str, EntryRecord]]:
        """All folders and links by name; what cannot be read is left out (logged).

        The empty name is the mount's root folder, which has a record only once it was changed.
        """
        return await self._followed.all()

    def _parse(self, kv: KeyValue) -> tuple[str, EntryRecord]:
        name = kv.key.removeprefix(self._keys.entries)
        if name:
            check_vdi_name(name)
        return name, EntryRecord.decode(kv.value)

    async def get(self, name: str) -> EntryRecord | None:
        """Return a folder or link. Raises ProtocolError."""
        return await self._records.get(self._keys.entry(name), EntryRecord)

    async def default_class(self, folder: str) -> str:
        """Return the class of new disks in a folder, which need not exist yet.

        The nearest folder that has a default decides. The result is empty if none has one.
        """
        record = await self.get(folder)
        if record is not None and record.device_class:
            return record.device_class
        return await self.default_class(folder_of(folder)) if folder else ""

    async def create(
        self, name: str, mode: int = 0o755, uid: int = 0, gid: int = 0, target: str = ""
    ) -> EntryRecord:
        """Make a folder; with a `target`, a symbolic link to that.

        Raises:
            VdiExistsError: the name is taken.
            VdiNotFoundError, NotAFolderError: the parent is missing or not a folder.
            UsageError: a bad name.
        """
        check_vdi_name(name)

        async def decide(draft: Draft) -> EntryRecord:
            await self._moves.settle(draft)
            await self._names.take(name, draft)
            now = self._records.clock()
            ident = await draft.next_number(self._keys.counter("vdi"))
            record = EntryRecord(ident, mode, uid, gid, now, now, now, target)
            draft.put(self._keys.entry(name), record)
            return record

        return await self._records.commit(decide)

    async def make_way(self, name: str, uid: int = 0, gid: int = 0) -> None:
        """Create the missing parent folders of a name (like `mkdir -p`).

        Raises: see `create`.
        """
        await self.create_missing(folder_of(name), uid, gid)

    async def create_missing(self, folder: str, uid: int = 0, gid: int = 0) -> None:
        """Create a folder and its parents, if missing. Raises: see `create`."""
        if not folder or await self.get(folder) is not None:
            return
        await self.create_missing(folder_of(folder), uid, gid)
        try:
            await self.create(folder, uid=uid, gid=gid)
        except VdiExistsError:
            if await self.get(folder) is None:
                raise

    async def update(self, name: str, edit: EntryChange) -> EntryRecord:
        """Change a record; `edit` may be called more than once. Returns the new record.

        Raises: VdiNotFoundError.
        """

        async def decide(draft: Draft) -> EntryRecord:
            changed = edit(await self.read(name, draft))
            draft.put(self._keys.entry(name), changed)
            return changed

        return await self._records.commit(decide)

    async def read(self, name: str, draft: Draft) -> EntryRecord:
        """Read a folder or link for a transaction. Raises VdiNotFoundError."""
        record = await draft.get(self._keys.entry(name), EntryRecord)
        if record is None and not name:
            return EntryRecord(ROOT, 0o755, 0, 0)
        if record is None:
            raise VdiNotFoundError(f"there is no folder {name!r}")
        return record

    async def rename(self, old: str, new: str, replace: bool = False) -> None:
        """Rename a link, or a folder with its contents.

        Args:
            replace: Remove the empty folder, or the link, that has the new name.

        Raises:
            VdiNotFoundError: there is no `old`, or no folder for `new`.
            VdiExistsError: `new` is taken and `replace` is false, or it is a VDI's.
            FolderNotEmptyError, NotAFolderError: `new` is not empty, or of another kind.
            UsageError: a bad name, or one in the folder itself.
        """
        check_vdi_name(new)
        if new.startswith(old + "/"):
            raise UsageError(f"folder {old!r} cannot be moved into itself")
        keys = self._keys

        async def decide(draft: Draft) -> None:
            await self._moves.settle(draft)
            record = await self.read(old, draft)
            if old == new:
                return
            replaced = await draft.get(keys.entry(new), EntryRecord) if replace else None
            if replaced is None:
                await self._names.take(new, draft)
            elif bool(record.target) != bool(replaced.target):
                raise NotAFolderError(f"{old!r} and {new!r} are a folder and a link")
            await self._vacate(new)
            move = MoveRecord(old, new)
            names = await self._moves.below(old)
            if len(names) > AT_ONCE:
                # An unreadable record must fail the rename now, not halfway through.
                batches = Draft(self._records.store)
                await self._moves.draft(names, move, batches)
                draft.later = batches.transaction
                draft.put(keys.moving, move)
            else:
                await self._moves.draft(names, move, draft)
            draft.charge(new)
            draft.delete(keys.entry(old))
            now = self._records.clock()
            draft.put(keys.entry(new), dataclasses.replace(record, changed=now))

        await self._records.commit(decide)
        await self._moves.finish()

    async def _vacate(self, folder: str) -> None:
        """Move automatic snapshots out of a folder that has nothing else.

        Each deleted VDI takes a transaction of its own, since a folder can have any number.

        Raises:
            FolderNotEmptyError: it has something else.
        """
        while names := await self._moves.below(folder):
            for each in names:
                if not await self._gives_way(each):
                    raise self._not_empty(folder, each, len(names) - 1)
            target = await self._folder_for_deleted()
            if target == folder:
                raise self._not_empty(folder, names[0], len(names) - 1)
            for prefix, kv in names:
                name = kv.key.removeprefix(prefix)
                like = f"{target}/{name.replace('/', '-')}"
                await self._names.move_aside(name, like, only_automatic=True)

    async def _gives_way(self, found: Below) -> bool:
        if found.prefix != self._keys.retired:
            return False
        retired = self._records.parsed(found.kv, lambda kv: RetiredRecord.decode(kv.value))
        return retired is not None and await self._names.gives_way(retired.vdi)

    async def _folder_for_deleted(self) -> str:
        """Return `DELETED_DISKS`, which is made if missing. If a user has that name, number it.

        Only root may enter it, because the folders that the snapshots leave may have been private.
        """
        name, numbers = DELETED_DISKS, count(2)
        while True:
            with suppress(VdiExistsError):
                await self.create(name, mode=0o700)
            found = await self.get(name)
            if found is not None and not found.target and found.uid == 0:
                return name
            name = f"{DELETED_DISKS}-{next(numbers)}"

    def _not_empty(self, folder: str, found: Below, others: int) -> FolderNotEmptyError:
        what = found.kv.key.removeprefix(found.prefix)
        rest = f" and {others} more" if others else ""
        show = command("sheepctl snapshot list", what)
        hint = f": snapshots of it are left ({show})" if found.prefix == self._keys.retired else ""
        return FolderNotEmptyError(f"folder {folder!r} has {what!r}{rest}{hint}")

    async def delete(self, name: str) -> None:
        """Remove an empty folder, or a link.

        Raises:
            VdiNotFoundError: there is none.
            FolderNotEmptyError: something is in the folder.
        """

        async def decide(draft: Draft) -> None:
            await self._moves.settle(draft)
            await self.read(name, draft)
            await self._vacate(name)
            draft.delete(self._keys.entry(name))

        await self._records.commit(decide)
