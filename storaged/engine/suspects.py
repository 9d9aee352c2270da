"""Suspects in a segment store: the objects of a lost segment, or all after a loss in the log.

Always holds:
- The superblock names a loss from before the store mends it until no suspect is left.
- Meanwhile each start makes them suspects, unless a note shows them durably resolved.
- Data that does not fit its checksum never gets a new one: it may be another disk's (S6).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import trio

from sheepfs.core.errors import SheepError, ShortageError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import WITHHELD_HOLE, withheld_sum
from storaged.engine import comparison
from storaged.engine.directory import SUSPECTS, TRIPLE, SegmentDirectory, Triple, packed_triples
from storaged.engine.id_sets import IdSet, States
from storaged.engine.waiting import ask
from storaged.segments.files import LOG, SEGMENT
from storaged.segments.rows import Contents
from storaged.store.entry import SUSPECT, ObjectInfo
from storaged.store.format import SUMS, UNKNOWN_SUM, ZERO_BLOCK, block_sum
from storaged.store.patch import Difference, Patch, PatchBuilder

_ALL = SUMS[BLOCKS_PER_OBJECT]
_LOOK_EVERY_S = 1.0


def mark(directory: SegmentDirectory) -> None:
    """Make suspects in a catalog that was just filled, which gets a new `troubled`. Blocks."""
    catalog, noted = directory.catalog, directory.read_triples(SUSPECTS)
    # A dict is faster, so it stays where nothing is lost.
    expected = len(catalog)
    catalog.troubled, directory.lost_flushes = States(expected), IdSet(expected)
    for oid, version, lineage in _hit(directory) if noted is None else noted:
        if (entry := catalog.get(oid)) and (entry.version, entry.lineage) == (version, lineage):
            catalog.judge(entry, SUSPECT)
            if LOG in directory.superblock.lost:
                directory.lost_flushes.add(oid)
    if noted is None:
        with suppress(ShortageError):
            directory.write_triples(SUSPECTS, _suspects(directory))


def _hit(directory: SegmentDirectory) -> Iterator[Triple]:
    lost = directory.superblock.lost
    if segments := {int(part.removeprefix(SEGMENT)) for part in lost if part.startswith(SEGMENT)}:
        for oid in directory.segments.prepare_repair(segments):
            yield from (info[:3] for info in directory.catalog.infos([oid], None))
    if LOG in lost:
        yield from (info[:3] for info in _objects(directory))


def _objects(directory: SegmentDirectory) -> Iterator[ObjectInfo]:
    for oids in directory.catalog.ids():
        yield from directory.catalog.infos(oids, None)


def _suspects(directory: SegmentDirectory) -> Iterator[Triple]:
    return (info[:3] for info in _objects(directory) if info.suspect)


async def follow(directory: SegmentDirectory) -> None:
    """Renew the note whenever a quarter of its suspects are resolved, until all are."""
    suspects = directory.catalog.troubled
    noted = most = 0
    while directory.superblock.lost and not directory.health.failed:
        await trio.sleep(_LOOK_EVERY_S)
        most = max(most, count := len(suspects))
        if 4 * (most - count) >= noted or not count:
            with suppress(SheepError):
                # A crash may undo a resolution, so only those count that the commit covers.
                left = await trio.to_thread.run_sync(_still_noted, directory)
                noted, most = len(left) // TRIPLE.size, count  # Also if the note finds no room.
                await ask(directory.segments.commit)
                await trio.to_thread.run_sync(directory.keep_suspects, left)


def _still_noted(directory: SegmentDirectory) -> bytearray:
    noted = directory.read_triples(SUSPECTS) or _suspects(directory)
    return packed_triples(row for row in noted if row[0] in directory.catalog.troubled)


def accepted(read: Contents, lineage: int, better: Patch | None, withhold: bool) -> Patch:
    """Return the patch for `Engine.accept_unverified`."""
    table = list(read.table.checksums)
    content: dict[int, Buffer | None] = dict(better.content()) if better else {}
    found = comparison.digests(read)
    bad = {n for n in comparison.BLOCKS if found[n] == UNKNOWN_SUM and n not in content}
    for n, data in content.items():
        if table[n] != withheld_sum(checksum := block_sum(data or ZERO_BLOCK)):
            table[n] = checksum
    if withhold:
        table = [e if e in (UNKNOWN_SUM, WITHHELD_HOLE) else withheld_sum(e) for e in table]
    builder, numbers = PatchBuilder(_ALL.pack(*table)), sorted(content)
    zeros, blocks = [n for n in numbers if not content[n]], filter(None, map(content.get, numbers))
    builder.add(Difference(0, 0, numbers, zeros, {}, list(blocks)).encode())
    patch = builder.patch(read.table.stat.version, lineage)
    return patch._replace(table=_ALL.pack(*table), damaged=bool(bad))
