"""The byte streams below connections: TCP, and the seam where a simulation puts its own network.

Always holds:
- Reads and writes never wait and never pass through trio's scheduler: one system call each.
"""

from __future__ import annotations

import errno
import socket as stdlib_socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import trio

from sheepfs.core.errors import RetryableError, UsageError
from sheepfs.core.wire import Buffer
from sheepfs.kernels.socket_queues import Queue
from sheepfs.net import socket_threads
from sheepfs.runtime import poller

if TYPE_CHECKING:
    from sheepfs.identity.credentials import Identity

_BACKLOG = 128
"""Listen backlog. A client queued behind thousands would time out anyway."""


class Transport(Protocol):
    """One stream. After `close` every call raises OSError or ClosedResourceError."""

    peer: str
    """`host:port` of the other side."""
    is_local: bool
    """Whether the other side is on this host."""

    def read(self, space: memoryview, /) -> int:
        """Read what is there; 0 at the end of the stream. Raises BlockingIOError, OSError."""

    def write(self, buffers: Sequence[Buffer], /) -> int:
        """Write as much as fits at once. Raises BlockingIOError if nothing does, OSError."""

    async def wait_readable(self) -> None:
        """Wait until `read` would not raise BlockingIOError."""

    async def while_readable(self, handler: poller.Handler) -> None:
        """Call `handler` whenever there is something to read, until it returns False or raises."""

    async def wait_writable(self) -> None:
        """Wait until `write` would not raise BlockingIOError."""

    def close(self) -> None:
        """Close the stream at once. Idempotent."""


RECOGNIZED_BY = 3
"""Leading bytes needed to distinguish a TLS greeting from a plain one."""


async def read_first(transport: Transport, size: int) -> bytes:
    """Read the first `size` bytes, or less if the stream ends before. Raises OSError."""
    data = bytearray(size)
    count = 0
    while count < size:
        try:
            with memoryview(data) as view:
                received = transport.read(view[count:])
        except BlockingIOError:
            await transport.wait_readable()
            continue
        if not received:
            break
        count += received
    return bytes(data[:count])


def is_tls(begun: bytes) -> bool:
    """Return whether a greeting with these first bytes goes through TLS.

    Read as a frame length, they would exceed the limit for a greeting.
    """
    return len(begun) == RECOGNIZED_BY and begun[0] == 0x16 and begun[2] != 0


Serve = Callable[[Transport], Awaitable[None]]


class Listener(Protocol):
    """A listening port."""

    port: int

    async def serve(self, serve: Serve) -> None:
        """Run `serve` for each stream that comes, until cancelled; the port closes then."""


class Network(Protocol):
    """A program's access to the network.

    Attributes:
        identity: who it is; None: it greets without TLS, and nothing is encrypted.
    """

    identity: Identity | None

    async def connect(self, address: str) -> Transport:
        """Connect to `host:port`.

        Raises: OSError, ValueError (no such address).
        """

    async def listen(self, address: str) -> Listener:
        """Listen at `host:port`; port 0 takes a free one.

        Raises:
            UsageError: the address cannot be listened at; says why.
        """


_KEEP_ALIVE = {
    stdlib_socket.TCP_KEEPIDLE: 15,
    stdlib_socket.TCP_KEEPINTVL: 30,
    stdlib_socket.TCP_KEEPCNT: 120,
}
"""Idle time and interval in seconds, and probe count. A host that lost power resets the connection
when it is back, which tells its peers that its processes have died; they keep probing until
then."""


class TcpTransport:
    """A TCP connection."""

    def __init__(self, sock: trio.socket.SocketType) -> None:
        """Takes the socket over. Raises OSError: it is not connected any more."""
        sock.setsockopt(stdlib_socket.IPPROTO_TCP, stdlib_socket.TCP_NODELAY, 1)
        sock.setsockopt(stdlib_socket.SOL_SOCKET, stdlib_socket.SO_KEEPALIVE, 1)
        for option, value in _KEEP_ALIVE.items():
            sock.setsockopt(stdlib_socket.IPPROTO_TCP, option, value)
        # Set no buffer size: Linux would cut it to 208 KiB by default, and stop growing it.
        self.peer = "{}:{}".format(*sock.getpeername()[:2])
        self.is_local = sock.getpeername()[0] == sock.getsockname()[0]
        self._fd = self.fd = sock.detach()
        self._sock = stdlib_socket.socket(fileno=self._fd)
        self._sock.setblocking(False)
        # The socket's own methods, which saves each frame two calls.
        self.read: Callable[[memoryview], int] = self._sock.recv_into
        self.write: Callable[[Sequence[Buffer]], int] = self._sock.sendmsg
        self._queues: list[Queue] = []

    def open_queue(self, receives: bool, on_failure: Callable[[int], None]) -> Queue | None:
        """Let threads use the socket in one direction, until `close`; None if there are none."""
        if queue := socket_threads.open_queue(self._fd, receives, on_failure):
            self._queues.append(queue)
        return queue

    async def wait_readable(self) -> None:
        """See Transport."""
        self._check_open()
        await trio.lowlevel.wait_readable(self._sock)

    async def while_readable(self, handler: poller.Handler) -> None:
        """See Transport."""
        self._check_open()
        await poller.while_readable(self._fd, handler)

    async def wait_writable(self) -> None:
        """See Transport."""
        self._check_open()
        await trio.lowlevel.wait_writable(self._sock)

    def close(self) -> None:
        """See Transport."""
        while self._queues:  # First, because the next socket may get this one's number.
            self._queues.pop().close()
        if running := poller.current():
            running.notify_closing(self._fd)
        if self._fd >= 0:
            trio.lowlevel.notify_closing(self._fd)
        self._fd = -1
        self._sock.close()

    def _check_open(self) -> None:
        if self._fd < 0:
            raise trio.ClosedResourceError("the connection is closed")


class _TcpListener:
    def __init__(self, listeners: list[trio.SocketListener]) -> None:
        self._listeners = listeners
        self.port: int = listeners[0].socket.getsockname()[1]

    async def serve(self, serve: Serve) -> None:
        async def serve_one(stream: trio.SocketStream) -> None:
            try:
                transport = TcpTransport(stream.socket)
            except OSError:
                stream.socket.close()
            else:
                with closing(transport):
                    await serve(transport)

        await trio.serve_listeners(serve_one, self._listeners)


class Tcp:
    """The network of the host."""

    def __init__(self, identity: Identity | None = None) -> None:
        self.identity = identity

    def use_identity(self, directory: Path | None) -> None:
        """Use the identity in a directory for all later connections; None: no certificate.

        Raises UsageError: there is no identity in it.
        """
        if directory is not None:
            # Imported late: programs without an identity start faster.
            from sheepfs.identity.credentials import Identity

            self.identity = Identity(directory)

    async def connect(self, address: str) -> TcpTransport:
        """See Network."""
        host, _, port = address.rpartition(":")
        stream = await trio.open_tcp_stream(host.strip("[]"), int(port))
        try:
            return TcpTransport(stream.socket)
        except BaseException:
            stream.socket.close()
            raise

    async def listen(self, address: str) -> _TcpListener:
        """See Network."""
        host, _, port = address.rpartition(":")
        try:
            if int(port) >= 1 << 16:
                raise ValueError(f"{port} is no port")  # The resolver would cut it to 16 bits.
            opened = await trio.open_tcp_listeners(
                int(port), host=host.strip("[]") or None, backlog=_BACKLOG
            )
        except (OSError, ValueError, stdlib_socket.gaierror) as error:
            # The address may appear late at boot, or the previous process may still have it.
            comes = getattr(error, "errno", None) in (errno.EADDRNOTAVAIL, errno.EADDRINUSE)
            kind = RetryableError if comes else UsageError
            raise kind(f"cannot listen at {address}: {error}") from error
        return _TcpListener(list(opened))


TCP = Tcp()
"""What programs use unless told otherwise. Its identity is set once, when a program starts."""
