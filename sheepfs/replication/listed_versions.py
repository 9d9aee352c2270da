"""Versions of many objects at once, so that first writes to a large disk need not ask for each.

Always holds:
- A version is used only if all sync members listed it, with one lineage and no damage, and the
  group has not changed since. That is what a STAT of each member would show.
- It is used once, and not for an object that the holder had opened when the lists came.
- Members still check the version that a write names: a stale one only costs a resync.
"""

from __future__ import annotations

import json
from array import array
from bisect import bisect_left
from dataclasses import dataclass, field

from sheepfs.core.errors import MALFORMED
from sheepfs.core.geometry import index_of, layer_of
from sheepfs.core.wire import Header, Op
from sheepfs.net.link import Link, next_request
from sheepfs.replication.object_writes import Group, ObjectState, Replicas
from sheepfs.replication.replicator import Replicator

FIRST_MISSES = 128
"""A disk that needs no more STATs than this is not listed."""
LIST_EVERY = 4
"""Of the STATs after those, one in this many starts a list: a burst of lists would delay writes."""
MISSES_PER_LIST = 16
"""A piece is listed again after this many STATs of its objects, which cost more than the lists."""
PIECE_INDEXES = 32_768
PIECE_ROWS = 160
"""With 256 groups, each has about 128 of a piece's indexes."""
MOST_PIECES = 2048
"""5 MiB, for 1 TiB of disk."""

_Row = tuple[int, int, int]
"""Id, version and lineage."""


@dataclass(slots=True)
class _Piece:
    """One group's objects in a range of a layer, by id; a version of 0 was used."""

    epoch: int
    misses: int = 0
    oids: array[int] = field(default_factory=lambda: array("Q"))
    versions: array[int] = field(default_factory=lambda: array("Q"))


class ListedVersions:
    """The listed versions of one attach."""

    def __init__(self, replicator: Replicator) -> None:
        self._replicator = replicator
        self._pieces: dict[tuple[Group, int], _Piece] = {}
        self._misses = 0

    def open(self, state: ObjectState) -> None:
        """Give an object that is about to be written its version, if that was listed.

        If not, its neighbours in the group may be listed in the background.
        """
        if not (_is_unopened(state) and self._replicator.is_resynced):
            return
        pool, pg = state.group
        key = state.group, state.oid - index_of(state.oid) % PIECE_INDEXES
        piece = self._pieces.get(key)
        if piece and piece.epoch >= self._replicator.router.map.pools[pool][pg].changed:
            place = bisect_left(piece.oids, state.oid)
            if place < len(piece.oids) and piece.oids[place] == state.oid and piece.versions[place]:
                state.trust(piece.versions[place])
                piece.versions[place] = 0
                return
            piece.misses += 1
            if piece.misses < MISSES_PER_LIST:
                return
        self._misses += 1
        if self._misses > FIRST_MISSES and not self._misses % LIST_EVERY:
            self._list(*key)

    def _list(self, group: Group, first: int) -> None:
        router, (pool, pg) = self._replicator.router, group
        sync = router.map.pools[pool][pg].sync
        links = [link for node in sync if (link := router.link(node))]
        if len(links) < len(sync) or not router.map.writable(pool, pg):
            return
        if len(self._pieces) >= MOST_PIECES:
            del self._pieces[next(iter(self._pieces))]
        piece = self._pieces[group, first] = _Piece(router.map.epoch)
        bodies: list[bytes] = []

        def answer(link: Link, header: Header | None, payload: memoryview | None) -> None:
            if header is not None and not header.status:
                bodies.append(bytes(payload or b""))
                if len(bodies) == len(links):
                    self._fill(piece, first, set.intersection(*map(_good_rows, set(bodies))))

        for link in links:
            link.request(
                Op.LIST, next_request(), answer, b"", pool=pool, pg=pg, epoch=piece.epoch,
                version=layer_of(first), prev=first, span=PIECE_ROWS,
            )  # fmt: skip

    def _fill(self, piece: _Piece, first: int, rows: set[_Row]) -> None:
        states = self._replicator.objects
        for oid, version, _ in sorted(rows):
            state = states.get(oid)
            if first <= oid < first + PIECE_INDEXES and (state is None or _is_unopened(state)):
                piece.oids.append(oid)
                piece.versions.append(version)


def _is_unopened(state: ObjectState) -> bool:
    return state.replicas is Replicas.UNKNOWN and not state.opening


def _good_rows(body: bytes) -> set[_Row]:
    """Return the undamaged objects of a reply to LIST; none if it is malformed."""
    try:
        return {
            (int(oid), int(version), int(lineage))
            for oid, version, lineage, suspect, _ in json.loads(body)
            if not suspect and 0 < version < 1 << 64
        }
    except MALFORMED:
        return set()
