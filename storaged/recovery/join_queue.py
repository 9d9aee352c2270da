"""The order in which one round of recovery takes the groups that a node joins. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from storaged.replica.gate import Gate
from storaged.replica.joining import Join, JoinedGroup, Joins


class JoinQueue:
    """Gives out each group once, the most urgent first. It sorts them only once for each map.

    Attributes:
        busy: the groups that are being resynced.
    """

    def __init__(
        self, gate: Gate, joins: Joins, urgency: Callable[[Join], tuple[int, ...]]
    ) -> None:
        self.busy: set[JoinedGroup] = set()
        self._gate = gate
        self._joins = joins
        self._urgency = urgency
        self._tried: set[JoinedGroup] = set()
        self._sorted: list[Join] = []
        self._sorted_in = -1

    def pop(self) -> Join | None:
        """Return the next group, or None if all have been tried."""
        if self._sorted_in != self._gate.map.epoch:
            self._sorted_in = self._gate.map.epoch
            self._sorted = sorted(reversed(self._joins.current()), key=self._urgency)
        while self._sorted:
            join = self._sorted.pop()
            if join.group not in self._tried and self.is_due(join):
                self._tried.add(join.group)
                return join
        return None

    def is_due(self, join: Join) -> bool:
        """Return whether a group still needs a resync, and nobody is at it."""
        return self._joins.is_current(join) and not (join.is_complete or join.group in self.busy)

    @contextmanager
    def trying(self, join: Join) -> Iterator[None]:
        """Count a group as busy during the block, and as tried from then on."""
        self._tried.add(join.group)
        self.busy.add(join.group)
        try:
            yield
        finally:
            self.busy.remove(join.group)
