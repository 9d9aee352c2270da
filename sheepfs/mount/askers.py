"""The changes that wait for one disk, and for which the mount asks its holder or waits for etcd.

Always holds:
- A change that is dropped has failed, and never begins. A killed target of a migration could
  otherwise take the disk long afterwards, and overwrite what the source has flushed since.
- A change waits without a limit only if its program is known to run.
Source: docs/internals/holding.md.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import NamedTuple

import trio

from sheepfs.core.backend import Done
from sheepfs.mount.processes import Life, Processes, Program

log = logging.getLogger(__name__)

UNKNOWN_S = 30.0
"""How long a change asks, if the mount cannot tell whether its program runs."""
POLL_S = 0.5


class Caller(NamedTuple):
    """Where a change comes from.

    Attributes:
        request: identifies it; usually the kernel's number.
        thread: that sent it; None if the kernel interrupts the request when its program is killed.
        is_repeated: an earlier process of the mount had the request, so it may be old.
    """

    request: Hashable
    thread: int | None = None
    is_repeated: bool = False


@dataclass(eq=False)
class _Asker:
    fh: int
    caller: Caller
    then: Done
    since: float


class Askers:
    """The askers of one disk; true while there are any.

    Attributes:
        waiting: all that waits for the attach, in order; also locks, which do not ask.
        on_none_left: called when the last asker is dropped.
    """

    def __init__(self, vdi: int, processes: Processes) -> None:
        self.waiting: list[Done] = []
        self.on_none_left: Callable[[], None] = lambda: None
        self._vdi = vdi
        self._processes = processes
        self._askers: dict[Hashable, _Asker] = {}
        self._programs: dict[int, Program] = {}
        """By thread."""
        self._now = trio.lowlevel.current_clock().current_time

    def __bool__(self) -> bool:
        return bool(self._askers)

    def add(self, fh: int, caller: Caller, then: Done) -> None:
        """Note that `then`, which is about to be `waiting`, is a change that asks."""
        self._askers[caller.request] = _Asker(fh, caller, then, self._now())
        if caller.thread is not None:
            self._programs.setdefault(caller.thread, Program(caller.thread))

    def finish(self, code: int) -> None:
        """Give the result of the attach to all that waits."""
        waiting, self.waiting = self.waiting, []
        self._askers, self._programs = {}, {}
        for then in waiting:
            then(code)

    def drop(self, request: Hashable, code: int) -> None:
        """Fail a request with an errno, if it waits."""
        if asker := self._askers.pop(request, None):
            self.waiting.remove(asker.then)
            if not self._askers:
                self.on_none_left()
            asker.then(code)

    def drop_file(self, fh: int) -> None:
        """Fail the changes of a file that is closed or fenced."""
        for request, asker in list(self._askers.items()):
            if asker.fh == fh:
                self.drop(request, errno.EIO)

    async def drop_ended(self, *, is_overdue_too: bool = False) -> None:
        """Fail the changes of programs that have ended.

        Args:
            is_overdue_too: also those of unknown programs, once they have waited for `UNKNOWN_S`.
        """
        threads = {asker.caller.thread for asker in self._askers.values()}
        for program in [each for each in self._programs.values() if each.thread in threads]:
            askers = [a for a in self._askers.values() if a.caller.thread == program.thread]
            life = await self._processes.life_of(program, self._vdi)
            if life is Life.ENDED:
                log.info("a program has ended while its write waited for disk %d", self._vdi)
            for asker in askers:
                is_overdue = is_overdue_too and self._now() > asker.since + UNKNOWN_S
                if life is Life.ENDED:
                    self.drop(asker.caller.request, errno.EIO)
                elif life is Life.UNKNOWN and is_overdue:
                    self.drop(asker.caller.request, errno.EHOSTUNREACH)

    async def drop_ended_if_repeated(self) -> None:
        """Check before the first attach. A new request is spared the cost: its program just ran."""
        if any(asker.caller.is_repeated for asker in self._askers.values()):
            await self.drop_ended()

    async def watch(self) -> None:
        """Drop ended programs until cancelled. They cannot exit while their writes wait."""
        while True:
            await trio.sleep(POLL_S)
            await self.drop_ended()
