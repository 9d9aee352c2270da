"""Sampling the latency of real requests on a link, at no cost to all other requests."""

from __future__ import annotations

from collections.abc import Mapping

import trio

from sheepfs.core.wire import Header
from sheepfs.net.link import Answer, Link, PendingChange


class Sample:
    """Times the oldest unanswered request of a link, from now on.

    Samples taken at regular times weigh each request by how long it keeps somebody waiting.
    """

    request = left = 0
    """See PendingChange: the link must not count for it."""

    def __init__(self, link: Link) -> None:
        self._began = trio.current_time()
        self._ended: float | None = None
        self._answer: Answer
        self._change: PendingChange
        request = min(next(iter(link.pending), _NONE), next(iter(link.changes), _NONE))
        self._link, self._request = link, request
        if request in link.pending:
            self._answer, link.pending[request] = link.pending[request], self._answered
        elif request in link.changes:
            self._change, link.changes[request] = link.changes[request], self
        else:
            self._ended = self._began

    @property
    def owner(self) -> Sample:
        """See PendingChange."""
        return self

    def end(self) -> float:
        """Return the seconds that the request has waited; an answer is not awaited any longer."""
        if self._ended is not None:
            return self._ended - self._began
        link, request = self._link, self._request
        if request in link.pending:
            link.pending[request] = self._answer
        elif request in link.changes:
            link.changes[request] = self._change
        else:
            # It was cancelled, as the last probe is. A sound node that seems slow hides a sick one.
            return 0.0
        return trio.current_time() - self._began

    def _answered(self, link: Link, header: Header | None, payload: memoryview | None) -> None:
        self._ended = trio.current_time()
        self._answer(link, header, payload)

    def answer(self, link: Link, header: Header | None, payload: memoryview | None) -> None:
        """See PendingChange."""
        self._ended = trio.current_time()
        self._change.answer(link, header, payload)

    def accepted(self, attempts: Mapping[int, object]) -> None:
        """See ChangeOwner."""
        self._ended = trio.current_time()
        self._change.owner.accepted({self._request: self._change})


_NONE = 1 << 32
"""Above all request numbers."""
