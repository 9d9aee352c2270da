"""Cached writes that a full member refused: they were acknowledged, so they wait for room.

Always holds:
- Such a write is undone on the other members until its next attempt, so its object stays usable.
- A change never overtakes an earlier one that it overlaps. Other changes do not wait.
- A discard turns the postponed bytes that it covers into zeros, which need no room (I14).
- The write itself never times out. What waits for it gets ENOSPC after `PATIENCE_S`: the kernel
  lets nobody discard or truncate a file during an fsync, and a close must end (I14).
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable

import trio

from sheepfs.core.wire import FLAG_EARLY, Op
from sheepfs.replication.object_writes import ObjectState, ObjectWrite

RETRY_S = 0.5
PATIENCE_S = 30.0


class Postponed:
    """The postponed changes of one holder; each is in its object's `postponed` between attempts.

    Args:
        resend: sends an object's postponed changes again, and fails the listed ones with ENOSPC.

    Attributes:
        timeouts: how often a write was refused that had waited for `PATIENCE_S`.
        on_timeout: called then.
        on_refused: called at each refusal with the object, and ENOSPC if it was a timeout, else 0.
    """

    def __init__(
        self, nursery: trio.Nursery, resend: Callable[[ObjectState, list[ObjectWrite]], None]
    ) -> None:
        self.timeouts = 0
        self.on_timeout: Callable[[], None] = lambda: None
        self.on_refused: Callable[[ObjectState, int], None] = lambda state, code: None
        self._resend = resend
        self._nursery = nursery
        self.since: dict[ObjectWrite, float] = {}
        """Changes that have not ended -> when they were first postponed."""
        self._full_nodes: set[int] = set()
        self._is_retrying = False

    def refused(self, writes: list[ObjectWrite], node: int) -> None:
        """Postpone withdrawn writes of one object; `node` had no room for the first."""
        if not self.since:
            self._full_nodes.clear()
        self._full_nodes.add(node)
        for write in writes:
            self._add(write)
        if is_overdue := self._is_overdue(writes[0]):
            self.timeouts += 1
            self.on_timeout()
        self.on_refused(writes[0].state, errno.ENOSPC if is_overdue else 0)

    def holds_back(self, write: ObjectWrite) -> bool:
        """Postpone a change if it overlaps an earlier postponed one; return whether it does."""
        if not any(write.follows(other) for other in write.state.postponed):
            return False
        self._add(write)
        return True

    def _add(self, write: ObjectWrite) -> None:
        write.state.postponed.append(write)
        if write in self.since:
            return
        self.since[write] = trio.current_time()
        if not self._is_retrying:
            self._is_retrying = True
            self._nursery.start_soon(self._retry)

    def ended(self, writes: Iterable[ObjectWrite]) -> None:
        """Forget changes that are complete or have failed."""
        for write in writes:
            self.since.pop(write, None)

    def _is_overdue(self, write: ObjectWrite) -> bool:
        return trio.current_time() - self.since[write] >= PATIENCE_S

    async def _retry(self) -> None:
        while self.since:
            await trio.sleep(RETRY_S)
            for state in {write.state: None for write in self.since}:
                if state.opening:
                    continue  # The changes that queued behind the last attempt come first.
                _apply_discards(state.postponed)
                unacknowledged = (each for each in state.postponed if not each.flags & FLAG_EARLY)
                self._resend(state, list(filter(self._is_overdue, unacknowledged)))
        self._is_retrying = False

    @property
    def oldest(self) -> ObjectWrite | None:
        """Return the change that has waited longest; None if none waits."""
        return next(iter(self.since), None)

    def why_stalled(self) -> str:
        """Return why it waits."""
        nodes = ", ".join(map(str, sorted(self._full_nodes)))
        return f"node {nodes} is full: a cached write waits for space"


def _apply_discards(changes: list[ObjectWrite]) -> None:
    for punch in changes:
        if punch.op == Op.PUNCH:
            for write in changes:
                if write.op == Op.WRITE and punch.follows(write):
                    write.clear(punch.offset, punch.offset + punch.span)


def needing_room(writes: Iterable[ObjectWrite]) -> list[ObjectWrite]:
    """Return the cached writes that a full member is likely to refuse."""
    return [write for write in writes if write.flags == FLAG_EARLY and any(write.payload)]
