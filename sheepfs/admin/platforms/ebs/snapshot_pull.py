"""Copies snapshots from other regions, block by block.

Always holds:
- Only the holder of a pending copy's VDI fetches its blocks.
- Progress is recorded only once the blocks are durable. So the next holder resumes there and misses
  no block, however the previous one ended.
"""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple, Protocol

import trio

from sheepfs.admin.platforms.ebs.pending_snapshots import BLOCK, LOOK_S, Pending, PendingSnapshots
from sheepfs.admin.platforms.ebs.records import (
    PENDING,
    PendingFacts,
    RegionRecord,
    SnapshotFacts,
    facts_of,
)
from sheepfs.admin.platforms.ebs.regions import find_region
from sheepfs.admin.platforms.ebs.snapshot_upload import take_from_dead
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.ebs_ids import Ids
from sheepfs.core.errors import HeldElsewhereError, RetryableError, SheepError
from sheepfs.metadata.snapshot_records import Snapshot
from sheepfs.runtime.callbacks import OperationError, completion
from sheepfs.runtime.tasks import first_error, for_each
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

MOST_COPIES = 4
"""Concurrent copies per service; the rest wait, or go to other services."""
PARALLEL_BLOCKS = 8
"""Of one copy."""
PATIENCE_S = 86400
"""A copy fails after this long without progress."""


class Source(NamedTuple):
    """A snapshot of another region.

    Attributes:
        volume: id of what it was taken of; empty: that is not known.
        size_gib: of that volume.
        siblings: ids of all snapshots of that volume.
    """

    volume: str
    size_gib: int
    description: str
    siblings: frozenset[str]


class SourceBlock(NamedTuple):
    """A block that is to be copied. `token` is None if it is zeros."""

    number: int
    token: str | None


class Remote(Protocol):
    """A client for the place that snapshots are copied from.

    All methods raise RetryableError if a later attempt may succeed.
    """

    async def find(self, snapshot: str) -> Source:
        """Return what is known of a complete snapshot."""

    async def blocks(
        self, snapshot: str, base: str, start: int, token: str | None
    ) -> tuple[Sequence[SourceBlock], str | None]:
        """Return a page of a snapshot's blocks, and the token of the next; None: no more.

        Args:
            base: only those that differ from this snapshot's; empty: all that have data.
            start: from this block on, if there is no token.
        """

    async def read(self, snapshot: str, block: SourceBlock) -> bytes:
        """Return the verified data of a block."""


def _source(copy: Snapshot) -> dict[str, str]:
    """Return a snapshot's origin; empty unless it was copied from another region."""
    facts = facts_of(copy.record.attributes, SnapshotFacts)
    return facts.source if facts else {}


def last_copy(snapshots: Iterable[Snapshot], region: str, wanted: Source) -> Snapshot | None:
    """Return the latest copy of the same volume whose remote original still exists."""

    def is_good(each: Snapshot) -> bool:
        source = _source(each)
        return (
            source.get("region") == region
            and source["volume"] == wanted.volume
            and source["snapshot"] in wanted.siblings
            and each.record.size <= wanted.size_gib << 30
        )

    return max(filter(is_good, snapshots), key=lambda each: each.record.created, default=None)


class SnapshotPulls:
    """The copies that this service makes.

    Args:
        reach: returns a client for a region, given its name and record.
        permanent: what that client raises if a retry is pointless.
    """

    def __init__(
        self,
        cluster: Cluster,
        pending: PendingSnapshots,
        reach: Callable[[str, RegionRecord], Remote],
        permanent: type[Exception],
    ) -> None:
        self.reach = reach
        self._permanent = permanent
        self._ids = Ids(cluster.router.map.cluster)
        self._cluster = cluster
        self._pending = pending
        self._limit = trio.CapacityLimiter(MOST_COPIES)
        self._under_way = set[int]()
        self._news = trio.Event()

    async def start(
        self,
        snapshot: int,
        source: Source,
        attributes: Mapping[str, str],
        parent: Snapshot | None,
    ) -> None:
        """Create the pending snapshot of a copy; `run` fetches its blocks.

        Args:
            snapshot: its reserved id.
            attributes: what it will have; their `SnapshotFacts.source` says what is copied.
            parent: from `last_copy`; only blocks that changed since then are fetched.

        Raises:
            VdiExistsError: it was begun before.
        """
        facts = PendingFacts(snapshot, source.size_gib << 30, 0, state="copying", since=time.time())
        if parent is not None:
            builds_on, base = self._ids.snapshot(parent.record.id), _source(parent)["snapshot"]
            facts = replace(facts, parent=builds_on, base=base)
        await self._pending.start(facts, attributes, parent.record if parent else None)

    def look(self) -> None:
        """Check for new copies now."""
        self._news.set()

    async def run(self) -> None:
        """Make copies until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self._news = trio.Event()
                try:
                    found = await self._pending.all()
                except SheepError as error:
                    log.info("copies from other regions will resume later: %s", error)
                    found = []
                for pending in found:
                    vdi = pending.record.id
                    if pending.facts.state == "copying" and vdi not in self._under_way:
                        self._under_way.add(vdi)
                        nursery.start_soon(self._copy, pending)
                with trio.move_on_after(LOOK_S):
                    await self._news.wait()

    async def _copy(self, pending: Pending) -> None:
        """Run a copy, unless another service does; record a failure in its facts."""
        try:
            async with self._limit:
                # The service that started it may have been killed before this step.
                await self._pending.keep(pending)
                complete = await self._pull(pending)
            if complete is not None:
                await self._pending.finish(complete)
                log.info("%s is copied", pending.name)
        except Exception as raised:
            # Even a bug ends only this copy, not the service.
            error = first_error(raised)
            if isinstance(error, HeldElsewhereError):
                log.debug("%s is copied by another service: %s", pending.name, error)
            elif isinstance(error, (SheepError, self._permanent)):
                await self._record_failure(pending, error)
            else:
                log.error("%s is not copied now", pending.name, exc_info=raised)
        finally:
            self._under_way.discard(pending.record.id)

    async def _record_failure(self, pending: Pending, error: Exception) -> None:
        """Record why a copy is stuck, and mark it as failed if retrying is pointless."""
        try:
            now = await self._pending.find(pending.facts.snapshot)
            if now is None or now.facts.state != "copying":
                return
            is_stuck = time.time() - now.facts.since > PATIENCE_S
            is_stuck = is_stuck and not await self._cluster.catalog.records.compare_clocks()
            is_over = is_stuck or isinstance(error, self._permanent)
            state, text = now.facts.state, str(error)
            if is_over:
                state, text = "failed", f"{text}. Delete this snapshot, and copy again"
            log.warning("%s %s: %s", pending.name, "failed" if is_over else "is copied later", text)
            await self._pending.note(now, state=state, message=text)
        except SheepError as problem:
            log.info("%s will be retried later: %s", pending.name, problem)

    async def _pull(self, pending: Pending) -> Pending | None:
        """Fetch the missing blocks.

        Returns: the sealed snapshot; None if it was removed.

        Raises:
            HeldElsewhereError: another service does it.
            RetryableError, or the permanent error: from the `Remote`.
        """
        async with self._cluster.opened(pending.record.id) as volume:
            assert isinstance(volume, Volume)
            await self._hold(volume)
            # Read the progress only now that no other service can advance it.
            attributes = volume.record.attributes
            facts = facts_of(attributes, PendingFacts, PENDING)
            about = facts_of(attributes, SnapshotFacts)
            if facts is None or about is None or facts.state != "copying":
                return None
            name, snapshot = about.source["region"], about.source["snapshot"]
            region = await find_region(self._cluster.catalog, name)
            if region is None:
                raise RetryableError(f"There is no region {name} any more: sheepctl ebs region add")
            there = self.reach(name, region)
            now: Pending | None = Pending(pending.name, volume.record, facts)
            token, is_more = None, True
            while now is not None and is_more:
                start = min(now.facts.copied, facts.size // BLOCK - 1)
                blocks, token = await there.blocks(snapshot, facts.base, start, token)
                await for_each(
                    partial(_copy_block, volume, there, snapshot), blocks, PARALLEL_BLOCKS
                )
                await _done(volume.flush)
                is_more = token is not None
                now = await self._pending.note(
                    now,
                    copied=blocks[-1].number + 1 if blocks else now.facts.copied,
                    state="copying" if is_more else "sealed",
                    since=time.time(),
                    message="",
                )
        return now

    async def _hold(self, volume: Volume) -> None:
        """Attach the copy's VDI. Raises HeldElsewhereError."""
        try:
            await volume.attach()
        except HeldElsewhereError as error:
            await take_from_dead(self._cluster, volume.record.id, error.owner)
            await volume.attach()


async def _copy_block(volume: Volume, there: Remote, snapshot: str, block: SourceBlock) -> None:
    if block.token is None:
        await volume.punch(block.number * BLOCK, BLOCK)
        return
    data = await there.read(snapshot, block)
    await _done(partial(volume.write, block.number * BLOCK, data))


async def _done(start: Callable[[Callable[[int], None]], None]) -> None:
    """Await a write or flush of the copy. Raises RetryableError."""
    try:
        await completion(start)
    except OperationError as error:
        why = "has no room for it" if error.errno == errno.ENOSPC else f"cannot write it: {error}"
        raise RetryableError(f"This cluster {why}") from error
