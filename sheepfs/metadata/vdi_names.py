"""VDI names: which VDI owns each, and for how long.

Always holds:
- A name belongs to one VDI: in `vdis/` while it lives, in `retired/` while only snapshots live.
- Adding a name to a folder rewrites the folder's record, so a concurrent `rmdir` fails or comes
  first.
- `vdi-names/<id>` gives the name of every VDI that lives or has snapshots. One that was deleted
  while in use lives as `.deleted/<id>`; its snapshots keep its former name.
- Adding, renaming or removing a snapshot rewrites `vdi-names/<id>` (or, on taking one, the VDI's
  record); deleting a VDI requires both to be unchanged. So the name of a deleted VDI is kept
  exactly as long as it has snapshots, whatever happens concurrently.
- Snapshots never appear under a new VDI's name by accident. They pass to it (replacement.py), or
  they keep the name from it, or, if all are automatic, they get another name in its transaction.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

import dataclasses
from itertools import count

from sheepfs.core.errors import NotAFolderError, VdiExistsError, VdiNotFoundError
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import check_vdi_name, folder_of, is_automatic, with_suffix
from sheepfs.core.quoting import command
from sheepfs.core.records import EntryRecord, NameRecord, RetiredRecord, SnapshotRecord, VdiRecord
from sheepfs.metadata.folder_moves import FolderMoves
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.transactions import Draft, Records


def _is_automatic(snapshot: KeyValue) -> bool:
    tag = snapshot.key.rpartition("/")[2]
    return is_automatic(tag, SnapshotRecord.decode(snapshot.value).attributes)


class VdiNames:
    """Finds and gives out names."""

    def __init__(self, records: Records, moves: FolderMoves) -> None:
        self._records = records
        self._moves = moves
        self._keys = records.keys
        self._followed = Followed(records, self._keys.vdi_names, self._parse)

    async def id_of(self, name: str) -> int | None:
        """Return the id of the VDI that has a name, or had it and still has snapshots."""
        vdi = await self._records.get(self._keys.vdi(name), VdiRecord)
        if vdi is not None:
            return vdi.id
        retired = await self._records.get(self._keys.retired_name(name), RetiredRecord)
        return None if retired is None else retired.vdi

    async def name_of(self, vdi: int) -> NameRecord | None:
        """Return the name of a VDI that lives or has snapshots. Raises ProtocolError."""
        return await self._records.get(self._keys.vdi_name(vdi), NameRecord)

    async def shown(self, vdi: int) -> str:
        """Return a VDI's name, or its former one if it is deleted; empty if nothing is left."""
        named = await self.name_of(vdi)
        return "" if named is None else named.shown

    async def all(self) -> dict[int, str]:
        """Return id -> name of all VDIs that live or have snapshots."""
        return dict(await self._followed.all())

    def _parse(self, kv: KeyValue) -> tuple[int, str]:
        name = NameRecord.decode(kv.value).shown
        check_vdi_name(name)
        return int(kv.key.removeprefix(self._keys.vdi_names)), name

    async def check_free(self, name: str) -> None:
        """Raise VdiExistsError if a new VDI cannot have a name."""
        await self.take(name, Draft(self._records.store))

    async def take(self, name: str, draft: Draft, vdi: int = 0) -> None:
        """Let a transaction add a name, if it is free or kept for snapshots of `vdi` itself.

        If only automatic snapshots of a deleted VDI keep the name, they are moved aside.

        Raises:
            VdiExistsError: the name is taken.
            VdiNotFoundError, NotAFolderError: its parent is missing or not a folder.
        """
        await self._join(folder_of(name), draft)
        draft.charge(name)
        if await draft.read(self._keys.vdi(name)) is not None:
            raise VdiExistsError(f"a disk {name!r} exists")
        entry = await draft.get(self._keys.entry(name), EntryRecord)
        if entry is not None:
            raise VdiExistsError(f"a {'link' if entry.target else 'folder'} {name!r} exists")
        retired = await draft.get(self._keys.retired_name(name), RetiredRecord)
        if retired is None or retired.vdi == vdi:
            return
        if not await self.gives_way(retired.vdi, draft):
            raise VdiExistsError(
                f"snapshots of the deleted disk {name!r} still use its name: delete them"
                f" ({command('sheepctl snapshot list', name)}), or take another name"
            )
        new = await self.name_aside(name, retired.vdi, draft)
        await self._move_retired(name, new, retired, draft)

    async def gives_way(self, vdi: int, draft: Draft | None = None) -> bool:
        """Return whether all snapshots of a VDI are automatic, so that none needs its name.

        Args:
            draft: commits only if no snapshot has been undeleted or renamed since.
        """
        if draft is not None:
            await draft.read(self._keys.vdi_name(vdi))
        snapshots, _ = await self._records.store.list(self._keys.snapshots_of(vdi))
        return all(self._records.parsed(kv, _is_automatic) for kv in snapshots)

    async def name_aside(self, name: str, vdi: int, draft: Draft) -> str:
        """Return a free name such as `vm1-deleted-ID.raw`, for the snapshots of a deleted VDI."""
        keys, numbers = self._keys, count(vdi)
        while True:
            new = with_suffix(name, f"deleted-{next(numbers)}")
            check_vdi_name(new)
            users = keys.vdi(new), keys.entry(new), keys.retired_name(new)
            if not await draft.peek(users):
                for key in users:
                    draft.unchanged(key, 0)
                return new

    async def move_aside(self, name: str, like: str = "", *, only_automatic: bool = False) -> str:
        """Free a name that only the snapshots of a deleted VDI keep.

        Args:
            like: their new name is derived from this one; by default, from `name`.
            only_automatic: move nothing unless `gives_way` allows it.

        Returns:
            Their new name; empty if none were moved.
        """

        async def decide(draft: Draft) -> str:
            retired = await draft.get(self._keys.retired_name(name), RetiredRecord)
            if retired is None:
                return ""
            if only_automatic and not await self.gives_way(retired.vdi, draft):
                return ""
            new = await self.name_aside(like or name, retired.vdi, draft)
            await self._join(folder_of(new), draft)
            await self._move_retired(name, new, retired, draft)
            return new

        return await self._records.commit(decide)

    async def rename_retired(self, name: str, new: str) -> None:
        """Like `move_aside`, but the caller chooses the new name. Raises: see `take`."""
        check_vdi_name(new)

        async def decide(draft: Draft) -> None:
            retired = await draft.get(self._keys.retired_name(name), RetiredRecord)
            if retired is not None:
                await self.take(new, draft)
                await self._move_retired(name, new, retired, draft)

        await self._records.commit(decide)

    async def _move_retired(self, old: str, new: str, retired: RetiredRecord, draft: Draft) -> None:
        keys = self._keys
        named = await draft.get(keys.vdi_name(retired.vdi), NameRecord)
        renamed = NameRecord(named.name, new) if named and named.former else NameRecord(new)
        draft.delete(keys.retired_name(old))
        draft.put(keys.retired_name(new), retired)
        draft.put(keys.vdi_name(retired.vdi), renamed)

    async def _join(self, folder: str, draft: Draft) -> None:
        if not folder:
            return
        await self._moves.settle(draft)
        record = await draft.get(self._keys.entry(folder), EntryRecord)
        if record is None:
            raise VdiNotFoundError(f"there is no folder {folder!r}")
        if record.target:
            raise NotAFolderError(f"{folder!r} is a link, not a folder")
        now = self._records.clock()
        draft.put(self._keys.entry(folder), dataclasses.replace(record, modified=now, changed=now))
