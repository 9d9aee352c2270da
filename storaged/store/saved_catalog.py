"""Filling the catalog at a start, from summaries of the index, and keeping those recent.

Always holds: a small or idle node writes no summaries (I16).
"""

from __future__ import annotations

import struct
from array import array
from contextlib import closing, suppress
from functools import partial

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import pg_of, pool_of
from storaged.store.disk import disk_error
from storaged.store.entry import ENTRY
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.rows import SHELF
from storaged.store.segments.keys import RECORD, name_in
from storaged.store.segments.listing import stat_of
from storaged.store.segments.record import Record
from storaged.store.segments.store import SegmentStore

LEAST_OBJECTS = 4096
RENEW_EVERY_S = 900.0
_REST = 9
"""After a step of a renewal, pause for this multiple of the time that it took."""
_FORMAT = 1
_COUNTS = struct.Struct("<HH")
"""Objects and copies in quarantine. Then follow ids, records, and pairs of an id and a pack."""
_ID, _PAIR = struct.Struct("<Q"), struct.Struct("<QQ")


class SavedCatalog:
    """`pg_count`: the groups of each pool."""

    def __init__(self, segments: SegmentStore, pg_count: int) -> None:
        self._segments = segments
        self._walk = partial(segments.walk, partial(_summarize, pg_count), _FORMAT << 32 | pg_count)
        self._renewed_at: float | None = None

    def load(self, catalog: ObjectCatalog) -> None:
        """Fill an empty catalog before the store takes any change. Blocks."""
        ids, records, pairs, quarantined = bytearray(), bytearray(), bytearray(), 0
        try:
            with closing(self._walk(renew=self._is_large())) as walk:
                for twig in iter(walk.step, None):
                    for summary in twig:
                        count, others = _COUNTS.unpack_from(summary)
                        middle = _COUNTS.size + count * _ID.size
                        end = middle + count * ENTRY.size
                        ids += summary[_COUNTS.size : middle]
                        records += summary[middle:end]
                        pairs += summary[end:]
                        quarantined += others
        except OSError as error:
            raise disk_error(error, "the index") from error
        oids = array("Q", (oid for (oid,) in _ID.iter_unpack(ids)))
        catalog.load(oids, records, _PAIR.iter_unpack(pairs), quarantined)

    def _is_large(self) -> bool:
        return self._segments.usage().objects >= LEAST_OBJECTS

    def take_turn(self) -> bool:
        """Return whether `renew` is due after a change; then the caller runs it."""
        now = trio.current_time()
        if self._renewed_at is None:
            self._renewed_at = now
        if now < self._renewed_at + RENEW_EVERY_S:
            return False
        is_due = self._is_large()
        self._renewed_at = float("inf") if is_due else now
        return is_due

    async def renew(self) -> None:
        """Bring the summaries up to date, beside clients. A failure only slows the next start."""
        walk = await trio.to_thread.run_sync(partial(self._walk, renew=True))
        try:
            with suppress(SheepError, OSError):
                began = trio.current_time()
                while await trio.to_thread.run_sync(walk.step) is not None:
                    await trio.sleep(min(1, _REST * (trio.current_time() - began)))
                    began = trio.current_time()
        finally:
            self._renewed_at = trio.current_time()
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(walk.close)


def _summarize(pg_count: int, keys: list[bytes], values: list[bytes]) -> bytes:
    ids, records, pairs, quarantined = [], [], [], 0
    for key, value in zip(keys, values, strict=True):
        if key[0] != RECORD:
            break
        if (oid := name_in(key)) >= SHELF:
            quarantined += 1
            continue
        stat = stat_of(Record(oid, value))
        rest = pg_of(oid, pg_count), pool_of(oid), False, len(stat.packs)
        ids.append(_ID.pack(oid))
        records.append(ENTRY.pack(oid, stat.version, stat.lineage, stat.blocks, *rest))
        pairs += [_PAIR.pack(oid, pack) for pack in stat.packs]
    return b"".join((_COUNTS.pack(len(ids), quarantined), *ids, *records, *pairs))
