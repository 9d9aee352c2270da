"""What both sides of the read lane share: the loop, and frames on sockets. The twin of lane.h.

One call of a side's `serve` is a *run*. It takes the place of the event loop's wait, so no handler
or task runs meanwhile, and what Python has leased to the run stays true until it returns.

Always holds:
- A run asks for each lease anew. It ends after the first round that leaves anything to Python, and
  at most `RUN_S` after it was first woken.
- A frame is taken only if it is whole and has passed its checksum or its seal. The first frame that
  is not taken stays in the connection's buffer, with all that follows it.
Source: docs/internals/read-lane.md.
"""

from __future__ import annotations

import os
import select
from collections.abc import Callable, Iterator
from contextlib import suppress
from time import monotonic
from typing import Any, NamedTuple, Protocol

from sheepfs.core import wire
from sheepfs.core.errors import ProtocolError
from sheepfs.core.wire import HEADER, HEADER_SIZE, Buffer, Header

RUN_S = 0.05
ROUND = 16
"""The descriptors that one round serves."""
MOST_LEASES = 64
"""Of streams in one run, and also of disks."""
SEAL_BYTES = 32
Events = list[tuple[int, int]]


class Ciphers(NamedTuple):
    """A seal's counters of nonces, and its methods of `AESGCM` that write into a buffer."""

    header_nonces: Iterator[int]
    encrypt_header: Callable[..., int]
    decrypt_header: Callable[..., int]
    payload_nonces: Iterator[int]
    encrypt_payload: Callable[..., int]
    decrypt_payload: Callable[..., int]


class Seal(Protocol):
    """See sheepfs.identity.sealing. The twin uses the methods, and lane.h the attributes."""

    ciphers: Ciphers
    received: int

    def seal(self, header: bytes, payload: Buffer) -> tuple[bytes, Buffer]: ...
    def peek(self, frame: memoryview) -> bytes | None: ...
    def skip(self) -> None: ...


class StreamLease(NamedTuple):
    """A connection with nothing queued in either direction, except for its sending threads."""

    owner: Any
    """In a mount, the pending requests of the link. In a node, the client."""
    buffer: memoryview
    session: int
    seal: Seal | None
    last_request: int
    hand_over: Callable[..., int] | None = None
    """`Queue.put` of socket_queues.py. None: no threads send for this connection."""
    handed_bytes: int = 0
    """What they had yet to send. Until that is 0, the lane's frames go to them too."""
    most_handed_bytes: int = 0
    """The run ends when they hold more."""


class Streams(Protocol):
    """Lends connections to a run."""

    def lease_stream(self, fd: int, link: Any, /) -> StreamLease | None:
        """Return None if Python must serve this descriptor. `link` is None unless a mount sends."""

    def return_stream(
        self, fd: int, received_bytes: int, start: int, end: int, unsent: bytes, last: int, /
    ) -> None:
        """Take a connection back, with what is left in [start, end) of its buffer."""


class Stream:
    """A leased connection."""

    def __init__(self, fd: int, lease: StreamLease) -> None:
        self.fd = fd
        self.owner, self._buffer, self._session, self._seal, self.last_request = lease[:5]
        self._hand_over, self._handed_bytes, self._most_handed_bytes = lease[5:8]
        self.prefers_threads = False
        self.received_bytes = self.start = self.end = 0
        self._queue: list[Buffer] = []
        self.unsent = b""
        """What the socket has not taken. Nothing more may be sent behind it."""

    def receive(self, largest: int, take: Callable[[Stream, Header, bytes], bool]) -> bool:
        """Offer frames with payloads of up to `largest` bytes; False if Python is needed."""
        if self.start == self.end:
            self.start = self.end = 0
        size = 0
        with suppress(OSError):
            size = os.readv(self.fd, (self._buffer[self.end :],))
        if not size:
            return False
        self.end += size
        self.received_bytes += size
        while (left := self.end - self.start) >= HEADER_SIZE:
            length = int.from_bytes(self._buffer[self.start : self.start + 4], "little")
            if not HEADER_SIZE <= length <= HEADER_SIZE + SEAL_BYTES + largest:
                break
            if length > left:  # The rest is on its way. Only Python can make more room for it.
                return self.start + length <= len(self._buffer)
            frame = self._open(self._buffer[self.start : self.start + length])
            if not frame or not take(self, Header._make(HEADER.unpack_from(frame)), frame):
                break
            if self._seal:
                self._seal.skip()
            self.start += length
        return self.start == self.end

    def _open(self, frame: memoryview) -> bytes | None:
        if self._seal:
            return self._seal.peek(frame)
        try:
            wire.decode(self._session, frame)
        except ProtocolError:
            return None
        return bytes(frame)

    def send(self, op: int, request: int, payload: Buffer, **fields: int) -> None:
        """Send a frame at once, behind those that are queued."""
        self.queue(op, request, payload, **fields)
        self.send_queue()

    def queue(self, op: int, request: int, payload: Buffer, **fields: int) -> None:
        """Add a frame to those that share one system call at the end of the round."""
        if self._seal:
            parts = self._seal.seal(wire.encode(0, op, request, b"", **fields), payload)
        else:
            parts = wire.encode(self._session, op, request, payload, **fields), payload
        self._queue += parts

    def send_queue(self) -> None:
        """Send the queued frames. If the socket fails or is full, Python gets the rest."""
        frames, sent = b"".join(self._queue), 0
        self._queue.clear()
        if frames and not self.unsent:
            if self._hand_to_threads(frames):
                return
            with suppress(OSError):
                sent = os.write(self.fd, frames)
        self.unsent += frames[sent:]

    def _hand_to_threads(self, frames: bytes) -> bool:
        if self._hand_over is None:
            return False
        if self._handed_bytes:
            self._handed_bytes = self._hand_over()
        if not (self._handed_bytes or self.prefers_threads):
            return False
        self._handed_bytes = self._hand_over(frames)
        return True

    @property
    def is_full(self) -> bool:
        """Whether so much waits to be sent that the run must end."""
        return bool(self.unsent) or self._handed_bytes > self._most_handed_bytes


class Run:
    """The loop of one run, and its streams."""

    def __init__(self, side: Streams) -> None:
        self.is_ending = False
        self.end_round: Callable[[], None] = lambda: None
        """Is called after each round, before the queued frames are sent."""
        self._side = side
        self._streams: dict[int, Stream | None] = {}

    def stream(self, fd: int, link: Any = None) -> Stream | None:
        """Return a connection, if Python leases it."""
        if fd not in self._streams and len(self._streams) < MOST_LEASES:
            lease = self._side.lease_stream(fd, link)
            self._streams[fd] = None if lease is None else Stream(fd, lease)
        return self._streams.get(fd)

    def prefer_threads(self, prefers: bool) -> None:
        """Choose who sends the next frames of the streams that are leased now."""
        for each in filter(None, self._streams.values()):
            each.prefers_threads = prefers

    def loop(self, epoll: select.epoll, timeout_s: float, serve: Callable[[int], bool]) -> Events:
        """Offer readable descriptors to `serve`; return the events that it has left to Python."""
        until, left = monotonic() + timeout_s, Events()
        while events := epoll.poll(max(until - monotonic(), 0), ROUND):
            until = min(until, monotonic() + RUN_S)
            left = [(fd, mask) for fd, mask in events if mask != select.EPOLLIN or not serve(fd)]
            self.is_ending |= bool(left)
            self.end_round()
            for each in filter(None, self._streams.values()):
                each.send_queue()
            is_full = any(each and each.is_full for each in self._streams.values())
            if is_full or self.is_ending or monotonic() >= until:
                break
        for each in filter(None, self._streams.values()):
            self._side.return_stream(
                each.fd, each.received_bytes, each.start, each.end, each.unsent, each.last_request
            )
        return left
