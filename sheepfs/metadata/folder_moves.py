"""Moving the contents of a renamed folder, however many there are.

Always holds:
- Contents that fit are moved in the transaction that renames the folder. Otherwise that transaction
  sets `moving` and the contents follow in batches. Until then no name is added to any folder, and
  no folder is renamed or removed (`settle`). If the initiator dies, the next caller finishes the
  move.
- While `moving` is there, names in its source are to be read as names in its target.
Source: docs/internals/etcd.md.
"""

from __future__ import annotations

from typing import NamedTuple

from sheepfs.core.kv import KeyValue
from sheepfs.core.records import MoveRecord, NameRecord, RetiredRecord, VdiRecord
from sheepfs.metadata.transactions import Draft, Records

AT_ONCE = 30
"""Names per transaction: each takes three changes, and etcd allows 128."""


class Below(NamedTuple):
    """A key of something in a folder, and the prefix of its kind."""

    prefix: str
    kv: KeyValue


class FolderMoves:
    """Moves names from one folder to another."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._keys = records.keys

    async def current(self) -> MoveRecord | None:
        """Return the batched move in progress, if any."""
        return await self._records.get(self._keys.moving, MoveRecord)

    async def below(self, folder: str) -> list[Below]:
        """Return all that is in a folder and in those below it.

        Deleting a VDI may retire its name. Retired names are listed after VDIs, so none is missed.
        """
        found = []
        for prefix in (self._keys.vdis, self._keys.retired, self._keys.entries):
            items, _ = await self._records.store.list(f"{prefix}{folder}/")
            found += [Below(prefix, kv) for kv in items]
        return found

    async def draft(self, names: list[Below], move: MoveRecord, draft: Draft) -> None:
        """Let a transaction move names. Raises ProtocolError: a record cannot be read."""
        keys = self._keys
        for prefix, kv in names:
            name = move.target + kv.key.removeprefix(prefix + move.source)
            draft.unchanged(kv.key, kv.mod_revision)
            draft.delete(kv.key)
            draft.put(prefix + name, kv.value)
            if prefix == keys.vdis:
                draft.put(keys.vdi_name(VdiRecord.decode(kv.value).id), NameRecord(name))
            elif prefix == keys.retired:
                key = keys.vdi_name(RetiredRecord.decode(kv.value).vdi)
                named = await draft.get(key, NameRecord)
                in_use = named is not None and named.former
                draft.put(
                    key, NameRecord(named.name, name) if named and in_use else NameRecord(name)
                )

    async def settle(self, draft: Draft) -> None:
        """Finish any move in progress, and make a transaction require that there is none."""
        while await self.current() is not None:
            await self._records.commit(self._step)
        draft.unchanged(self._keys.moving, 0)

    async def finish(self) -> None:
        """Finish any move in progress."""
        await self.settle(Draft(self._records.store))

    async def _step(self, draft: Draft) -> None:
        move = await draft.get(self._keys.moving, MoveRecord)
        if move is None:
            return
        names = await self.below(move.source)
        await self.draft(names[:AT_ONCE], move, draft)
        if len(names) <= AT_ONCE:
            draft.delete(self._keys.moving)
