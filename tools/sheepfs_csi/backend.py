"""What the services share: the connection to the cluster, and the volumes that a call works on."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Concatenate, ParamSpec, TypeVar

import trio
from grpc import StatusCode

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.connection import connect_async
from sheepfs.api.loop_thread import Entered, LoopThread
from sheepfs.core.errors import UnreachableError
from sheepfs_csi.status import CallError

OPERATION_S = 300.0
"""An operation that hangs would keep all later calls from its volume."""

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Backend:
    """Runs the API's operations for gRPC's threads.

    Attributes:
        folder: of the cluster, in which the volumes are.
    """

    def __init__(self, client: Entered[Client], folder: str) -> None:
        self._client = client
        self.folder = folder

    def run(
        self,
        operation: Callable[Concatenate[Client, _P], Awaitable[_T]],
        *args: _P.args,
        **kwargs: _P.kwargs,
    ) -> _T:
        """Return the result of an operation. Raises SheepError."""

        async def limited(client: Client) -> _T:
            with trio.move_on_after(OPERATION_S):
                return await operation(client, *args, **kwargs)
            raise UnreachableError(f"the cluster did not answer within {OPERATION_S:g} s")

        return self._client.call(limited)


@contextmanager
def connect(
    etcd: str | None, cluster: str | None, identity: str | None, folder: str
) -> Iterator[Backend]:
    """Stay connected for the block; see `sheepfs.connect`."""
    with ExitStack() as stack:
        loop = LoopThread()
        stack.callback(loop.close)
        client = Entered(loop, partial(connect_async, etcd, cluster, identity=identity))
        stack.callback(client.leave)
        yield Backend(client, folder)


class InFlight:
    """Allows one call at a time for each key: a caller that timed out repeats a running call."""

    def __init__(self) -> None:
        self._keys: set[str] = set()
        self._lock = threading.Lock()

    @contextmanager
    def claim(self, key: str) -> Iterator[None]:
        """Keep other calls away for the block. Raises CallError: ABORTED, one is under way."""
        with self._lock:
            if key in self._keys:
                raise CallError(StatusCode.ABORTED, f"another call for {key} is under way")
            self._keys.add(key)
        try:
            yield
        finally:
            with self._lock:
                self._keys.remove(key)
