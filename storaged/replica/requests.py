"""Per-object locks, and the requests that queue while their object is held.

Always holds:
- Requests on one object are carried out in the order in which they came. While the object is held
  (it is being prepared, resynced or repaired) they queue.
- Releasing an object never waits, so a cancelled task cannot leave one held.
- A task that holds one object waits for another only with a timeout.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import NamedTuple, TypeVarTuple

import trio

from sheepfs.core.errors import RecoveringError, SheepError
from sheepfs.core.geometry import describe_oid
from sheepfs.core.wire import HEADER_SIZE, Buffer, Header
from sheepfs.runtime import buffers
from storaged.net.server import Client
from storaged.replica.gate import Refusal
from storaged.store.waiting import NotReadyError

log = logging.getLogger(__name__)

TASK_BYTES = 4096
"""Approximate memory of a task, charged to its client so that thousands cause backpressure."""
HOLD_PATIENCE_S = 2.0
"""Timeout for acquiring a held object."""
_Arguments = TypeVarTuple("_Arguments")


class Request(NamedTuple):
    """A request that waits."""

    client: Client
    header: Header
    payload: Buffer
    received_ns: int


class Requests:
    """Holds objects, and keeps the requests on them until they are released.

    `handle` carries out a request that has waited, `fail` answers one with an error, the nursery
    runs what requests wait for. `waiting`: held object -> the requests that wait for it.
    """

    def __init__(
        self,
        handle: Callable[[Client, Header, Buffer], None],
        fail: Callable[[Client, Header, SheepError | Refusal], None],
        nursery: trio.Nursery,
    ) -> None:
        self.handle = handle
        self.fail = fail
        self.waiting: dict[int, deque[Request]] = {}
        self.nursery = nursery
        self._released: dict[int, trio.Event] = {}

    def is_held(self, oid: int) -> bool:
        """Return whether somebody holds an object."""
        return oid in self.waiting

    def hold(self, oid: int) -> None:
        """Make later requests on an object wait until `release`."""
        self.waiting.setdefault(oid, deque())

    def wait(self, client: Client, header: Header, payload: Buffer) -> None:
        """Hold a request's object, and carry out the request after its release."""
        self.hold(header.oid)
        client.hold(HEADER_SIZE + len(payload))
        request = Request(client, header, buffers.keep(payload), client.received_ns)
        self.waiting[header.oid].append(request)

    async def until_free(self, oid: int) -> None:
        """Wait until nobody holds an object. Raises RecoveringError if that takes too long."""
        with trio.move_on_after(HOLD_PATIENCE_S):
            while oid in self.waiting:
                await self._released.setdefault(oid, trio.Event()).wait()
        if oid in self.waiting:
            raise RecoveringError(f"{describe_oid(oid)} is busy")

    @asynccontextmanager
    async def holding(self, oid: int) -> AsyncIterator[None]:
        """Hold an object in the block, once nobody else does. Raises as `until_free`."""
        await self.until_free(oid)
        self.hold(oid)
        try:
            yield
        finally:
            self.release(oid)

    def release(self, oid: int) -> None:
        """Carry out what waited for an object; one of these requests may hold it again."""
        for client, header, payload, received_ns in self._let_go(oid):
            client.received_ns = received_ns
            self.handle(client, header, payload)

    def release_failed(self, oid: int, error: SheepError) -> None:
        """Answer what waited for an object with an error."""
        for client, header, *_ in self._let_go(oid):
            self.fail(client, header, error)

    def _let_go(self, oid: int) -> Iterable[Request]:
        released = self._released.pop(oid, None)
        if released is not None:
            released.set()
        for request in self.waiting.pop(oid, ()):
            request.client.hold(-HEADER_SIZE - len(request.payload))
            yield request

    def when_ready(
        self, client: Client, header: Header, payload: Buffer, cause: NotReadyError
    ) -> None:
        """Like `after`, for what the store has to prepare. Uses no task."""
        oid = header.oid
        was_free = oid not in self.waiting
        self.wait(client, header, payload)
        if was_free:
            cause.prepare(
                lambda error: self.release_failed(oid, error) if error else self.release(oid)
            )

    def after(
        self,
        client: Client,
        header: Header,
        payload: Buffer,
        work: Callable[[*_Arguments], Awaitable[object]],
        *arguments: *_Arguments,
    ) -> None:
        """Hold a request's object while `work` runs, then carry out the request.

        If it is already held, the request waits for the release, and is then judged again.
        """
        was_free = header.oid not in self.waiting
        self.wait(client, header, payload)
        if was_free:
            self.release_after(header.oid, work, *arguments)

    def release_after(
        self, oid: int, work: Callable[[*_Arguments], Awaitable[object]], *arguments: *_Arguments
    ) -> None:
        """Run `work` in a task, then release a held object; an error answers what waited."""

        async def task() -> None:
            try:
                await work(*arguments)
            except SheepError as error:
                log.warning("object %s: %s", describe_oid(oid), error)
                self.release_failed(oid, error)
            else:
                self.release(oid)

        self.nursery.start_soon(task)

    def answer(
        self,
        client: Client,
        header: Header,
        work: Callable[[Client, Header, *_Arguments], Awaitable[object]],
        *arguments: *_Arguments,
        hold: bool = False,
    ) -> None:
        """Have a task answer a request; an error that it raises is the answer.

        `hold`: hold the request's object meanwhile.
        """

        async def task() -> None:
            try:
                await work(client, header, *arguments)
            except (SheepError, Refusal) as error:
                self.fail(client, header, error)
            finally:
                client.hold(-TASK_BYTES)
                if hold:
                    self.release(header.oid)

        if hold:
            self.hold(header.oid)
        client.hold(TASK_BYTES)
        self.nursery.start_soon(task)
