"""Merging a burst of similar requests into few calls to etcd.

A call costs this process far more than a further key does. A mount that restarts makes about twenty
requests for each disk, while all VMs of its host wait.

Always holds:
- A call is sent only after all its callers have asked, so each read is still linearizable.
- Only a success is shared. If a merged call fails or is cancelled, each caller asks by itself.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Generic, TypeVar

import trio

from sheepfs.core.errors import SheepError

MOST_SINGLE = 8
"""Up to this many concurrent requests are sent at once, each in a call of its own."""
MOST_MERGED = 100
GATHER_S = 0.005
"""How long a merged call waits for further requests."""

_Request = TypeVar("_Request")
_Answer = TypeVar("_Answer")


@dataclass(eq=False)
class _Batch(Generic[_Request, _Answer]):
    requests: list[_Request] = field(default_factory=list)
    ended: trio.Event = field(default_factory=trio.Event)
    answers: Sequence[_Answer] = ()
    """Empty unless the call has succeeded."""


class MergedCalls(Generic[_Request, _Answer]):
    """Sends requests with `call_one`, or with `call_many` while many are under way.

    Args:
        call_many: returns an answer for each request, or none if they have to be sent singly.
        most: how many requests it takes.
    """

    def __init__(
        self,
        call_one: Callable[[_Request], Awaitable[_Answer]],
        call_many: Callable[[Sequence[_Request]], Awaitable[Sequence[_Answer]]],
        most: int = MOST_MERGED,
    ) -> None:
        self._call_one = call_one
        self._call_many = call_many
        self._most = most
        self._under_way = 0
        self._gathering: _Batch[_Request, _Answer] | None = None

    async def call(self, request: _Request) -> _Answer:
        """Return the answer to one request. Raises as `call_one`."""
        self._under_way += 1
        try:
            if self._under_way > MOST_SINGLE:
                batch, position = self._join(request)
                await (batch.ended.wait() if position else self._send(batch))
                if batch.answers:
                    return batch.answers[position]
            return await self._call_one(request)
        finally:
            self._under_way -= 1

    def _join(self, request: _Request) -> tuple[_Batch[_Request, _Answer], int]:
        """Add a request to a batch, and return its position. The first caller sends the batch."""
        batch = self._gathering
        if batch is None or len(batch.requests) == self._most:
            batch = self._gathering = _Batch()
        batch.requests.append(request)
        return batch, len(batch.requests) - 1

    async def _send(self, batch: _Batch[_Request, _Answer]) -> None:
        try:
            await self._gather(batch)
            with suppress(SheepError):
                batch.answers = await self._call_many(batch.requests)
        finally:
            batch.ended.set()

    async def _gather(self, batch: _Batch[_Request, _Answer]) -> None:
        try:
            await trio.sleep(GATHER_S)
        finally:
            if self._gathering is batch:
                self._gathering = None


def shared(read: Callable[[], Awaitable[_Answer]]) -> Callable[[], Awaitable[_Answer]]:
    """Return a function like `read`, whose callers share its calls during a burst."""

    async def read_for_all(callers: Sequence[None]) -> Sequence[_Answer]:
        return [await read()] * len(callers)

    calls = MergedCalls[None, _Answer](lambda _: read(), read_for_all)
    return lambda: calls.call(None)
