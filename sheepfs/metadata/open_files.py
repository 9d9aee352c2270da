"""Which disks and snapshots programs have open, as far as that keeps them from being freed.

Always holds:
- Whoever frees an item asks `users_of` within its transaction, after it has read the item's key in
  the trash or, for an item that is not deleted yet, `vdi-names/<id of its disk>`.
- Whoever adds a user rewrites that same key (`touch`). So either the user is seen, or the
  transaction that frees the item fails and looks again.
Source: docs/internals/holding.md.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from urllib.parse import unquote

from sheepfs.core.kv import KeyValue
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.transactions import Draft, Records


def _parse(prefix: str, kv: KeyValue) -> tuple[int, str]:
    """Return the item and the mount. The mount is empty for the record of a disk's last holder."""
    item, _, owner = kv.key.removeprefix(prefix).partition("/")
    return int(item), unquote(owner)


class OpenFiles:
    """Reads the leased keys of openers and readers."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._keys = records.keys
        self._followed = [
            Followed(records, prefix, partial(_parse, prefix))
            for prefix in (self._keys.holders, self._keys.readers)
        ]

    async def users_of(self, item: int) -> list[str]:
        """Return the mounts and programs that have a disk or snapshot open."""
        # In one read: a mount moves its key between the two when a program takes or drops a lock.
        prefixes = self._keys.opener(item), self._keys.reader(item)
        found = (await self._records.store.read((), prefixes, 0)).changed
        return [
            unquote(kv.key.removeprefix(prefix))
            for prefix in prefixes
            for kv in found
            if kv.key.startswith(prefix)
        ]

    async def among(self, items: Collection[int]) -> set[int]:
        """Return those of these items that are open. For lists only: it may be outdated."""
        if not items:
            return set()
        found = [each for followed in self._followed for each in await followed.all()]
        return {item for item, owner in found if owner}.intersection(items)

    async def touch(self, item: int, disk: int, draft: Draft) -> None:
        """Make a concurrent transaction that would free an item look for its users again.

        Args:
            disk: the item itself, or the disk of a snapshot.
        """
        trashed = await draft.read(self._keys.trashed(item))
        if found := trashed or await draft.read(self._keys.vdi_name(disk)):
            draft.put(found.key, found.value)
