"""The data path's share of the event loop: descriptors that are served without a turn of trio.

A turn of trio (arm epoll, wait, schedule a task, resume it) costs more than most requests. So the
mount and the storage daemon wait in an epoll of their own whenever trio has nothing to do, and call
the handlers from there. Other programs, tests and the simulation call the same handlers from tasks.

Always holds:
- Handlers run in trio's thread between two steps of tasks, so code between two awaits stays atomic.
  They may wake and start tasks, but have no current task, and must not set an earlier deadline.
- Neither side starves. Trio gets its turn after the round of handlers in which a task, a deadline
  or one of its descriptors became ready; handlers get a round with each turn of trio. While a
  lane is on, trio's turns within `_TURNS_S` count as one.
- What a handler raises is raised in the task that waits for it.
"""

from __future__ import annotations

import logging
import os
import select
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from heapq import heapify, heappop, heappush
from itertools import count
from time import monotonic
from typing import TypeAlias, TypeVar, TypeVarTuple

import outcome
import trio

log = logging.getLogger(__name__)

Handler: TypeAlias = Callable[[], bool]
"""Reads some of what is there, which may be nothing; returns whether to be called again."""
Wait: TypeAlias = Callable[[float, int], list[tuple[int, int]]]
"""Like `select.epoll.poll`."""
_Result = TypeVar("_Result")
_Arguments = TypeVarTuple("_Arguments")

_START_S = 100_000.0
"""Clock offset: as on trio's own clock, time 0 is long ago even just after booting."""
_LONGEST_WAIT_S = 3600.0
_ROUND = 16
"""Maximum number of descriptors served before checking on trio; epoll rotates through them."""
_TURNS_S = 0.0005
"""While a lane is on, trio may take further turns for this long before handlers get a round.

A task that wakes up usually needs several short turns. A round after each of them would make the
lane take new leases, or would leave its requests to Python."""


class Poller(trio.abc.Clock, trio.abc.Instrument):
    """Trio's clock, which is asked when trio would sleep, and an instrument that sees its turns."""

    def __init__(self) -> None:
        self._epoll = self.epoll = select.epoll()
        self._wait: Wait = self._epoll.poll
        self.prefers_lane = False
        """The lane gets all that it can take, even in the rounds between trio's turns."""
        self._handlers: dict[int, Handler] = {}
        self._tasks: dict[int, trio.lowlevel.Task] = {}
        self._soon: deque[Callable[[], object]] = deque()
        self.call_soon = self._soon.append
        """Call a function after this round of handlers or tasks. If it raises, the program ends."""
        self._later: list[tuple[float, int, Callable[[], None]]] = []
        """A heap of (when it is due, a number that breaks ties, the function)."""
        self._cancelled: set[int] = set()
        """The numbers of timers that will do nothing."""
        self._numbers = count()
        self._from_threads: deque[Callable[[], None]] = deque()
        self._is_trios_turn = False
        self._has_polled = False
        self._polled_at = 0.0
        """When trio went on after the last round."""
        # A file object: a thread that ends after `close` must not write to a reused number.
        self._bell = open(os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK), "r+b", 0)  # noqa: SIM115
        self._watch(self._bell.fileno(), self._hear_bell)

    def close(self) -> None:
        """Close the descriptors, after trio's end."""
        self._epoll.close()
        self._bell.close()

    # -- for the data path ------------------------------------------------------------------

    async def while_readable(self, fd: int, handler: Handler) -> None:
        """See the function of this name."""
        await trio.lowlevel.checkpoint_if_cancelled()

        def abort(_: object) -> trio.lowlevel.Abort:
            self._forget(fd)
            return trio.lowlevel.Abort.SUCCEEDED

        self._watch(fd, handler)
        self._tasks[fd] = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(abort)

    def replace_wait(self, old: Wait, new: Wait) -> bool:
        """Change how it waits for events while trio is idle; return False if `old` is not in use.

        At first that is `epoll.poll`. The read lane puts itself in its place.
        """
        if self._wait != old:
            return False
        self._wait = new
        return True

    def notify_closing(self, fd: int) -> None:
        """Raise ClosedResourceError in the task that waits for a descriptor, if one does."""
        self._end(fd, outcome.Error(trio.ClosedResourceError("the descriptor was closed")))

    def set_muted(self, fd: int, is_muted: bool) -> None:
        """Ignore a descriptor while a thread reads it, or stop that. A hang-up still shows once."""
        if fd in self._handlers:
            self._epoll.modify(fd, select.EPOLLONESHOT if is_muted else select.EPOLLIN)

    def watch(self, fd: int, function: Callable[[], None]) -> None:
        """Like `call_soon`, but in each round that finds `fd` readable, until `unwatch`."""

        def handler() -> bool:
            self._soon.append(function)
            return True

        self._watch(fd, handler)

    def unwatch(self, fd: int) -> None:
        """Stop watching a descriptor. A call that is due in this round is still made."""
        self._epoll.unregister(fd)
        del self._handlers[fd]

    def call_later(self, delay_s: float, function: Callable[[], None]) -> None:
        """Like `call_soon`, but after a delay. Unlike a task that sleeps, it costs trio no turn."""
        heappush(self._later, (monotonic() + delay_s, next(self._numbers), function))

    async def sleep_until(self, deadline: float) -> None:
        """See the function of this name."""
        sleepers = [trio.lowlevel.current_task()]
        number = next(self._numbers)

        def wake() -> None:
            self._cancelled.discard(number)
            if sleepers:  # It may be cancelled in the round in which it is due.
                trio.lowlevel.reschedule(sleepers.pop())

        def abort(_: object) -> trio.lowlevel.Abort:
            sleepers.clear()
            self._cancelled.add(number)
            if 2 * len(self._cancelled) > len(self._later):
                self._later[:] = [each for each in self._later if each[1] not in self._cancelled]
                heapify(self._later)
                self._cancelled.clear()
            return trio.lowlevel.Abort.SUCCEEDED

        heappush(self._later, (deadline - _START_S, number, wake))
        await trio.lowlevel.wait_task_rescheduled(abort)

    def call_from_thread(self, function: Callable[[], None]) -> None:
        """Like `call_soon`, but from any thread; does nothing once trio has ended."""
        self._from_threads.append(function)
        with suppress(ValueError):
            os.eventfd_write(self._bell.fileno(), 1)

    # -- for trio ---------------------------------------------------------------------------

    def start_clock(self) -> None:
        """See trio.abc.Clock."""
        try:
            # Trio has no public name for it.
            trios = trio._core._run.GLOBAL_RUN_CONTEXT.runner.io_manager._epoll.fileno()
        except AttributeError:
            log.warning("trio %s hides its epoll: requests take longer", trio.__version__)
        else:
            self._watch(trios, self._hear_trio)
            _running.poller = self

    def current_time(self) -> float:
        """See trio.abc.Clock."""
        return monotonic() + _START_S

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """See trio.abc.Clock. No task can run: serve descriptors until one can."""
        if _running.poller is not self:
            return deadline - self.current_time()
        until = min(deadline - _START_S, monotonic() + _LONGEST_WAIT_S)
        self._is_trios_turn = False
        self.serve([], until)
        return 0.0

    def before_io_wait(self, timeout: float) -> None:
        """See trio.abc.Instrument. Tasks that keep trio busy must not hold up the handlers."""
        if self._has_polled:
            self._has_polled = False
        elif self._wait != self._epoll.poll and monotonic() < self._polled_at + _TURNS_S:
            self.serve([])
            return
        elif self.prefers_lane:
            self.serve([])  # As before any run, nothing that was left to do may be pending.
            self.serve(self._wait(0, _ROUND))
        else:
            self.serve(self._epoll.poll(0, _ROUND))
        self._polled_at = monotonic()

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """See trio.abc.Instrument."""
        self._is_trios_turn = True

    # -- a round ----------------------------------------------------------------------------

    def serve(self, events: list[tuple[int, int]], until: float = 0) -> None:
        """Call the handlers of the descriptors that epoll has named, then what they left to do.

        Further rounds follow `until` that time of `monotonic`, or until it is trio's turn.
        """
        handlers, later, soon = self._handlers, self._later, self._soon
        while True:
            for fd, _ in events:
                try:
                    # An earlier handler of this round may have closed it.
                    if fd in handlers and not handlers[fd]():
                        self._end(fd, outcome.Value(None))
                except BaseException as error:
                    if not self._end(fd, outcome.Error(error)):
                        log.exception("a handler failed after its task had stopped waiting")
            while later and later[0][0] <= monotonic():
                soon.append(heappop(later)[2])
            while soon:
                try:
                    soon.popleft()()
                except BaseException as error:
                    # Trio would only log what an instrument raises.
                    trio.lowlevel.current_trio_token().run_sync_soon(outcome.Error(error).unwrap)
            if self._is_trios_turn or (left_s := until - (now := monotonic())) <= 0:
                return
            self._has_polled = True
            if later and later[0][0] < until:
                left_s = later[0][0] - now if later[0][0] > now else 0.0
            events = self._wait(left_s, _ROUND)

    def _hear_trio(self) -> bool:
        self._is_trios_turn = True
        return True

    def _hear_bell(self) -> bool:
        self._bell.read(8)
        for _ in range(len(self._from_threads)):
            self._soon.append(self._from_threads.popleft())
        return True

    def _watch(self, fd: int, handler: Handler) -> None:
        self._epoll.register(fd, select.EPOLLIN)
        self._handlers[fd] = handler

    def _forget(self, fd: int) -> trio.lowlevel.Task:
        self.unwatch(fd)
        return self._tasks.pop(fd)

    def _end(self, fd: int, result: outcome.Outcome[None]) -> bool:
        """Wake the task that waits for a descriptor; return whether there is one."""
        if fd not in self._tasks:
            return False
        trio.lowlevel.reschedule(self._forget(fd), result)
        return True


class _Running(threading.local):
    poller: Poller | None = None


_running = _Running()


def current() -> Poller | None:
    """Return the poller of this thread's event loop; None if it has none."""
    return _running.poller


def run(main: Callable[[*_Arguments], Awaitable[_Result]], *arguments: *_Arguments) -> _Result:
    """Like `trio.run`, with a poller."""
    poller = Poller()
    try:
        return trio.run(main, *arguments, clock=poller, instruments=[poller])
    finally:
        _running.poller = None
        poller.close()


def sleep_until(deadline: float) -> Awaitable[None]:
    """Like trio's, without its cancel scope and exception; for periodic tasks."""
    return (_running.poller or trio).sleep_until(deadline)


async def while_readable(fd: int, handler: Handler) -> None:
    """Call `handler` whenever there is something to read, until it returns False or raises.

    To close the descriptor meanwhile, first call both trio's and the poller's `notify_closing`;
    this raises ClosedResourceError then. A handler that closes it returns False.
    """
    if poller := current():
        await poller.while_readable(fd, handler)
        return
    while True:
        await trio.lowlevel.wait_readable(fd)
        if not handler():
            return
