"""A cluster's VDIs and snapshots in etcd, with one component for each kind of record."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Mapping
from typing import Any, TypeVar

from sheepfs.core.errors import UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.names import HANDOVER, INTERNAL, check_attributes, is_internal, split_name
from sheepfs.core.record_format import Record
from sheepfs.core.records import ClusterConfig, SnapshotRecord, VdiRecord
from sheepfs.metadata.activity import ActivityRecords
from sheepfs.metadata.claims import Claims
from sheepfs.metadata.copy_counts import CopyCounts
from sheepfs.metadata.entry_records import EntryRecords
from sheepfs.metadata.folder_moves import FolderMoves
from sheepfs.metadata.followed import Followed
from sheepfs.metadata.holders import Holders
from sheepfs.metadata.layer_records import LayerRecords
from sheepfs.metadata.loss_records import LossRecords
from sheepfs.metadata.node_places import Places
from sheepfs.metadata.quotas import Quotas
from sheepfs.metadata.reclaim_requests import ReclaimRequests
from sheepfs.metadata.roots import RootReader
from sheepfs.metadata.secret_records import Secrets
from sheepfs.metadata.snapshot_records import SnapshotRecords
from sheepfs.metadata.store import Store
from sheepfs.metadata.transactions import Draft, Records
from sheepfs.metadata.transfer import refuse_half_done
from sheepfs.metadata.trash_records import TrashRecords
from sheepfs.metadata.vdi_names import VdiNames
from sheepfs.metadata.vdi_records import VdiRecords
from sheepfs.runtime.tasks import wall_clock

_R = TypeVar("_R", bound=Record)


def with_texts(old: Mapping[str, str], texts: Mapping[str, str | None]) -> dict[str, str]:
    """Return a record's attributes with some changed by a user; None removes one.

    Raises:
        UsageError: a name is invalid or reserved, or the attributes become too large.
    """
    if internal := [name for name in texts if is_internal(name)]:
        raise UsageError(f"attribute name {internal[0]!r}: {INTERNAL!r} is for sheepfs itself")
    if texts.get(HANDOVER) not in (None, "on", "off"):
        raise UsageError(f"{HANDOVER}={texts[HANDOVER]!r}: use on or off")
    result = {name: text for name, text in {**old, **texts}.items() if text is not None}
    check_attributes(result)
    return result


class Catalog:
    """The records of one cluster.

    Every method of every component raises UnreachableError, with nothing changed, when etcd does
    not answer. Methods that write may also raise OutcomeUnknownError (`Store.commit`).

    Args:
        clock: returns Unix time in seconds, for timestamps.

    Attributes:
        records: for transactions that change several parts, or more.
        claims: decides who may take a VDI.
    """

    def __init__(self, store: Store, keys: Keys, clock: Callable[[], float] = wall_clock) -> None:
        self.store = store
        self.keys = keys
        self.records = Records(store, keys, clock)
        self.claims = Claims(store, keys)
        self.holders = Holders(self.records)
        self.activity = ActivityRecords(self.records)
        self.places = Places(self.records)
        self.moves = FolderMoves(self.records)
        self.names = VdiNames(self.records, self.moves)
        self.entries = EntryRecords(self.records, self.names, self.moves)
        self.quotas = Quotas(self.records, self.entries, self.moves)
        self.records.admit = self.quotas.admit
        self.layers = LayerRecords(self.records)
        self.trash = TrashRecords(self.records, self.names)
        self.open_files = self.trash.open_files
        self.vdis = VdiRecords(self.records, self.names, self.claims, self.layers, self.trash)
        self.snapshots = SnapshotRecords(self.records, self.names, self.trash)
        self.copy_counts = CopyCounts(self.records)
        self.roots = RootReader(store, keys)
        self.reclaim = ReclaimRequests(self.records)
        self.secrets = Secrets(store, keys, self.records)
        self.losses = LossRecords(self.records)
        self._followed: dict[str, Followed[Any]] = {}

    async def followed(self, prefix: str, kind: type[_R]) -> list[_R]:
        """Return the records below a prefix. Frequent calls fetch only the changes."""
        if prefix not in self._followed:
            self._followed[prefix] = Followed(
                self.records, prefix, lambda kv: kind.decode(kv.value)
            )
        return await self._followed[prefix].all()

    async def config(self) -> ClusterConfig:
        """Read the cluster's fixed settings. Raises UsageError if there is no such cluster."""
        found = await self.records.get(self.keys.config, ClusterConfig)
        if found is None:
            await refuse_half_done(self.store, self.keys)
            raise UsageError(
                f"there is no cluster called {self.keys.cluster_name!r} in this etcd. "
                "If you have none yet, create it with `sheepctl cluster init`, or try "
                "`sheepctl quickstart`. If it runs elsewhere, set SHEEPFS_ETCD, as quickstart's "
                "`export` line does, and check the name. If it was in this etcd, restore that "
                "before you start any storage daemon: see docs/operation/runbooks/lost-etcd.md"
            )
        return found

    async def set_attributes(
        self, which: str | int, texts: Mapping[str, str | None]
    ) -> VdiRecord | SnapshotRecord:
        """Set user attributes of a VDI or snapshot atomically; None removes one.

        Args:
            which: A VDI's name or id, or a snapshot's file name (`vm1@daily.raw`).

        Raises:
            VdiNotFoundError, SnapshotNotFoundError: there is no such thing.
            UsageError: a name is invalid, or all attributes together become too large.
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
        """Atomically change attributes, including internal ones, of VDIs and snapshots.

        Args:
            edit: maps the old attributes to the new ones; may be called more than once.

        Raises:
            VdiNotFoundError: there is no VDI and no snapshot of one of these ids.
            UsageError: the new attributes are invalid or too large.
        """

        async def decide(draft: Draft) -> None:
            for item in set(items):
                record: VdiRecord | SnapshotRecord
                is_vdi = await self.names.name_of(item) is not None
                if not is_vdi and (found := await self.snapshots.find(item)):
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
