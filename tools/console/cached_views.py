"""Cached views of the cluster, refreshed by polling.

Always holds:
- Pages do not hang on a silent node or etcd: they show the last result, and its age.
- Only views in use are polled; one open page costs the cluster as much as a hundred.
- A calm view is polled less often; `hurry` triggers a poll when something happens.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Hashable
from typing import Generic, TypeVar

import trio

from sheepfs.core.errors import SheepError
from sheepfs.runtime.tasks import first_error

log = logging.getLogger(__name__)

WANTED_S = 15.0
"""How long a view is still polled after its last use."""
OLD_S = 8.0
"""Pages mark a result as stale once it is this much older than the poll interval."""
WAIT_S = 0.4
"""How long a page waits for a stale view to refresh. It may need three views, and after 1.5 s the
browser reports the host as silent."""
FIRST_S = 8.0
"""How long a page waits for a view's first result."""
PATIENCE_S = 20.0
CALM_S = 10.0

Seen = TypeVar("Seen")


class CachedView(Generic[Seen]):
    """One view of the cluster.

    Args:
        fetch: polls once.
        every_s: the poll interval.
        is_calm: whether a result allows the longer interval `CALM_S`.
        patience_s: how long one poll may take.
        rest_s: the least pause between two polls, however urgently a page asks.

    Attributes:
        problem: why the last poll failed; empty if it succeeded.
    """

    def __init__(
        self,
        fetch: Callable[[], Awaitable[Seen]],
        every_s: float,
        is_calm: Callable[[Seen], bool] = lambda _: False,
        patience_s: float = PATIENCE_S,
        rest_s: float = 0.0,
    ) -> None:
        self._fetch = fetch
        self._patience_s = patience_s
        self._rest_s = rest_s
        self._usual_s = self._every_s = every_s
        self._is_calm = is_calm
        self._news_count = 0
        self._seen: Seen | None = None
        self._seen_at = self._needed_at = self._wanted_at = float("-inf")
        self._tried_at = float("-inf")
        self._hurry = trio.Event()
        self._news = trio.Event()
        self.problem = ""

    async def run(self) -> None:
        """Poll while the view is in use, until cancelled."""
        while True:
            if trio.current_time() - self._wanted_at > WANTED_S:
                await self._hurry.wait()
            self._hurry = trio.Event()
            began_at = trio.current_time()
            await self._poll(began_at)
            self._tried_at = began_at
            self._news.set()
            self._news = trio.Event()
            with trio.move_on_after(self._every_s):
                await trio.sleep(self._rest_s)
                await self._hurry.wait()

    async def _poll(self, began_at: float) -> None:
        try:
            with trio.fail_after(self._patience_s):
                seen = await self._fetch()
            if seen != self._seen:
                self._seen = seen
                self._news_count += 1
            self._seen_at = began_at
            self.problem = ""
            self._every_s = CALM_S if self._is_calm(seen) else self._usual_s
            return
        except trio.TooSlowError:
            self.problem = f"there was no answer within {self._patience_s:g} s"
        except Exception as raised:
            error = first_error(raised)
            if not isinstance(error, SheepError):
                log.error("the console cannot show something", exc_info=raised)
            self.problem = (
                str(error) if isinstance(error, SheepError) else "this is a bug: see the log"
            )
        self._every_s = self._usual_s

    def changed(self) -> None:
        """Invalidate the view after a change made in this console, so that readers see it."""
        self._needed_at = trio.current_time()
        self._hurry.set()

    def hurry(self) -> None:
        """Poll now, if the view is in use."""
        if trio.current_time() - self._wanted_at <= WANTED_S:
            self._hurry.set()

    async def get(self) -> Seen | None:
        """Return the latest result; None if there is none yet."""
        now = trio.current_time()
        oldest = max(now - self._every_s - OLD_S, self._needed_at)
        self._wanted_at = now
        if self._seen_at < oldest:
            self._hurry.set()
            if self._seen is not None and self.problem:
                return self._seen
            with trio.move_on_after(FIRST_S if self._seen is None else WAIT_S):
                while self._seen_at < oldest and self._tried_at < now:
                    await self._news.wait()
        return self._seen

    def peek(self) -> Seen | None:
        """Return the latest result without waiting; None if it is stale or missing."""
        self._wanted_at = now = trio.current_time()
        if self._seen_at >= now - self._every_s - OLD_S:
            return self._seen
        self._hurry.set()
        return None

    @property
    def is_current(self) -> bool:
        """Whether there is a result, and it includes every change made in this console."""
        return self._seen is not None and self._seen_at >= self._needed_at

    @property
    def mark(self) -> Hashable:
        """A value that changes whenever pages may need redrawing."""
        return self._news_count, self.problem, self.old_since is None, self.is_current

    @property
    def old_since(self) -> float | None:
        """The time of a stale result, in seconds since 1970; otherwise None."""
        age_s = trio.current_time() - self._seen_at
        if self._seen is None or age_s <= self._every_s + OLD_S:
            return None
        return time.time() - age_s
