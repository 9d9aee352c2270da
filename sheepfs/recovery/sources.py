"""Comparing copies of the metadata, so that no operator has to.

Always holds:
- Dates are shown, but decide nothing (I13).
- If each of two copies has changes that the other lacks, neither is called the newer one.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

from xxhash import xxh32_hexdigest

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import MALFORMED, UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.metadata_export import Export, names_digest
from sheepfs.core.records import Record
from sheepfs.core.timeline import (
    EXPORT,
    Chain,
    Origin,
    Past,
    descends,
    describe,
    id_of,
    seen_from,
    shared_epoch,
)
from sheepfs.metadata.store import Store
from sheepfs.metadata.transactions import Records
from sheepfs.metadata.transfer import as_of_last_write, export_metadata


@dataclass(frozen=True)
class Copy:
    """Some metadata, and where it was found."""

    export: Export
    place: str = ""

    @cached_property
    def map(self) -> ClusterMap:
        """Its cluster map."""
        return self.export.cluster_map()

    @property
    def id(self) -> str:
        """What an operator types to choose it."""
        return xxh32_hexdigest(f"{self.map.timeline} {self.export.position()}".encode())

    @cached_property
    def state(self) -> Origin:
        """How recent its names are. An unfinished recovery is no newer than what it began with."""
        names = names_digest(self.export)
        if self.map.chain and self.map.restore and self.map.chain[-1].origin.names == names:
            return self.map.chain[-1].origin
        return Origin(EXPORT, self.map.timeline, self.export.position(), names)

    def fits(self, drive: Past) -> bool:
        """Return whether it is from the same side as a drive: one is in the other's past."""
        chain, epoch = self.map.chain, self.map.epoch
        if chain and self.map.awaits_saved_maps:
            chain, epoch = chain[:-1], chain[-1].fork_epoch
        drive = seen_from(drive, self.map.past)
        return min(epoch, drive.epoch) <= shared_epoch(chain, drive.chain)

    def has_all_of(self, other: Copy) -> bool:
        """Return whether a restore from this copy misses no change that the other has."""
        if _includes(self.state, other.state):
            return True
        if self.map.timeline == other.map.timeline:
            return self.export.position() >= other.export.position()
        if not self.map.chain or not descends(self.map.chain, other.map.chain):
            return False
        # With the release, an operator has accepted whatever the recovery lacked.
        return self.map.restore is None or not _is_missed(other, self.map.chain)


def _includes(one: Origin, other: Origin) -> bool:
    is_as_late = one.timeline == other.timeline and one.position >= other.position
    return is_as_late or one.names == other.names


def _is_missed(copy: Copy, chain: Chain) -> bool:
    """Return whether a copy has changes that a chain's last recovery has missed."""
    origin, state = chain[-1].origin, copy.state
    if descends(copy.map.chain, chain) or state.names == origin.names:
        return False
    if descends(chain, copy.map.chain):
        return state.position > origin.position
    # The copy is of another side, so only the metadata that both began with can be compared.
    return any(_includes(theirs[-1].origin, origin) for theirs in _recoveries(copy.map.chain))


def _recoveries(chain: Chain) -> Iterator[Chain]:
    """Yield the chain of each recovery that the metadata has come through, the last one first."""
    wanted = id_of(chain)
    while chain:
        if id_of(chain) == wanted:
            yield chain
            wanted = chain[-1].origin.timeline
        chain = chain[:-1]


def newest(copies: Iterable[Copy], drives: Sequence[Past] = ()) -> list[Copy]:
    """Return the copy to restore these drives from; several if an operator has to choose."""
    ordered = sorted(copies, key=lambda copy: copy.export.position(), reverse=True)
    fitting = [copy for copy in ordered if any(map(copy.fits, drives))]
    best: list[Copy] = []
    for copy in fitting or ordered:
        if not any(rival.has_all_of(copy) for rival in best):
            best = [*(rival for rival in best if not copy.has_all_of(rival)), copy]
    return best


def for_drives(copy: Copy, drives: Sequence[Past]) -> Export:
    """Return a copy in a form that lets these drives join. Raises UsageError: there is none.

    A copy from after a fork would put the restore on the other side, and keep the drives out. If
    it is from their ancestor, only its epoch is in the way: the first drive replaces its map.
    """
    if not drives or any(map(copy.fits, drives)):
        return copy.export
    drive = max(drives, key=lambda each: each.epoch)
    chain = seen_from(drive, copy.map.past).chain
    if chain != drive.chain or not descends(chain, copy.map.chain):
        raise UsageError(
            f"this copy is of {describe(copy.map.timeline)}, but this host's drives have gone on"
            f" with {describe(id_of(chain))}. Restore it on a host of its own side"
        )
    at_fork = replace(copy.map, epoch=shared_epoch(copy.map.chain, chain))
    return replace(copy.export, keys={**copy.export.keys, "map": at_fork.encoded})


async def of_etcd(store: Store, keys: Keys, place: str) -> Copy:
    """Return what an etcd holds, with the date of its last use. Raises SheepError."""
    export = await as_of_last_write(store, await export_metadata(store, keys, 0.0))
    return Copy(replace(export, created=last_active(export)), place)


def last_active(export: Export) -> float:
    """Return the time of the newest event, traffic figure or layer; 0 if there is none."""
    times = [0.0]
    for key, value in export.keys.items():
        if key.startswith(("events/", "curves/hour/", "layers/")):
            with suppress(*MALFORMED):
                record = json.loads(value)
                times.append(float(record.get("at") or record["created"]))
    return max(times)


@dataclass(frozen=True, slots=True)
class NewerCopyRecord(Record):
    """`newer-copies/<host>`: a host has newer metadata than a recovery has used.

    Attributes:
        timeline: the one that this recovery began.
        copy: see `Copy.id`.
        is_dismissed: an operator has decided to go on without it.
    """

    host: str
    timeline: str
    copy: str
    position: int
    created: float
    is_dismissed: bool = False


async def report_newer(
    store: Store, keys: Keys, current: ClusterMap, host: str, copies: Iterable[Copy]
) -> None:
    """Tell the cluster if one of a host's copies has what a recovery has missed."""
    chains = list(_recoveries(current.chain))
    missed = [copy for copy in copies if any(_is_missed(copy, chain) for chain in chains)]
    if not missed:
        return
    best = max(missed, key=lambda copy: copy.export.position())
    position, key = best.export.position(), keys.newer_copies + host
    known = await Records(store, keys).get(key, NewerCopyRecord)
    if known and known.is_dismissed and known.position >= position:
        return  # The decision outlives later recoveries.
    if known is None or known.timeline != current.timeline or known.position < position:
        record = NewerCopyRecord(host, current.timeline, best.id, position, best.export.created)
        await store.commit(Transaction([], [Put(key, record.encode())]))


async def newer_copies(store: Store, keys: Keys, current: ClusterMap) -> list[NewerCopyRecord]:
    """Return what was reported and not dismissed, the newest first."""
    if not current.chain:
        return []
    records = Records(store, keys)
    found = await records.read_all(keys.newer_copies, lambda kv: NewerCopyRecord.decode(kv.value))
    undecided = [one for one in found if one.timeline == current.timeline and not one.is_dismissed]
    return sorted(undecided, key=lambda one: one.position, reverse=True)


async def dismiss(store: Store, keys: Keys, copies: Iterable[NewerCopyRecord]) -> None:
    """Go on without these copies. Their files stay."""
    for copy in copies:
        put = Put(keys.newer_copies + copy.host, replace(copy, is_dismissed=True).encode())
        await store.commit(Transaction([], [put]))
