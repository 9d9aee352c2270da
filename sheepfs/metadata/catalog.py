"""What a cluster keeps in etcd of its VDIs and snapshots: one part for each kind of record."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Mapping

from sheepfs.core.errors import UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.names import INTERNAL, check_attributes, split_name
from sheepfs.core.records import ClusterConfig, SnapshotRecord, VdiRecord
from sheepfs.metadata.claims import Claims
from sheepfs.metadata.entry_records import EntryRecords
from sheepfs.metadata.folder_moves import FolderMoves
from sheepfs.metadata.layer_records import LayerRecords
from sheepfs.metadata.reclaim_requests import ReclaimRequests
from sheepfs.metadata.roots import RootReader
from sheepfs.metadata.snapshot_records import SnapshotRecords
from sheepfs.metadata.store import Store
from sheepfs.metadata.transactions import Draft, Records
from sheepfs.metadata.transfer import refuse_half_done
from sheepfs.metadata.trash_records import TrashRecords
from sheepfs.metadata.vdi_names import VdiNames
from sheepfs.metadata.vdi_records import VdiRecords
from sheepfs.tasks import wall_clock


def with_texts(old: Mapping[str, str], texts: Mapping[str, str | None]) -> dict[str, str]:
    """Return a record's attributes with some changed by a user; None removes one.

    Raises:
        UsageError: a name is none, or not a user's; or all together become too large.
    """
    if internal := [name for name in texts if name.startswith(INTERNAL)]:
        raise UsageError(f"attribute name {internal[0]!r}: {INTERNAL!r} is for sheepfs itself")
    result = {name: text for name, text in {**old, **texts}.items() if text is not None}
    check_attributes(result)
    return result


class Catalog:
    """The records of one cluster.

    Every method of every part raises UnreachableError when etcd does not answer, and has changed
    nothing then; one that changes something, also OutcomeUnknownError (`Store.commit`).

    Args:
        clock: gives the time in seconds since 1970 for the records' times.

    Attributes:
        records: for transactions that change several parts, or more.
        claims: decides who may take a VDI.
    """

    def __init__(self, store: Store, keys: Keys, clock: Callable[[], float] = wall_clock) -> None:
        self.store = store
        self.keys = keys
        self.records = Records(store, keys, clock)
        self.claims = Claims(store, keys)
        self.moves = FolderMoves(self.records)
        self.names = VdiNames(self.records, self.moves)
        self.entries = EntryRecords(self.records, self.names, self.moves)
        self.layers = LayerRecords(self.records)
        self.trash = TrashRecords(self.records, self.names)
        self.vdis = VdiRecords(self.records, self.names, self.claims, self.layers, self.trash)
        self.snapshots = SnapshotRecords(self.records, self.names, self.trash)
        self.roots = RootReader(store, keys)
        self.reclaim = ReclaimRequests(self.records)

    async def config(self) -> ClusterConfig:
        """Read what is fixed for the cluster. Raises UsageError when there is no such cluster."""
        found = await self.records.get(self.keys.config, ClusterConfig)
        if found is None:
            await refuse_half_done(self.store, self.keys)
            cluster = self.keys.root.split("/")[2]
            raise UsageError(
                f"there is no cluster called {cluster!r} in this etcd: "
                "start a storage daemon first (sheepfs-storaged DATA_DIR)"
            )
        return found

    async def set_attributes(
        self, which: str | int, texts: Mapping[str, str | None]
    ) -> VdiRecord | SnapshotRecord:
        """Keep texts of the user's with a VDI or a snapshot, all or none; None removes one.

        Args:
            which: A VDI's name or id, or a snapshot's file name (`vm1@daily.raw`).

        Raises:
            VdiNotFoundError, SnapshotNotFoundError: there is no such thing.
            UsageError: a name is none, or all attributes together become too large.
        """

        vdi_name, tag = split_name(which) if isinstance(which, str) else ("", "")
        if not tag:
            return await self.vdis.update(
                which, lambda r: dataclasses.replace(r, attributes=with_texts(r.attributes, texts))
            )
        vdi = (await self.snapshots.get(vdi_name, tag)).record.vdi
        return await self.snapshots.update(
            vdi, tag, lambda r: dataclasses.replace(r, attributes=with_texts(r.attributes, texts))
        )

    async def edit_attributes(
        self, items: Collection[int], edit: Callable[[dict[str, str]], Mapping[str, str]]
    ) -> None:
        """Change attributes of VDIs and snapshots, also internal ones; of all, or of none.

        Args:
            edit: gives the new attributes for the old ones; may be called more than once.

        Raises:
            VdiNotFoundError: there is no VDI and no snapshot of one of these ids.
            UsageError: what they would become does not fit.
        """

        async def decide(draft: Draft) -> None:
            snapshots = {found.record.id: found for found in await self.snapshots.all()}
            for item in set(items):
                record: VdiRecord | SnapshotRecord
                if found := snapshots.get(item):
                    record, revision = found.record, found.mod_revision
                    key = self.keys.snapshot(record.vdi, found.tag)
                else:
                    name, record, revision = await self.vdis.find(item)
                    key = self.keys.vdi(name)
                attributes = dict(edit(dict(record.attributes)))
                check_attributes(attributes)
                draft.unchanged(key, revision)
                draft.put(key, dataclasses.replace(record, attributes=attributes))

        await self.records.commit(decide)
