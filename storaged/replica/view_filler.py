"""Adding to the view what a mount's random reads have lacked, and what they will probably need.

A large disk has so many objects that most random reads are the first of their object. So the
objects beside a new one are shown too. Their records lie in the same leaves of the index.

Always holds: neighbours are shown at a limited rate. If the view is too small for the disks in use,
they therefore take little time, and evict other records slowly.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from time import monotonic

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.wire import READS_ROW
from storaged.replica.gate import Gate
from storaged.store.fast_path import Range

NEIGHBOURS = 32
"""So many consecutive objects are shown together, ..."""
EVERY_S = 0.01
"""... on average at most so often, ..."""
MOST_AT_ONCE = 4
"""... and at most so many times in one step of the event loop."""


class ViewFiller:
    """Serves FLAG_SHOW of READS. `show` is `SegmentReads.show`."""

    def __init__(self, gate: Gate, show: Callable[[Sequence[Range]], list[int]]) -> None:
        self._gate = gate
        self._show = show
        self._next_at = 0.0
        self._epoch = -1
        self._siblings: set[int] = set()
        """The other nodes on this host, in that epoch."""

    def show_rows(self, rows: bytes) -> None:
        """Show the objects that rows of READS name, and the neighbours of some new ones."""
        offsets = {oid: at for oid, _, _, at in READS_ROW.iter_unpack(rows) if at < OBJECT_SIZE}
        new = self._show([(oid, offset, BLOCK_SIZE) for oid, offset in offsets.items()])
        now = monotonic()
        self._next_at = max(self._next_at, now - MOST_AT_ONCE * EVERY_S)
        for first in {oid - oid % NEIGHBOURS for oid in new[:MOST_AT_ONCE]}:
            if self._next_at > now:
                break
            self._next_at += EVERY_S
            self._show([(oid, 0, 0) for oid in self._only_here(range(first, first + NEIGHBOURS))])

    def _only_here(self, oids: Sequence[int]) -> Sequence[int]:
        """Leave out the objects that another node on this host has too.

        A mount chooses one of those copies, so that the page cache keeps the data only once.
        """
        gate = self._gate
        if self._epoch != gate.map.epoch:
            hosts = {node.id: node.address.rpartition(":")[0] for node in gate.map.nodes.values()}
            own = hosts.pop(gate.node, None)
            self._siblings = {node for node, host in hosts.items() if host == own}
            self._epoch = gate.map.epoch
        if not self._siblings:
            return oids
        return [
            oid for oid in oids if self._siblings.isdisjoint(gate.sync_members(*gate.place_of(oid)))
        ]
