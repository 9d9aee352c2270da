"""One call to etcd, and its tries on the members: a slow member is not a dead one.

Nobody can tell the two apart in advance. So every try may last until the call's deadline, and
once it has used its share of the time, the next one begins beside it. The first answer counts.

Always holds:
- A call that may be sent only once is sent by at most one try.
- Nothing is sent once the call has ended, so `was_sent` is final then.
Source: the same idea as in RFC 8305 (Happy Eyeballs).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Generic, TypeVar

import trio

from sheepfs.core.errors import UnreachableError

_T = TypeVar("_T")


class Call(Generic[_T]):
    """What the tries of one call share. They run in threads.

    Attributes:
        answers: of the tries that succeeded.
        error: ends the call, unless it was answered.
        refused: why a member must not be used; raised if no other one answers.
        reason: why the last try failed.
        overdue: the members that have used up a try's share of the time.
    """

    def __init__(self, deadline_s: float, *, send_once: bool) -> None:
        self.began = time.monotonic()
        self.send_once = send_once
        self.was_sent = False
        self.answers: list[_T] = []
        self.error: Exception | None = None
        self.refused: UnreachableError | None = None
        self.reason = "too many calls wait for it"
        self.overdue: set[object] = set()
        self._until = self.began + deadline_s
        self._has_ended = False
        self._lock = threading.Lock()

    @property
    def left_s(self) -> float:
        """Seconds until the deadline."""
        return max(self._until - time.monotonic(), 0)

    @property
    def is_decided(self) -> bool:
        """Whether a try has the call's outcome."""
        return bool(self.answers) or self.error is not None

    @property
    def needs_try(self) -> bool:
        """Whether a further try could still send the request."""
        is_spent = self.send_once and self.was_sent
        return not (self._has_ended or self.is_decided or is_spent) and self.left_s > 0

    def may_send(self) -> bool:
        """Return whether a try may send the request now; it then counts as sent."""
        with self._lock:
            if not self.needs_try:
                return False
            self.was_sent = True
            return True

    def end(self) -> None:
        """Let no try send anything from now on."""
        with self._lock:
            self._has_ended = True

    async def start(self, attempt: Callable[[], None], nursery: trio.Nursery, left: int) -> bool:
        """Run a try in a thread; return whether it ended within its share of the time.

        A try that decides the call cancels `nursery`, and the other tries are abandoned.

        Args:
            left: tries that share the remaining time, this one included.
        """
        ended = trio.Event()

        async def run() -> None:
            # Calls are limited, not tries: one that waits for a dead member must hold up nobody.
            own = trio.CapacityLimiter(1)
            await trio.to_thread.run_sync(attempt, abandon_on_cancel=True, limiter=own)
            ended.set()
            if self.is_decided:
                nursery.cancel_scope.cancel()

        nursery.start_soon(run)
        with trio.move_on_after(self.left_s / left):
            await ended.wait()
        return ended.is_set()
