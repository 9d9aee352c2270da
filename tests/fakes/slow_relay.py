"""A TCP relay on loopback that holds replies back for as long as a test wants."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio


class Relay:
    """Passes connections on to `target`.

    Attributes:
        endpoint: where it listens.
        connections: how many it has accepted.
    """

    def __init__(self, target: str) -> None:
        self.endpoint = ""
        self.connections = 0
        self._target = target
        self._passes = trio.Event()
        self._passes.set()
        self._passes_new = True

    def hold(self) -> None:
        """Hold back all replies. Connections that come from now on are never answered."""
        self._passes, self._passes_new = trio.Event(), False

    def release(self) -> None:
        """Deliver what `hold` has held back on the older connections."""
        self._passes.set()

    async def serve(self, near: trio.SocketStream) -> None:
        self.connections += 1
        if not self._passes_new:
            await trio.sleep_forever()
        host, _, port = self._target.rpartition(":")
        async with await trio.open_tcp_stream(host, int(port)) as far, trio.open_nursery() as both:

            async def copy(source: trio.SocketStream, sink: trio.SocketStream) -> None:
                with suppress(trio.BrokenResourceError):
                    async for data in source:
                        if source is far:
                            await self._passes.wait()
                        await sink.send_all(data)
                both.cancel_scope.cancel()

            both.start_soon(copy, near, far)
            both.start_soon(copy, far, near)


@asynccontextmanager
async def relay_to(target: str) -> AsyncIterator[Relay]:
    """Run a relay during the block."""
    relay = Relay(target)
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    relay.endpoint = f"127.0.0.1:{listeners[0].socket.getsockname()[1]}"
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, relay.serve, listeners)
        yield relay
        nursery.cancel_scope.cancel()
