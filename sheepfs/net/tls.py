"""Greeting through TLS: both sides prove who they are, and give each other the keys for frames.

TLS ends with the greeting: for each write that goes to three nodes it would take three times the
work of a sealed payload (`sheepfs.identity.sealing`).

Always holds: nothing is read beyond the last TLS record of the greeting.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress

import trio

from sheepfs.core.wire import Buffer
from sheepfs.identity.credentials import Identity, Peer, whose
from sheepfs.net.transport import Transport

Turn = Callable[[], AbstractAsyncContextManager[None]]
_THREADS = trio.lowlevel.RunVar[dict[bool, trio.CapacityLimiter]]("handshake threads")
"""Threads for handshakes. A step takes a few ms of CPU and needs no authentication, so in the event
loop it would stall connected peers. Incoming handshakes get one CPU at most, and do not block
outgoing ones. Each event loop has its own limiters, because a limiter is not thread-safe."""
_RECORD_HEADER = 5
_LONGEST_RECORD = _RECORD_HEADER + (1 << 14) + 256


class TlsTransport:
    """TLS over another transport, for as long as the greeting lasts.

    Args:
        begun: bytes of the first record that were already read.
    """

    def __init__(
        self, transport: Transport, identity: Identity, *, is_server: bool, begun: bytes = b""
    ) -> None:
        self.peer, self.is_local = transport.peer, transport.is_local
        self.raw = transport
        self._identity = identity
        self._is_server = is_server
        self._step = self._begin
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._record = bytearray(begun)
        """The record that is coming in, as far as it is there."""

    async def shake_hands(self, turn: Turn = nullcontext) -> Peer:
        """Find out who the other side is.

        Args:
            turn: acquired before the first reply, which is the most expensive.

        Raises:
            OSError: the connection broke, or the other side has no certificate of this cluster
                (ssl.SSLError).
        """
        _THREADS.set(limiters := _THREADS.get({}))
        at_once = limiters.setdefault(self._is_server, trio.CapacityLimiter(1))
        if self._is_server:
            await self._wait_record()
        has_answered = False
        while True:
            try:
                async with nullcontext() if has_answered else turn():
                    await trio.to_thread.run_sync(self._step, limiter=at_once)
                self._send()
                break
            except ssl.SSLWantReadError:
                has_answered = has_answered or bool(self._outgoing.pending)
                self._send()
                await self._wait_record()
            except ssl.SSLError:
                self._send()  # It tells the other side why.
                raise
        try:
            return whose(self._tls.getpeercert() or {})
        except ValueError as error:
            raise ssl.SSLError(f"a certificate without a known role: {error}") from error

    def _begin(self) -> None:
        """Take the first step."""
        context = self._identity.server() if self._is_server else self._identity.client()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=self._is_server)
        self._step = self._tls.do_handshake
        self._step()

    def read(self, space: memoryview) -> int:
        """See Transport."""
        while True:
            try:
                return self._tls.read(len(space), space)  # type: ignore[return-value]
            except ssl.SSLZeroReturnError:
                return 0
            except ssl.SSLWantReadError:
                if not self._take_record():
                    return 0

    def write(self, buffers: Sequence[Buffer]) -> int:
        """See Transport."""
        for buffer in buffers:
            self._tls.write(buffer)
        self._send()
        return sum(map(len, buffers))

    async def wait_readable(self) -> None:
        """See Transport."""
        await self.raw.wait_readable()

    async def while_readable(self, handler: Callable[[], bool]) -> None:
        """See Transport."""
        while handler():
            if not self._tls.pending():
                await self.raw.wait_readable()

    async def wait_writable(self) -> None:
        """See Transport."""
        await self.raw.wait_writable()

    def close(self) -> None:
        """See Transport."""
        self.raw.close()

    def _send(self) -> None:
        data = self._outgoing.read()
        with suppress(BlockingIOError):
            if not data or self.raw.write([data]) == len(data):
                return
        # A greeting is far smaller than the buffer of a socket that is new.
        raise ConnectionError("the other side does not accept the TLS handshake")

    async def _wait_record(self) -> None:
        while True:
            try:
                if self._take_record():
                    return
            except BlockingIOError:
                await self.raw.wait_readable()
            else:
                raise ConnectionError("the other side closed the connection during the greeting")

    def _take_record(self) -> bool:
        """Hand one whole record to TLS; False at the end of the stream. Raises BlockingIOError."""
        record = self._record
        while True:
            length = _RECORD_HEADER
            if len(record) >= _RECORD_HEADER:
                length += int.from_bytes(record[3:_RECORD_HEADER], "big")
                if length > _LONGEST_RECORD:
                    raise ConnectionError("the other side does not speak TLS")
                if len(record) == length:
                    self._incoming.write(record)
                    record.clear()
                    return True
            space = bytearray(length - len(record))
            with memoryview(space) as view:
                received = self.raw.read(view)
            if not received:
                return False
            record += space[:received]
