"""Cached histories of single disks and drives.

Always holds:
- A history is read only while its page is open, at most once a minute, and never beside another:
  each reading loads every drive, and people look when drives are slow.
- A node that does not answer delays the charts, but not the rest of their page.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import NamedTuple

import trio

from console.cached_views import CachedView
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.history.history import History, get_disk_history, get_drive_history
from sheepfs.core.curves import DAY, HOUR, WEEK, Span

SPANS = (HOUR, DAY, WEEK)
REST_S = 60.0
EVERY_S = {HOUR: REST_S, DAY: 900.0, WEEK: 900.0}
PATIENCE_S = 120.0
MOST_VIEWS = 32
"""Beyond this, the view that was unused for the longest time is dropped."""


class Subject(NamedTuple):
    """What a page shows the history of: a disk by its id, or a drive by its node."""

    number: int
    is_drive: bool
    span: Span


class _Polled(NamedTuple):
    view: CachedView[History]
    scope: trio.CancelScope


class HistoryViews:
    """Has a view for each history that somebody has looked at lately."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._views: dict[Subject, _Polled] = {}
        self._reading = trio.Lock()
        self._started, self._to_run = trio.open_memory_channel[_Polled](math.inf)

    async def run(self) -> None:
        """Poll the views in use, until cancelled."""

        async def poll(polled: _Polled) -> None:
            with polled.scope:
                await polled.view.run()

        async with trio.open_nursery() as nursery:
            async for polled in self._to_run:
                nursery.start_soon(poll, polled)

    def started(self, subject: Subject) -> list[CachedView[History]]:
        """Return the view of a history if it has one, without starting one."""
        return [self.of(subject)] if subject in self._views else []

    def of(self, subject: Subject) -> CachedView[History]:
        """Return the view of a history."""
        polled = self._views.pop(subject, None)
        if polled is None:
            read, every_s = partial(self._read, subject), EVERY_S[subject.span]
            view = CachedView(read, every_s, patience_s=PATIENCE_S, rest_s=REST_S)
            polled = _Polled(view, trio.CancelScope())
            self._started.send_nowait(polled)
        self._views[subject] = polled
        if len(self._views) > MOST_VIEWS:
            self._views.pop(next(iter(self._views))).scope.cancel()
        return polled.view

    async def _read(self, subject: Subject) -> History:
        read = get_drive_history if subject.is_drive else get_disk_history
        async with self._reading:
            return await read(self._session, subject.number, time.time() - subject.span.length_s)
