"""The objects that a holder knows: states of those in use, and versions of the others.

Always holds:
- Only the state of an idle object is evicted, whose replicas are equal and durable.
- Only `evict` and `forget` evict, so the states of a batch stay valid until it is submitted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import trio

from sheepfs.net.router import Router
from sheepfs.replication.object_writes import EQUAL, ObjectState, Replicas
from sheepfs.replication.unflushed import Unflushed
from sheepfs.replication.versions import Versions

_LOOKS = 4
"""Eviction candidates examined for each new object."""
_UNKNOWN = Replicas.UNKNOWN


class ObjectTable:
    """That of one attach.

    Args:
        most: states to keep, besides those that cannot be evicted.

    Attributes:
        newcomers: states added since the last `evict`.
    """

    def __init__(
        self, router: Router, nursery: trio.Nursery, unflushed: Unflushed, most: int
    ) -> None:
        self.states: dict[int, ObjectState] = {}
        self.versions = Versions(router, nursery)
        self.newcomers = 0
        self._router = router
        self._unflushed = unflushed
        self._most = most
        self._turn: deque[int] = deque()
        """Objects, in the order in which they are considered for eviction."""

    def track(self, oid: int) -> ObjectState:
        """Return the state of an object; a new one if there is none."""
        state = self.states.get(oid)
        if state is None:
            state = self.states[oid] = ObjectState(oid, self._router.map.place(oid))
            self._turn.append(oid)
            self.newcomers += 1
        return state

    def recall(self, oid: int) -> ObjectState | None:
        """Return the state of an object if its replicas are known to be equal."""
        state = self.states.get(oid)
        if state is not None and (state.replicas is not _UNKNOWN or state.opening):
            return state if state.replicas is EQUAL else None
        version = self.versions.get(oid)
        if not version:
            return None
        state = self.track(oid)
        state.trust(version)
        return state

    def evict(self) -> None:
        """If there are too many states, keep only the versions of some not used lately."""
        states, turn, covered = self.states, self._turn, self._unflushed.covered
        evicted = {}
        for _ in range(min(_LOOKS * (self.newcomers or 1), len(turn) - self._most)):
            oid = turn.popleft()
            state = states.get(oid)
            if state is None:
                continue
            if state.used or not _is_settled(state, covered):
                state.used = False
                turn.append(oid)
            elif states.pop(oid).replicas is EQUAL:
                evicted[oid] = state.version
        self.newcomers = 0
        if evicted:
            self.versions.note(evicted)

    def forget(self, is_obsolete: Callable[[ObjectState], bool]) -> None:
        """Drop the states of objects that will not be needed again, and their versions."""
        states, covered = self.states, self._unflushed.covered
        for state in list(filter(is_obsolete, states.values())):
            if _is_settled(state, covered):
                del states[state.oid]
                self.versions.drop(state.oid)  # The state may have overruled an older version.
        self._turn = deque(filter(states.__contains__, self._turn))


def _is_settled(state: ObjectState, covered: int) -> bool:
    """Return whether an object is idle and durable, and its replicas are not known to differ."""
    is_busy = state.opening or state.queue or state.writes or state.postponed
    return not is_busy and state.flush < covered and state.replicas in (EQUAL, _UNKNOWN)
