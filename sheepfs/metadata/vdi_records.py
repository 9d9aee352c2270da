"""The VDIs of a cluster: their records in etcd, and every change of them but attaching.

Always holds:
- `vdis/<name>` and `vdi-names/<id>` change together: a VDI is found by either, whatever its name.
- Ids come from `counters/…` in the transaction that uses them, so no id is given out twice (I4).
- A deleted VDI is in the trash, or `reclaim/<family>` asks for its objects to be freed.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from sheepfs.core.cold_records import ColdPolicy
from sheepfs.core.errors import HeldElsewhereError, ProtocolError, VdiExistsError, VdiNotFoundError
from sheepfs.core.geometry import pool_of_layer
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import (
    DELETED,
    PARTIAL,
    check_attributes,
    check_copies,
    check_vdi_name,
    check_vdi_size,
    snapshot_file,
)
from sheepfs.core.pools import make_pool
from sheepfs.core.records import (
    DisksRecord,
    LockRecord,
    NameRecord,
    Purpose,
    RetiredRecord,
    SnapshotRecord,
    VdiRecord,
)
from sheepfs.metadata.claims import Claims
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.layer_records import LayerRecords
from sheepfs.metadata.replacement import Unlinked, pass_settings, pass_snapshots
from sheepfs.metadata.snapshot_records import check_clocks, check_deletable
from sheepfs.metadata.transactions import Draft, Records
from sheepfs.metadata.trash_records import PARTIAL_KEEP_S, TRASH_KEEP_S, TrashRecords
from sheepfs.metadata.vdi_names import VdiNames

SNAPSHOTS_AT_ONCE = 50
"""Deleted in the transaction of their VDI: each takes two changes, and etcd allows 128."""
SNAPSHOT_BYTES_AT_ONCE = 256 << 10

_REMEMBERED = 1000
VdiChange = Callable[[VdiRecord], VdiRecord]


class VdiRecords:
    """Finds and changes VDIs."""

    def __init__(
        self,
        records: Records,
        names: VdiNames,
        claims: Claims,
        layers: LayerRecords,
        trash: TrashRecords,
    ) -> None:
        self._records = records
        self._keys = records.keys
        self._names = names
        self._claims = claims
        self._layers = layers
        self._trash = trash
        self._followed = Followed(records, self._keys.vdis, self._parse)
        self._likely_names: dict[int, str] = {}

    def remember(self, vdi: int, name: str) -> None:
        """Save `find` one of its two reads for a VDI. An outdated name does no harm."""
        if len(self._likely_names) >= _REMEMBERED:
            self._likely_names.clear()
        self._likely_names[vdi] = name

    async def all(self) -> list[tuple[str, VdiRecord, int]]:
        """Return all named VDIs, sorted by name, as (name, record, mod_revision).

        What cannot be shown as a file (a hostile name, a record of a newer format) is left out,
        with one line in the log.
        """
        return [item for item in await self.all_alive() if not item[0].startswith(DELETED)]

    async def all_alive(self) -> list[tuple[str, VdiRecord, int]]:
        """Like `all`, plus those that were deleted but are still in use, as `.deleted/<id>`."""
        return await self._followed.all()

    def _parse(self, kv: KeyValue) -> tuple[str, VdiRecord, int]:
        name = kv.key.removeprefix(self._keys.vdis)
        if not name.startswith(DELETED):
            check_vdi_name(name)
        return name, VdiRecord.decode(kv.value), kv.mod_revision

    async def deleted(self) -> list[tuple[str, VdiRecord]]:
        """VDIs that were deleted but are still in use, as (former name, record)."""
        found = await self._records.read_all(
            self._keys.vdis + DELETED, lambda kv: VdiRecord.decode(kv.value)
        )
        return [(await self._former_name(record.id), record) for record in found]

    async def _former_name(self, vdi: int) -> str:
        named = await self._names.name_of(vdi)
        return named.shown if named else f"vdi-{vdi}"

    async def get(self, name: str) -> tuple[VdiRecord, int]:
        """Return a VDI's record and its mod_revision.

        Raises:
            VdiNotFoundError: no VDI has that name.
            ProtocolError: its record cannot be read by this version.
        """
        found = await self._records.store.get(self._keys.vdi(name))
        if found is None:
            raise VdiNotFoundError(f"there is no disk {name!r}")
        return VdiRecord.decode(found.value), found.mod_revision

    async def find(self, which: str | int) -> tuple[str, VdiRecord, int]:
        """Return (name, record, mod_revision) of a VDI by its name or its id.

        Raises:
            VdiNotFoundError: no VDI has that name or id.
        """
        if isinstance(which, str):
            return (which, *await self.get(which))
        if name := self._likely_names.get(which, ""):
            with suppress(VdiNotFoundError, ProtocolError):
                record, revision = await self.get(name)
                if record.id == which:
                    return name, record, revision
            self._likely_names.pop(which, None)
        missed = ""
        while True:
            named = await self._names.name_of(which)
            name = "" if named is None else named.name
            # Missing on the same name twice rules out a concurrent rename.
            if not name or name == missed:
                raise VdiNotFoundError(f"there is no disk with id {which}")
            missed = name
            try:
                record, revision = await self.get(name)
            except VdiNotFoundError:
                continue
            if record.id == which:
                return name, record, revision

    async def locks(self) -> dict[int, LockRecord]:
        """Who holds which VDI, by VDI id."""
        locks = await self._records.read_all(
            self._keys.locks, lambda kv: LockRecord.decode(kv.value)
        )
        return {lock.vdi: lock for lock in locks}

    async def pools_of(self, vdi: int) -> set[int]:
        """Return the pools of all objects that a VDI's map may name.

        Those are its own and what it shares with its family, also while `copies` changes.

        Raises:
            VdiNotFoundError: it was deleted.
            ProtocolError: a record of its family cannot be read.
        """
        _, record, _ = await self.find(vdi)
        own = {record.layer, record.next, record.map} - {0}
        return {pool_of_layer(layer) for layer in own} | await self._layers.pools_of(record.family)

    async def new_id(self) -> int:
        """Allocate a unique id for a VDI or snapshot that is being created."""
        await self._records.confirm_current()
        counter = self._keys.counter("vdi")
        return await self._records.commit(lambda draft: draft.next_number(counter))

    async def reserve_id(self, draft: Draft, lease: int) -> int:
        """Let a transaction take an id for one VDI or snapshot that is made later.

        At most one item ever gets this id, whoever creates it and however often they retry.

        Args:
            lease: when it ends, the id cannot be used any more.
        """
        item = await draft.next_number(self._keys.counter("vdi"))
        draft.put(self._keys.reserved_id(item), lease=lease)
        return item

    async def use_reserved(self, item: int, draft: Draft) -> None:
        """Consume a reserved id in a transaction. Raises VdiExistsError: it is not reserved."""
        if await draft.read(self._keys.reserved_id(item)) is None:
            raise VdiExistsError(f"id {item} was used already, or nobody has reserved it")
        draft.delete(self._keys.reserved_id(item))

    async def default_copies(self) -> int:
        """Return the cluster's number of copies for new VDIs."""
        setting = await self._records.get(self._keys.setting("disks"), DisksRecord)
        return (setting or DisksRecord()).copies

    async def create(
        self,
        name: str,
        size: int,
        copies: int | None = None,
        mode: int = 0o600,
        uid: int = 0,
        gid: int = 0,
        reserved: int = 0,
        attributes: Mapping[str, str] | None = None,
        cold: ColdPolicy | None = None,
        device_class: str = "",
        after: Unlinked | None = None,
    ) -> VdiRecord:
        """Make an empty VDI of `size` bytes, and request its pool if that is new.

        Args:
            copies: None: `default_copies`.
            reserved: the id that it gets (`reserve_id`); 0: the next one.
            after: the VDI that had the name. If the owner is the same, its snapshots pass on, and
                so do its settings (`pass_settings`).

        Raises:
            VdiExistsError: the name is taken, or kept for snapshots of a deleted VDI; or the
                reserved id is.
            UsageError: a bad name, size, number of copies or attribute.
        """
        check_vdi_name(name)
        check_vdi_size(size)
        if copies is None:
            copies = await self.default_copies()
        check_copies(copies)
        check_attributes(attributes or {})
        await self._records.confirm_current()
        pool = make_pool(copies, device_class)
        now = self._records.clock()

        async def decide(draft: Draft) -> VdiRecord:
            if reserved:
                await self.use_reserved(reserved, draft)
            vdi = reserved or await draft.next_number(self._keys.counter("vdi"))
            (layer,) = await self._layers.add(vdi, 0, pool, 1, draft, size)
            record = VdiRecord(
                vdi, size, copies, layer, map=layer, family=layer, mode=mode, uid=uid, gid=gid,
                created=now, modified=now, changed=now, attributes=dict(attributes or {}),
            )  # fmt: skip
            if after is not None and after.uid == uid:
                record = await pass_settings(
                    self._records, after.record, record, draft, with_attributes=bool(after.revision)
                )
            await self.add(name, record, draft, after)
            if cold is not None:
                draft.put(self._keys.cold_policy(vdi), cold)
            return record

        return await self._records.commit(decide)

    async def add(
        self, name: str, record: VdiRecord, draft: Draft, after: Unlinked | None = None
    ) -> None:
        """Publish a VDI in a transaction; for `after`, see `create`. Raises VdiExistsError."""
        await self._take_name(name, record, draft, after)
        draft.put(self._keys.vdi(name), record)
        draft.put(self._keys.vdi_name(record.id), NameRecord(name))

    async def _take_name(
        self, name: str, record: VdiRecord, draft: Draft, after: Unlinked | None
    ) -> bool:
        """Take a name, and return whether the snapshots of `after` pass. Raises VdiExistsError."""
        if after is not None and await self._take_with_snapshots(name, record, draft, after):
            return True
        await self._names.take(name, draft)
        return False

    async def _take_with_snapshots(
        self, name: str, record: VdiRecord, draft: Draft, after: Unlinked
    ) -> bool:
        keys = self._keys
        if after.uid != record.uid:
            return False
        retired = await draft.read(keys.retired_name(name))
        if retired is None or retired.create_revision != after.revision:
            return False
        # A new snapshot of the former VDI would rewrite one of these two keys.
        await draft.read(keys.vdi_name(after.vdi))
        is_in_use = await draft.read(keys.deleted(after.vdi)) is not None
        snapshots, _ = await self._records.store.list(keys.snapshots_of(after.vdi))
        if not await self._try_to_pass(name, after.vdi, snapshots, record, draft):
            return False
        await self._names.take(name, draft, after.vdi)
        draft.delete(retired.key)
        if not is_in_use:
            draft.delete(keys.vdi_name(after.vdi))
        return True

    async def _try_to_pass(
        self, name: str, former: int, snapshots: Sequence[KeyValue], new: VdiRecord, draft: Draft
    ) -> bool:
        """Do `pass_snapshots`. Return False if they cannot pass, but may be moved aside."""
        try:
            await pass_snapshots(self._records, name, snapshots, new, draft)
        except VdiExistsError:
            if await self._names.gives_way(former):
                return False
            raise
        return True

    async def update(self, which: str | int, edit: VdiChange) -> VdiRecord:
        """Change a VDI's record; `edit` may be called more than once. Returns the new record.

        Raises:
            VdiNotFoundError: no VDI has that name or id.
        """

        async def decide(draft: Draft) -> VdiRecord:
            name, record, revision = await self.find(which)
            changed = edit(record)
            if changed != record:
                draft.unchanged(self._keys.vdi(name), revision)
                draft.put(self._keys.vdi(name), changed)
            return changed

        return await self._records.commit(decide)

    async def rename(
        self,
        old: str,
        new: str,
        replace: bool = False,
        keep_s: float = TRASH_KEEP_S,
        vdi: int = 0,
        *,
        inherits: bool = False,
        after: Unlinked | None = None,
    ) -> None:
        """Give a VDI another name, attached or not; its id and its snapshots stay.

        Args:
            replace: Delete the VDI that has the new name, as `delete` with `lives_on`.
            keep_s: How long a VDI that is replaced can be restored.
            vdi: The expected id; 0: any.
            inherits: It gets the snapshots of a VDI that it replaces, if the owner is the same.
                Along with them, it gets the settings that it lacks (`pass_settings`).
            after: See `create`.

        Raises:
            VdiNotFoundError: there is no `old`.
            VdiExistsError: `new` is taken and `replace` is false, or snapshots keep that name.
            UsageError: `new` is not a valid name.
        """
        check_vdi_name(new)
        keys = self._keys

        async def decide(draft: Draft) -> None:
            record, revision = await self.get(old)
            if vdi not in (0, record.id):
                raise VdiNotFoundError(f"{old!r} now names a different disk")
            if old == new:
                return
            replaced = await draft.get(keys.vdi(new), VdiRecord) if replace else None
            if replaced is None:
                former = after.record if after else None
                have_passed = await self._take_name(new, record, draft, after)
            else:
                former = replaced
                have_passed = await self._remove(
                    new, replaced, keep_s, draft, lives_on=True, is_replaced=True,
                    successor=record if inherits and record.uid == replaced.uid else None,
                )  # fmt: skip
            if former is not None and have_passed:
                record = await pass_settings(
                    self._records, former, record, draft, with_attributes=True
                )
            record = record.without_exemption()
            draft.charge(new)
            draft.unchanged(keys.vdi(old), revision)
            draft.delete(keys.vdi(old))
            draft.put(keys.vdi(new), dataclasses.replace(record, changed=self._records.clock()))
            draft.put(keys.vdi_name(record.id), NameRecord(new))

        await self._records.commit(decide)

    async def delete(
        self,
        name: str,
        keep_s: float = TRASH_KEEP_S,
        *,
        lives_on: bool = False,
        vdi: int = 0,
        with_snapshots: bool = False,
    ) -> VdiRecord:
        """Put a VDI into the trash. Its snapshots stay, and keep its name while there are any.

        Args:
            keep_s: How long it can be restored; 0: not at all, unless a program reads it.
            lives_on: A VDI in use only loses its name, like an unlinked open file, and moves to the
                trash when it is released (`bury`).
            vdi: The expected id; 0: any.
            with_snapshots: As many of them as fit into the transaction go too.

        Raises:
            VdiNotFoundError: no VDI has that name, or another one.
            HeldElsewhereError: a mount holds it, or may, and `lives_on` is false.
            SnapshotProtectedError: `with_snapshots`, and one of them is protected.
        """

        async def decide(draft: Draft) -> VdiRecord:
            record, revision = await self.get(name)
            if vdi not in (0, record.id):
                raise VdiNotFoundError(f"{name!r} now names a different disk")
            draft.unchanged(self._keys.vdi(name), revision)
            draft.delete(self._keys.vdi(name))
            await self._remove(
                name, record, keep_s, draft, lives_on=lives_on, with_snapshots=with_snapshots
            )
            return record

        return await self._records.commit(decide)

    async def bury(self, vdi: int) -> None:
        """Put a VDI into the trash if it was deleted while in use, and is not in use any more.

        Raises:
            HeldElsewhereError: it is, or may be.
        """

        async def decide(draft: Draft) -> None:
            key = self._keys.deleted(vdi)
            record = await draft.get(key, VdiRecord)
            if record is not None:
                draft.delete(key)
                named = await draft.get(self._keys.vdi_name(vdi), NameRecord)
                name = named.shown if named else f"vdi-{vdi}"
                keep_s = PARTIAL_KEEP_S if PARTIAL in record.attributes else TRASH_KEEP_S
                await self._remove(name, record, keep_s, draft, lives_on=False)

        await self._records.commit(decide)

    async def bring_back(self, vdi: int, name: str | None = None, *, by_user: bool = True) -> str:
        """Undelete a VDI that was deleted while in use and is still in use.

        Args:
            name: A new name.
            by_user: False for a restore that links its own temporary VDI (`STAND_IN`).

        Returns:
            Its name.

        Raises:
            VdiNotFoundError: it is not such a VDI.
            VdiExistsError: the name is taken.
        """
        keys = self._keys

        async def decide(draft: Draft) -> str:
            record = await draft.get(keys.deleted(vdi), VdiRecord)
            named = await draft.get(keys.vdi_name(vdi), NameRecord)
            if record is None or named is None:
                raise VdiNotFoundError(
                    f"disk {vdi} is not among the deleted disks that are still open"
                )
            wanted = name or named.shown
            check_vdi_name(wanted)
            await self._names.take(wanted, draft, vdi)
            draft.delete(keys.deleted(vdi))
            retired = await draft.get(keys.retired_name(named.shown), RetiredRecord)
            if retired is not None and retired.vdi == vdi:
                draft.delete(keys.retired_name(named.shown))
            draft.put(keys.vdi(wanted), record.without_exemption() if by_user else record)
            draft.put(keys.vdi_name(vdi), NameRecord(wanted))
            return wanted

        return await self._records.commit(decide)

    async def _remove(
        self,
        name: str,
        record: VdiRecord,
        keep_s: float,
        draft: Draft,
        *,
        lives_on: bool,
        with_snapshots: bool = False,
        is_replaced: bool = False,
        successor: VdiRecord | None = None,
    ) -> bool:
        """Draft the deletion of a VDI, except for its record's own key.

        Args:
            is_replaced: Another VDI gets its name in this transaction.
            successor: The VDI that gets its snapshots.

        Returns:
            Whether any snapshots pass to the successor.

        Raises:
            VdiExistsError: `is_replaced`, and snapshots keep the name.
        """
        keys = self._keys
        await draft.read(keys.vdi_name(record.id))
        snapshots, _ = await self._records.store.list(keys.snapshots_of(record.id))
        if with_snapshots:
            snapshots = await self._remove_snapshots(name, snapshots, keep_s, draft)
        have_passed = False
        if snapshots and successor is not None:
            have_passed = await self._try_to_pass(name, record.id, snapshots, successor, draft)
            snapshots = [] if have_passed else snapshots
        kept_name = name
        if snapshots and is_replaced:
            if not await self._names.gives_way(record.id):
                raise VdiExistsError(
                    f"disk {name!r} has snapshots, which keep its name: delete them or rename it"
                    " before it is replaced"
                )
            kept_name = await self._names.name_aside(name, record.id, draft)
        if snapshots:
            draft.put(keys.retired_name(kept_name), RetiredRecord(record.id))
        lock = await draft.read(keys.lock(record.id))
        try:
            await self._claims.check(name, record, lock, Purpose.WORK)
            await self._claims.check_not_open(name, record.id)
        except HeldElsewhereError:
            if not lives_on:
                raise
            now = self._records.clock()
            draft.put(keys.deleted(record.id), dataclasses.replace(record, changed=now))
            draft.put(keys.vdi_name(record.id), NameRecord(f"{DELETED}{record.id}", kept_name))
            return have_passed
        draft.delete(keys.holder(record.id))
        if snapshots:
            draft.put(keys.vdi_name(record.id), NameRecord(kept_name))
        else:
            draft.delete(keys.vdi_name(record.id))
        kept_s = await self._trash.retention(record.id, keep_s)
        self._trash.put(name, "", record, kept_s, draft)
        return have_passed

    async def _remove_snapshots(
        self, name: str, snapshots: Sequence[KeyValue], keep_s: float, draft: Draft
    ) -> list[KeyValue]:
        """Draft the deletion of a VDI's snapshots; return those that do not fit."""
        left, size_bytes, clocks_agree = [], 0, False
        for count, kv in enumerate(snapshots):
            tag, record = kv.key.rpartition("/")[2], SnapshotRecord.decode(kv.value)
            check_deletable(snapshot_file(name, tag), record)
            if record.lock.until and not clocks_agree:
                await check_clocks(self._records, snapshot_file(name, tag), record.lock)
                clocks_agree = True
            size_bytes += len(kv.value)
            if count < SNAPSHOTS_AT_ONCE and size_bytes <= SNAPSHOT_BYTES_AT_ONCE:
                draft.unchanged(kv.key, kv.mod_revision)
                draft.delete(kv.key)
                kept_s = await self._trash.retention(record.id, keep_s)
                self._trash.put(name, tag, record, kept_s, draft)
            else:
                left.append(kv)
        return left
