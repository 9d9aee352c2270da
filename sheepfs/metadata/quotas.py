"""Quotas of folders: the check that a transaction passes if it may add to a folder's usage.

Always holds:
- A transaction is refused only if it adds to a usage that is then above its limit. So a folder that
  is over its quota can always be tidied up. To take over a backup's snapshot counts as adding it.
- A checked transaction rewrites the record of each folder whose quota it was checked against. Of
  two that were checked against the same usage, one therefore fails, and is decided again.
- Until its first quota, a cluster has no key `quotas`, and a check is only a condition on that key.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence
from typing import NamedTuple

from sheepfs.core.errors import NotAFolderError, QuotaExceededError, UsageError
from sheepfs.core.kv import Delete, KeyValue, Put
from sheepfs.core.names import folder_of
from sheepfs.core.records import UNLIMITED, EntryRecord
from sheepfs.metadata.entry_records import EntryRecords
from sheepfs.metadata.folder_moves import FolderMoves
from sheepfs.metadata.folder_usage import FolderUsage, added_snapshots, count_snapshots
from sheepfs.metadata.transactions import Charge, Draft, Records
from sheepfs.runtime.units import format_size

MOST_MOVED = 1000
"""Names in a folder that is moved under a quota: one transaction has conditions on all of them."""


class _Limits(NamedTuple):
    """A folder's limits, as far as they concern a change, and the record that has them."""

    folder: str
    size_bytes: int
    snapshots: int
    kv: KeyValue


class Quotas:
    """Sets and enforces the quotas of one cluster.

    Attributes:
        were_seen: whether this process knows that a quota was ever set.
    """

    def __init__(self, records: Records, entries: EntryRecords, moves: FolderMoves) -> None:
        self._records = records
        self._store = records.store
        self._keys = records.keys
        self._entries = entries
        self._moves = moves
        self.were_seen = False

    async def set(self, folder: str, size_bytes: int | None, snapshots: int | None) -> EntryRecord:
        """Change a folder's limits; None keeps one, and `UNLIMITED` removes it.

        Raises:
            VdiNotFoundError, NotAFolderError: there is no such folder.
            DeniedError: this program's role may not write the key `quotas`.
        """

        async def decide(draft: Draft) -> EntryRecord:
            await self._moves.settle(draft)
            old = await self._entries.read(folder, draft)
            if old.target:
                raise NotAFolderError(f"{folder!r} is a link, not a folder")
            new = dataclasses.replace(
                old,
                max_size=old.max_size if size_bytes is None else size_bytes,
                max_snapshots=old.max_snapshots if snapshots is None else snapshots,
            )
            if new != old:
                draft.put(self._keys.entry(folder), new)
                # Transactions that were checked against the former limits now fail.
                draft.put(self._keys.quotas)
            return new

        return await self._records.commit(decide)

    async def exist(self, draft: Draft | None = None) -> bool:
        """Return whether a quota was ever set.

        A transaction's first attempt saves the read: it assumes that none was, and fails otherwise.
        """
        if not self.were_seen and (draft is None or draft.is_retry):
            found = await self._store.get(self._keys.quotas)
            self.were_seen |= found is not None
        if not self.were_seen and draft is not None:
            draft.unchanged(self._keys.quotas, 0)
        return self.were_seen

    async def admit(self, draft: Draft) -> bool:
        """Check a finished draft, and make it depend on the usage that it was checked against.

        Returns:
            False if the draft is outdated, and must be decided again.

        Raises:
            QuotaExceededError: it would exceed a quota.
            UsageError: it moves too large a folder under a quota.
        """
        if not await self.exist(draft):
            return True
        try:
            for limits in await self._limits(draft.charges, draft):
                await self._admit_to(limits, draft)
        except QuotaExceededError:
            # If a twin of this request has just used up the room, the right answer is "it exists".
            if await draft.is_outdated():
                return False
            raise
        return True

    async def _limits(self, charges: Sequence[Charge], draft: Draft) -> list[_Limits]:
        """Read the limits that apply to these charges, the innermost folder's first."""
        keys = self._keys
        sized = {f for each in charges if each.adds_size for f in _folders_above(each.name)}
        counted = {f for each in charges if each.adds_snapshots for f in _folders_above(each.name)}
        folders = sorted(sized | counted, reverse=True)
        wanted = [keys.quotas, keys.moving, *map(keys.entry, folders)]
        while keys.moving in (found := await draft.peek(wanted)):
            await self._moves.finish()  # Until then, names do not tell which folder a disk is in.
        draft.unchanged(keys.moving, 0)
        draft.unchanged(keys.quotas, found[keys.quotas].mod_revision if keys.quotas in found else 0)
        limits = []
        for folder in folders:
            if kv := found.get(keys.entry(folder)):
                record = EntryRecord.decode(kv.value)
                size_bytes = record.max_size if folder in sized else UNLIMITED
                snapshots = record.max_snapshots if folder in counted else UNLIMITED
                if (size_bytes, snapshots) != (UNLIMITED, UNLIMITED):
                    limits.append(_Limits(folder, size_bytes, snapshots, kv))
        return limits

    async def _admit_to(self, limits: _Limits, draft: Draft) -> None:
        changes: list[Put | Delete] = [*draft.transaction.changes, *draft.later.changes]
        draft.unchanged(limits.kv.key, limits.kv.mod_revision)
        if all(change.key != limits.kv.key for change in changes):
            draft.put(limits.kv.key, limits.kv.value)
        before = await FolderUsage.read(self._records, limits.folder)
        after = await before.after(changes)
        _check_size(limits, before.size_bytes, after.size_bytes - before.size_bytes)
        if entering := after.ids - before.ids:
            await self._hold_still(entering, draft)
        if draft.ends_exemption:
            await self._check_not_over(limits, before)
        elif limits.snapshots != UNLIMITED:
            await self._check_snapshots(
                limits, before, await added_snapshots(before, after, changes)
            )

    async def _hold_still(self, vdis: Collection[int], draft: Draft) -> None:
        """Require that what comes into a folder neither grows nor gets snapshots meanwhile."""
        if sum(isinstance(change, Delete) for change in draft.later.changes) > MOST_MOVED:
            raise UsageError(
                f"a folder with more than {MOST_MOVED} names cannot be moved under a quota at once:"
                " move it in parts"
            )
        for condition in draft.later.conditions:
            draft.unchanged(condition.key, condition.mod_revision)
        # A new snapshot rewrites this key, or else the disk's record, which the move depends on.
        names = [self._keys.vdi_name(vdi) for vdi in vdis]
        for kv in (await draft.peek(names)).values():
            draft.unchanged(kv.key, kv.mod_revision)

    async def _check_snapshots(self, limits: _Limits, usage: FolderUsage, added: int) -> None:
        if added <= 0 or limits.snapshots == UNLIMITED:
            return
        used = await count_snapshots(self._records, usage.ids)
        if used + added > limits.snapshots:
            raise QuotaExceededError(
                f"quota exceeded: folder {limits.folder or '/'!r} has {used} of"
                f" {limits.snapshots} snapshots, and this needs {added} more."
                " Delete snapshots there, or raise the limit with `sheepctl quota set`"
            )

    async def _check_not_over(self, limits: _Limits, usage: FolderUsage) -> None:
        used = await count_snapshots(self._records, usage.ids)
        if used > limits.snapshots:
            raise QuotaExceededError(
                f"quota exceeded: folder {limits.folder or '/'!r} has {used} of"
                f" {limits.snapshots} snapshots, and this one would no longer expire."
                " Delete snapshots there, or raise the limit with `sheepctl quota set`"
            )

    async def check_early(self, name: str, size_bytes: int = 0, snapshots: int = 0) -> None:
        """Raise QuotaExceededError before costly work whose transaction `admit` would refuse."""
        if not self.were_seen:
            return
        charge = Charge(name, size_bytes > 0, snapshots > 0)
        for limits in await self._limits([charge], Draft(self._store)):
            usage = await FolderUsage.read(self._records, limits.folder)
            _check_size(limits, usage.size_bytes, size_bytes)
            await self._check_snapshots(limits, usage, snapshots)

    async def limits_size(self, name: str) -> bool:
        """Return whether a folder above a name has a limit on size."""
        return bool(await self._limits([Charge(name, True, False)], Draft(self._store)))

    async def room_bytes(self, name: str) -> int | None:
        """Return by how much the disk of a name could grow now; None if no quota limits it."""
        rooms = []
        for limits in await self._limits([Charge(name, True, False)], Draft(self._store)):
            usage = await FolderUsage.read(self._records, limits.folder)
            rooms.append(max(limits.size_bytes - usage.size_bytes, 0))
        return min(rooms, default=None)


def _folders_above(name: str) -> list[str]:
    """Return `a/b`, `a` and the root for `a/b/c`."""
    folders = []
    while name:
        name = folder_of(name)
        folders.append(name)
    return folders


def _check_size(limits: _Limits, used_bytes: int, added_bytes: int) -> None:
    if added_bytes <= 0 or limits.size_bytes == UNLIMITED:
        return
    if used_bytes + added_bytes > limits.size_bytes:
        raise QuotaExceededError(
            f"quota exceeded: the disks in folder {limits.folder or '/'!r} have"
            f" {format_size(used_bytes)} of {format_size(limits.size_bytes)}, and this needs"
            f" {format_size(added_bytes)} more."
            " Delete disks there, or raise the limit with `sheepctl quota set`"
        )
