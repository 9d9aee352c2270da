"""Pending snapshots: those that are still being uploaded or copied block by block.

Always holds:
- All state is in the cluster: a VDI `snap-….raw` holds the blocks, and its attributes describe the
  future snapshot. So any service can resume another's work.
- Once sealed, it accepts no blocks. The remaining steps are idempotent; any service may run them.
- Removal takes two steps: it is hidden first, then deleted.
- An upload is abandoned once one service has seen it unchanged for its whole timeout, by the
  monotonic clock (I13). A service that restarts counts anew.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import trio

from sheepfs.admin.base import audit
from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.platforms.ebs.records import PENDING, PendingFacts, facts_of
from sheepfs.cluster.birth import ORIGIN, Birth
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.ebs_ids import Ids
from sheepfs.core.errors import (
    HeldElsewhereError,
    SheepError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.core.names import DELETED
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.metadata.transactions import Draft
from sheepfs.runtime.tasks import sleep_about

log = logging.getLogger(__name__)

BLOCK = 512 << 10
"""Bytes of a block, as the EBS direct APIs have it."""
DIGEST = 32
"""Bytes of a block's SHA-256."""
LOOK_S = 30.0


class Pending(NamedTuple):
    """A snapshot that is not complete, and the VDI that has its blocks."""

    name: str
    record: VdiRecord
    facts: PendingFacts


def whole_size(size: int) -> int:
    """Return how large a pending snapshot's VDI is, with the table of its blocks."""
    return size + size // BLOCK * DIGEST


def _pending(name: str, record: VdiRecord) -> Pending | None:
    facts = facts_of(record.attributes, PendingFacts, PENDING)
    if facts is None or facts.state == "removed" or name.startswith(DELETED):
        return None
    return Pending(name, record, facts)


def _version(record: VdiRecord) -> tuple[int, int, float]:
    """Return a value that changes when a pending snapshot gets blocks."""
    return record.id, record.generation, record.modified


class PendingSnapshots:
    """The cluster's pending snapshots."""

    def __init__(self, cluster: Cluster, ids: Ids) -> None:
        self._cluster = cluster
        self._client = Client.over(cluster)
        self._catalog = cluster.catalog
        self._ids = ids
        self._unchanged_since: dict[tuple[int, int, float], float] = {}
        """When this service first saw each `_version`."""

    async def find(self, snapshot: int) -> Pending | None:
        """Return a pending snapshot by the number that it will have."""
        name = f"{self._ids.snapshot(snapshot)}.raw"
        try:
            record, _ = await self._catalog.vdis.get(name)
        except VdiNotFoundError:
            return None
        return _pending(name, record)

    async def all(self) -> list[Pending]:
        """Return all that are neither complete nor removed."""
        found = [_pending(name, record) for name, record, _ in await self._catalog.vdis.all()]
        return [each for each in found if each and not await self._is_made(each)]

    async def _is_made(self, pending: Pending) -> bool:
        """Return whether the snapshot is complete, and only its VDI is left."""
        tag = self._ids.snapshot(pending.facts.snapshot)
        key = self._catalog.keys.snapshot(pending.record.id, tag)
        return await self._catalog.store.get(key) is not None

    async def start(
        self, facts: PendingFacts, attributes: Mapping[str, str], parent: SnapshotRecord | None
    ) -> None:
        """Create a pending snapshot.

        Args:
            attributes: what the snapshot will have.
            parent: it begins with this one's data.

        Raises:
            VdiExistsError: it was begun before.
        """
        name = f"{self._ids.snapshot(facts.snapshot)}.raw"
        if await self._catalog.store.get(self._catalog.keys.reserved_id(facts.snapshot)) is None:
            raise VdiExistsError(f"{name} was there already")
        birth = Birth(attributes={**attributes, PENDING: facts.encode().decode()})
        if parent is None:
            await vdis.create(self._client, name, whole_size(facts.size), birth=birth)
        else:
            await snapshots.clone(self._client, parent.id, name, birth=birth)

    async def keep(self, pending: Pending) -> None:
        """Keep its id reserved until it is complete, and make room for its table of blocks."""
        key, size = self._catalog.keys.reserved_id(pending.facts.snapshot), pending.facts.size
        if pending.record.size < whole_size(size):
            await self._cluster.grow(pending.record.id, whole_size(size))

        async def decide(draft: Draft) -> None:
            found = await draft.read(key)
            if found is not None and found.lease:
                draft.put(key)

        await self._catalog.records.commit(decide)

    async def seal(self, pending: Pending) -> Pending:
        """Refuse further blocks. The caller holds the VDI and has counted the blocks."""
        record = await self._mark(pending, "sealed", lambda _: True)
        return pending._replace(record=record, facts=replace(pending.facts, state="sealed"))

    async def note(self, pending: Pending, **changes: Any) -> Pending | None:
        """Update fields of the `PendingFacts` of a copy in progress.

        Returns: the updated snapshot; None if it was removed or completed meanwhile.
        """

        def is_copied(record: VdiRecord) -> bool:
            found = facts_of(record.attributes, PendingFacts, PENDING)
            return found is not None and found.state == "copying"

        wanted = replace(pending.facts, **changes)
        try:
            record = await self._write(pending, wanted, is_copied)
        except VdiNotFoundError:
            return None
        facts = facts_of(record.attributes, PendingFacts, PENDING)
        return Pending(pending.name, record, wanted) if facts == wanted else None

    async def _mark(
        self, pending: Pending, state: str, is_wanted: Callable[[VdiRecord], bool]
    ) -> VdiRecord:
        return await self._write(pending, replace(pending.facts, state=state), is_wanted)

    async def _write(
        self, pending: Pending, facts: PendingFacts, is_wanted: Callable[[VdiRecord], bool]
    ) -> VdiRecord:
        text = facts.encode().decode()

        def edit(record: VdiRecord) -> VdiRecord:
            if not is_wanted(record):
                return record
            return replace(record, attributes={**record.attributes, PENDING: text})

        return await self._catalog.vdis.update(pending.record.id, edit)

    async def finish(self, pending: Pending) -> None:
        """Turn a sealed pending snapshot into a real one. Idempotent.

        Raises: SheepError.
        """
        vdi, facts = pending.record.id, pending.facts
        try:
            if not await self._is_made(pending):
                found = pending.record.attributes
                attributes = {k: v for k, v in found.items() if k not in (PENDING, ORIGIN)}
                with audit.unrecorded():
                    await vdis.resize(self._client, vdi, facts.size, shrink=True)
                tag, birth = self._ids.snapshot(facts.snapshot), Birth(facts.snapshot, attributes)
                await snapshots.create(self._client, vdi, tag, birth=birth)
        except (VdiNotFoundError, VdiExistsError) as error:
            if not await self._is_made(pending):
                raise
            log.info("%s was completed by another service: %s", pending.name, error)
        await self._delete(pending)

    async def remove(
        self, pending: Pending, is_wanted: Callable[[VdiRecord], bool] = lambda _: True
    ) -> bool:
        """Remove a pending snapshot if `is_wanted` holds for its current record."""
        record = await self._mark(pending, "removed", is_wanted)
        if _pending(pending.name, record) is not None:
            return False
        await self._clear(pending)
        return True

    async def _clear(self, pending: Pending) -> None:
        """Delete a pending snapshot that is marked as removed; its id is never reused."""

        async def decide(draft: Draft) -> None:
            draft.delete(self._catalog.keys.reserved_id(pending.facts.snapshot))

        await self._catalog.records.commit(decide)
        await self._delete(pending)

    async def _delete(self, pending: Pending) -> None:
        try:
            with audit.unrecorded():
                await vdis.delete(self._client, pending.record.id, keep_s=0, missing_ok=True)
        except HeldElsewhereError as error:
            log.info("%s will be deleted later: %s", pending.name, error)

    async def run(self) -> None:
        """Expire abandoned uploads and finish interrupted work, until cancelled."""
        while True:
            await sleep_about(LOOK_S)
            try:
                found = await self._catalog.vdis.all()
            except SheepError as error:
                log.info("pending snapshots will be checked later: %s", error)
                continue
            versions = (_version(record) for _, record, _ in found if PENDING in record.attributes)
            now = trio.current_time()
            self._unchanged_since = {
                each: self._unchanged_since.get(each, now) for each in versions
            }
            for name, record, _ in found:
                if facts := facts_of(record.attributes, PendingFacts, PENDING):
                    try:
                        await self._tend(Pending(name, record, facts))
                    except SheepError as error:
                        log.info("%s will be retried later: %s", name, error)

    async def _tend(self, pending: Pending) -> None:
        now, limit_s = trio.current_time(), pending.facts.timeout_s

        def is_overdue(record: VdiRecord) -> bool:
            # While a service holds it, blocks are still arriving.
            return record.clean and now - self._unchanged_since.get(_version(record), now) > limit_s

        if pending.facts.state == "removed":
            await self._clear(pending)
        elif pending.facts.state == "sealed":
            if pending.record.clean:
                await self.finish(pending)
        elif (
            pending.facts.state == "open"
            and is_overdue(pending.record)
            and await self.remove(pending, is_overdue)
        ):
            log.warning("%s is removed: no block came for %d s", pending.name, limit_s)
