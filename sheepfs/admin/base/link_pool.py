"""Connections to storage daemons, kept open for a program that asks them often.

Always holds:
- A connection is closed when a request on it goes unanswered; the next request reconnects.
- Two daemons push new cluster maps, and a connection ends with its daemon. So changes are noticed
  at once, without frequent polling.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.wire import MapRequest, Op
from sheepfs.net.link import Link, connect_node, ignore_answer, next_request
from sheepfs.net.map_feed import SOURCES
from sheepfs.runtime.tasks import plain_errors

log = logging.getLogger(__name__)

UNUSED_S = 40.0
"""Idle timeout: by then nobody is viewing a page."""


class OpenLinks:
    """Links to nodes, by address; each is opened when it is used.

    Args:
        on_news: called when the cluster map changes, or a daemon is gone.
    """

    def __init__(self, on_news: Callable[[], None]) -> None:
        self._on_news = on_news
        self._links: dict[str, tuple[Link, trio.CancelScope]] = {}
        self._sources: list[Link] = []
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the links until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    @asynccontextmanager
    async def connect(self, address: str, cluster: str) -> AsyncIterator[Link]:
        """Yield the link to a node. Raises as `connect_node` does."""
        link, use = self._links.get(address, (None, None))
        if link is None or use is None or link.lost:
            assert self._nursery is not None
            link, use = await self._nursery.start(self._keep, address, cluster)
        self._subscribe(link)
        use.deadline = trio.current_time() + UNUSED_S
        is_answered = False
        try:
            yield link
            is_answered = True
        finally:
            if not is_answered:
                link.close()

    def _subscribe(self, link: Link) -> None:
        self._sources = [source for source in self._sources if not source.lost]
        if len(self._sources) < SOURCES and link not in self._sources:
            self._sources.append(link)
            link.on_map = lambda _: self._on_news()
            link.request(Op.MAP, next_request(), ignore_answer, flags=MapRequest.SUBSCRIBE)

    async def _keep(
        self,
        address: str,
        cluster: str,
        *,
        task_status: trio.TaskStatus[tuple[Link, trio.CancelScope]],
    ) -> None:
        is_open = False
        try:
            with plain_errors(), trio.CancelScope() as use:
                async with connect_node(address, cluster) as link:
                    is_open = True
                    self._links[address] = link, use
                    task_status.started((link, use))
                    await link.ended.wait()
        except SheepError as error:
            if not is_open:
                raise
            log.info("the link to %s broke: %s", address, error)
        if not use.cancelled_caught:
            self._on_news()
