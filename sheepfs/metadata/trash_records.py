"""The trash: deleted VDIs and snapshots, which can be restored until they expire.

Always holds:
- Whatever is in the trash is a root: none of its data goes before it is purged (I4).
- Nothing that a program has open is purged, or deleted past the trash (open_files.py).
- Purging requests a reclaim of the family in the same transaction.
Source: docs/internals/snapshots.md, docs/internals/etcd.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from contextlib import suppress

from sheepfs.core.errors import (
    ProtocolError,
    SnapshotExistsError,
    StillHeldError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import (
    DELETED,
    PARTIAL,
    check_tag,
    check_vdi_name,
    full_name,
    snapshot_file,
    split_name,
)
from sheepfs.core.records import (
    AgesRecord,
    NameRecord,
    RetiredRecord,
    SnapshotRecord,
    TrashRecord,
    VdiRecord,
)
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.open_files import OpenFiles
from sheepfs.metadata.transactions import Draft, Records
from sheepfs.metadata.vdi_names import VdiNames

TRASH_KEEP_S = 3600
"""How long a deleted VDI or snapshot can be restored."""
PARTIAL_KEEP_S = 3 * 86400
"""How long an interrupted restore from a backup can be resumed: over a weekend."""
_ROLLBACK_OF = "sheepfs.rollback-of"


def _parse(kv: KeyValue) -> tuple[TrashRecord, int]:
    return TrashRecord.decode(kv.value), kv.mod_revision


def rollback_tag(item: int) -> str:
    """Return the tag under which the trash keeps what a rollback has replaced."""
    return f"before-rollback-{item}"


def replaced_by_rollback(item: TrashRecord) -> SnapshotRecord | None:
    """Return the snapshot that a rollback has put into the trash; None for any other item.

    It is a snapshot that was deleted at the instant of its creation, so older programs need no new
    field. Once it has been restored as a snapshot, it is an ordinary one, also if deleted again.
    """
    if item.tag == rollback_tag(item.id):
        with suppress(ProtocolError):
            record = SnapshotRecord.decode(item.record.encode())
            return record if record.created == item.deleted else None
    return None


def rollback_of(item: TrashRecord) -> int | None:
    """Return the VDI whose rollback made an item: such a snapshot, or a VDI (`put_crashed`)."""
    if snapshot := replaced_by_rollback(item):
        return snapshot.vdi
    if not item.tag and item.name == full_name(rollback_tag(item.id)):
        with suppress(ProtocolError, KeyError, ValueError):
            record = VdiRecord.decode(item.record.encode())
            return int(record.attributes[_ROLLBACK_OF]) if record.created == item.deleted else None
    return None


class TrashRecords:
    """Keeps, restores and purges deleted items."""

    def __init__(self, records: Records, names: VdiNames) -> None:
        self._records = records
        self._keys = records.keys
        self._names = names
        self._followed = Followed(records, self._keys.trash, _parse)
        self.open_files = OpenFiles(records)

    async def vdis_named(self, name: str) -> list[int]:
        """Return the ids of the VDIs that had a name. Asking often reads only what has changed."""
        found = await self._followed.all()
        return [item.id for item, _ in found if item.name == name and not item.tag]

    async def all(self) -> list[tuple[TrashRecord, int]]:
        """All that can still be restored, by time, as (record, mod_revision)."""
        items = await self._followed.all()
        return sorted(items, key=lambda item: (item[0].deleted, item[0].id))

    async def find(self, item: int) -> tuple[str, str, VdiRecord | SnapshotRecord] | None:
        """Return (VDI's name, tag, record) of what is in the trash. Raises ProtocolError."""
        found = await self._records.get(self._keys.trashed(item), TrashRecord)
        if found is None:
            return None
        kind = SnapshotRecord if found.tag else VdiRecord
        return found.name, found.tag, kind.decode(found.record.encode())

    async def retention(self, item: int, keep_s: float) -> float:
        """Return `keep_s` for `put`, but the usual time instead of 0 if the item is open."""
        if keep_s <= 0 and await self.open_files.users_of(item):
            return TRASH_KEEP_S
        return keep_s

    def put(
        self,
        name: str,
        tag: str,
        record: VdiRecord | SnapshotRecord,
        keep_s: float,
        draft: Draft,
    ) -> None:
        """Move a record to the trash in a transaction; with `keep_s` 0, purge it at once.

        Args:
            name: the VDI's.
            tag: the snapshot's; empty for a VDI.
        """
        if keep_s <= 0:
            draft.put(self._keys.reclaim_family(record.family))
            return
        self._put(name, tag, record, self._records.clock(), keep_s, draft)

    def put_replaced(self, name: str, record: SnapshotRecord, keep_s: float, draft: Draft) -> None:
        """Keep a VDI's former contents, in the transaction of its rollback."""
        now = self._records.clock()
        record = dataclasses.replace(record, created=now)
        self._put(name, rollback_tag(record.id), record, now, keep_s, draft)

    def put_crashed(self, vdi: int, record: VdiRecord, keep_s: float, draft: Draft) -> None:
        """Like `put_replaced`, for contents that need a resync: they become a deleted VDI."""
        now = self._records.clock()
        # No other attributes: platforms and schedules find their disks by them.
        record = dataclasses.replace(record, created=now, attributes={_ROLLBACK_OF: str(vdi)})
        self._put(full_name(rollback_tag(record.id)), "", record, now, keep_s, draft)

    def _put(
        self,
        name: str,
        tag: str,
        record: VdiRecord | SnapshotRecord,
        now: float,
        keep_s: float,
        draft: Draft,
    ) -> None:
        content = record.encode().decode()
        draft.put(
            self._keys.trashed(record.id),
            TrashRecord(record.id, name, tag, record.family, now, now + keep_s, content),
        )

    async def restore(self, item: int, name: str | None = None) -> str:
        """Bring a VDI or a snapshot back, as it was when it was deleted.

        A snapshot of a VDI that is gone comes back as one of a deleted VDI: it can be read,
        cloned and deleted.

        Args:
            name: A new name; for a snapshot `vm1@daily.raw`.

        Returns:
            Its name in the mount.

        Raises:
            VdiNotFoundError: nothing of that id is in the trash.
            VdiExistsError, SnapshotExistsError: the name is taken.
            UsageError: a bad name, or not one of the snapshot's VDI.
        """

        async def decide(draft: Draft) -> str:
            key = self._keys.trashed(item)
            trashed = await draft.get(key, TrashRecord)
            if trashed is None:
                raise VdiNotFoundError(f"there is nothing with id {item} in the trash")
            draft.delete(key)
            if trashed.tag:
                return await self._restore_snapshot(trashed, name, draft)
            return await self._restore_vdi(trashed, name or trashed.name, draft)

        return await self._records.commit(decide)

    async def _restore_vdi(self, trashed: TrashRecord, name: str, draft: Draft) -> str:
        keys = self._keys
        check_vdi_name(name)
        try:
            await self._names.take(name, draft, trashed.id)
        except VdiExistsError as error:
            raise VdiExistsError(f"{error}; restore it under another name: --name NAME") from error
        record = VdiRecord.decode(trashed.record.encode()).without_exemption()
        # A holder that deleted it and still lives is not its holder any more.
        generation, now = record.generation + 1, self._records.clock()
        draft.put(keys.vdi(name), dataclasses.replace(record, generation=generation, changed=now))
        former = await draft.get(keys.vdi_name(trashed.id), NameRecord)
        if former is not None:
            draft.delete(keys.retired_name(former.shown))
        draft.put(keys.vdi_name(trashed.id), NameRecord(name))
        return name

    async def _restore_snapshot(
        self, trashed: TrashRecord, wanted: str | None, draft: Draft
    ) -> str:
        keys = self._keys
        record = SnapshotRecord.decode(trashed.record.encode())
        if trashed.id != record.id:
            raise ProtocolError(f"trash item {trashed.id} holds snapshot {record.id}")
        named = await draft.get(keys.vdi_name(record.vdi), NameRecord)
        if named is not None and named.former:
            raise UsageError(
                "this snapshot's disk is deleted and still in use: bring it back first (sheepctl"
                f" trash restore {record.vdi})"
            )
        vdi_name = trashed.name if named is None else named.name
        wanted_name, tag = (vdi_name, trashed.tag) if wanted is None else split_name(wanted)
        if not tag:
            raise UsageError(f"{wanted!r} is not a snapshot name: use VDI@TAG")
        check_vdi_name(wanted_name)
        check_tag(tag)
        if named is None:
            # Nobody has this VDI's name: the snapshot becomes one of a deleted VDI.
            try:
                await self._names.take(wanted_name, draft)
            except VdiExistsError as error:
                raise VdiExistsError(
                    f"this snapshot's disk is deleted, and its name is taken ({error}); restore it"
                    f" under a free one: --name NAME@{tag}"
                ) from error
            # `take` may have moved the snapshots of another VDI away from this name.
            draft.cancel_delete(keys.retired_name(wanted_name))
            draft.put(keys.retired_name(wanted_name), RetiredRecord(record.vdi))
        elif wanted_name != vdi_name:
            raise UsageError(
                f"it is a snapshot of {vdi_name!r}: restore it as {snapshot_file(vdi_name, tag)!r}"
            )
        key = keys.snapshot(record.vdi, tag)
        if await draft.read(key) is not None:
            raise SnapshotExistsError(
                f"a snapshot {snapshot_file(vdi_name, tag)!r} exists;"
                " restore it under another tag: --name VDI@TAG"
            )
        disk = await draft.get(keys.vdi(wanted_name), VdiRecord)
        if disk is not None:  # It may have been restricted while the snapshot was in the trash.
            record = record.restricted(disk.mode, disk.uid, disk.gid)
        draft.put(keys.vdi_name(record.vdi), NameRecord(wanted_name))
        draft.put(key, record)
        draft.charge(wanted_name, adds_size=False)
        return snapshot_file(wanted_name, tag)

    async def revive(self, vdi: int) -> bool:
        """Let a VDI from the trash live on without a name, for a program that has it open.

        Returns:
            False: it is not in the trash.
        """
        keys = self._keys

        async def decide(draft: Draft) -> bool:
            trashed = await draft.get(keys.trashed(vdi), TrashRecord)
            if trashed is None or trashed.tag:
                return False
            record = VdiRecord.decode(trashed.record.encode())
            if PARTIAL in record.attributes:  # A restore resumes. Any other program may be a VM.
                draft.charge(trashed.name)
            # Its snapshots may have got another name since it was deleted.
            named = await draft.get(keys.vdi_name(vdi), NameRecord)
            former = named.shown if named else trashed.name
            draft.delete(keys.trashed(vdi))
            draft.put(
                keys.deleted(vdi), dataclasses.replace(record, generation=record.generation + 1)
            )
            draft.put(keys.vdi_name(vdi), NameRecord(f"{DELETED}{vdi}", former))
            return True

        return await self._records.commit(decide)

    async def keep(self, item: int) -> None:
        """Restart an item's retention period, because a program still has it open."""

        async def decide(draft: Draft) -> None:
            trashed = await draft.get(self._keys.trashed(item), TrashRecord)
            if trashed is not None:
                # The leader counts from when it saw this revision first.
                deleted = self._records.clock()
                until = deleted + trashed.until - trashed.deleted
                draft.put(
                    self._keys.trashed(item),
                    dataclasses.replace(trashed, deleted=deleted, until=until),
                )

        await self._records.commit(decide)

    async def purge(self, item: int, revision: int | None = None) -> TrashRecord:
        """Delete an item permanently; its space comes back when nothing else uses it.

        Args:
            revision: Only if this is the mod_revision of its record.

        Raises:
            VdiNotFoundError: it is not there (any more).
            StillHeldError: a program has it open.
        """
        return await self._records.commit(lambda draft: self.remove(item, draft, revision))

    async def remove(self, item: int, draft: Draft, revision: int | None = None) -> TrashRecord:
        """Do `purge` in a transaction."""
        found = await draft.read(self._keys.trashed(item))
        if found is None or revision not in (None, found.mod_revision):
            raise VdiNotFoundError(f"there is nothing with id {item} in the trash")
        trashed = TrashRecord.decode(found.value)
        await self.check_closed(trashed)
        draft.delete(found.key)
        draft.put(self._keys.reclaim_family(trashed.family))
        return trashed

    async def check_closed(self, item: TrashRecord) -> None:
        """Raise StillHeldError if a program has an item open."""
        if users := await self.open_files.users_of(item.id):
            name = snapshot_file(item.name, item.tag) if item.tag else item.name
            raise StillHeldError(f"{name} is in use on {users[0]}: it stays until it is closed")

    async def purge_all(self) -> list[TrashRecord]:
        """Purge all that is there now and not open. Returns what was purged."""
        purged = []
        for record, _ in await self.all():
            # Somebody else may have restored or purged it.
            with suppress(VdiNotFoundError, StillHeldError):
                purged.append(await self.purge(record.id))
        return purged

    async def ages(self) -> Mapping[str, str]:
        """Return how long leaders have seen what is in the trash: `<id>.<mod_revision>` -> seconds.

        Raises ProtocolError.
        """
        found = await self._records.get(self._keys.trash_ages, AgesRecord)
        return {} if found is None else found.seconds

    async def save_ages(self, seconds: dict[str, str]) -> None:
        """Store the value that `ages` returns."""

        async def decide(draft: Draft) -> None:
            draft.put(self._keys.trash_ages, AgesRecord(seconds))

        await self._records.commit(decide)
