"""One client of the daemon: its requests go to their handlers, and the replies go back in batches.

Always holds:
- A request is counted when it succeeds. Its latency runs from the arrival of its frame to its
  reply; requests that arrived together all get the latency of the batch.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Callable, Iterable, Sequence
from time import perf_counter_ns
from typing import TYPE_CHECKING, Any, Protocol

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError, SheepError, Status
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import (
    FLAG_BEHIND,
    FLAG_EARLY,
    FLAG_FLUSH,
    FLAG_ROOM,
    REPLY,
    Buffer,
    Header,
    Op,
    decode_writes,
)
from sheepfs.kernels.node_commits import MOST_HELD_ACKS
from sheepfs.net.connection import Connection
from sheepfs.net.large_frames import hash_blocks
from sheepfs.net.transport import Transport
from sheepfs.runtime import poller
from sheepfs.runtime.scheduler import Lane, Turn

if TYPE_CHECKING:
    from sheepfs.identity.credentials import Peer

_READ, _WRITE, _FLUSH = int(Op.READ), int(Op.WRITE), int(Op.FLUSH)
_WRITES, _ACKS = int(Op.WRITES), int(Op.ACKS)
_KINDS = {_READ: "read", _WRITE: "write", _FLUSH: "flush"}
_FAILURES = frozenset({Status.CORRUPT, Status.NO_SPACE, Status.IO_ERROR})

Handler = Callable[["Client", Header, Buffer], None]
Sift = Callable[["Client", int, memoryview], Iterable[tuple[Header, memoryview]]]
"""Takes count and payload of a WRITES frame; returns the writes that it has not carried out."""


def sift_nothing(
    client: Client, count: int, payload: memoryview
) -> list[tuple[Header, memoryview]]:
    """A `Sift` that leaves every write to its handler."""
    return decode_writes(count, payload)


class DriveWaits(Protocol):
    """How a handler tells the node's scheduler that a disk's request waits for the drive."""

    def read_turn(self, vdi: int, reads: int, size_bytes: int) -> Turn:
        """Count reads against their disk's share, until the caller ends the turn."""

    def read_queue(self, vdi: int) -> Lane:
        """Return where a disk's reads wait for their turn."""

    def change_queue(self, vdi: int) -> Lane:
        """Return where a disk's changes wait for their turn."""

    def pause_for_flush(
        self, vdi: int, answer: Callable[[SheepError | None], None]
    ) -> Callable[[SheepError | None], None]:
        """Return what to call in place of `answer`; see `Scheduler.pause_for_flush`."""


class Client:
    """One client's connection, as the handlers see it."""

    def __init__(
        self, transport: Transport, traffic: Traffic, has_room: Callable[[], bool]
    ) -> None:
        self.connection = connection = Connection(transport)
        self.peer = transport.peer
        """Its address (host:port)."""
        self.host = self.peer.rpartition(":")[0]
        self.since = trio.current_time()
        self.greeting = trio.CancelScope()
        """Lasts until it has greeted."""
        self.is_local = transport.is_local
        self.name = ""
        """The same on all connections of one program."""
        self.level = 0
        """The protocol level that it greeted with; 0 until then."""
        self.certificate: Peer | None = None
        """Who it is; None: it has shown no certificate."""
        self.handlers: dict[int, Handler] = {}
        """Handlers of the operations that it may request."""
        self.sift: Sift = sift_nothing
        self.wants_maps = self.wants_deltas = self.follows_leader = False
        """What is pushed to it: whole maps, deltas, or deltas while this node leads."""
        self.paged_map: ClusterMap | None = None
        """The map that it is fetching page by page."""
        self.pinged = -math.inf
        """When it last sent a ping, as mounts and daemons do each second."""
        self.goes_on = False
        """It said that it is closing this connection but keeps running."""
        self.last_request = 0
        self.unanswered_writes: dict[int, int] = {}
        """VDI -> how many of its writes were handed to their handler, and have no reply yet."""
        self.queues: DriveWaits
        self.hold = connection.hold
        self.traffic = traffic
        self._has_room = has_room
        self._poller = poller.current()
        self.acks: list[int] = []
        """The numbers for the next ACKS frame. The commit lane adds and sends some too."""
        self._acked = 0
        self._acked_bytes = 0
        self._is_awaited = False
        """A program waits for one of `acks`, so they are sent in this round of the event loop."""
        self.flush_follows = False
        """A flush came behind `acks`. They go out with its reply, which saves the mount a wakeup,
        or at the end of the next batch."""
        self._reads = 0
        self._read_bytes = 0
        self.cold_reads: list[Header] = []
        """Reads of the current batch that need the disk; they are started together."""
        self.start_cold_reads: Callable[[Client], None] = lambda client: None
        connection.on_handled = self._handled
        connection.prepare_large = _hash_blocks

    @property
    def memory_bytes(self) -> int:
        """Memory held for it, in buffers, replies and waiting requests."""
        return self.connection.memory_bytes

    @property
    def has_unsent_acks(self) -> bool:
        """Whether acknowledgements wait for a flush, or for its next request."""
        return bool(self.acks)

    @property
    def received_ns(self) -> int:
        """When the current request arrived (`perf_counter_ns`)."""
        return self.connection.received_ns

    @received_ns.setter
    def received_ns(self, value: int) -> None:
        self.connection.received_ns = value

    def reply(
        self, header: Header, payload: Buffer = b"", status: Status = Status.OK, **fields: int
    ) -> None:
        """Queue the reply to a request."""
        op = header.op
        if op == _WRITE:
            self._answered_write(header.vdi)
        if status:
            # Replies to changes of one object must come in order.
            self.send_acks()
            if status in _FAILURES and op in _KINDS:
                getattr(self.traffic, _KINDS[op]).errors += 1
        if status or fields:
            self.connection.send(op | REPLY, header.request, payload, status=status, **fields)
            return
        if op == _READ:
            if self.connection.handling:
                self._reads += 1
                self._read_bytes += len(payload)
            else:
                self.traffic.read.add(perf_counter_ns() - self.connection.received_ns, len(payload))
        elif op == _FLUSH:
            self.acknowledge_flush(header, self.connection.received_ns)
            return
        self.connection.reply(op, header.request, payload)

    def refuse(self, header: Header, error: SheepError, **fields: int) -> None:
        """Queue an error as the reply."""
        # The error may quote text from the request that cannot be encoded.
        self.reply(header, str(error).encode(errors="replace"), error.status, **fields)

    def acknowledge(self, header: Header) -> None:
        """Reply OK to a change; changes that came together share one frame."""
        size = 0
        if header.op == _WRITE:
            size = header.span
            self._answered_write(header.vdi)
        if self.connection.handling:
            self.acks.append(header.request)
            self._acked += 1
            self._acked_bytes += size
            self.flush_follows = False
            if header.flags != FLAG_EARLY:
                self._is_awaited = True
        else:
            self.send_acks()
            self.connection.reply(header.op, header.request)
            self.traffic.write.add(perf_counter_ns() - self.connection.received_ns, size)

    def acknowledge_flush(self, header: Header, received_ns: int) -> None:
        """Reply OK to a flush. The flushes that one append to the log ends share a frame.

        A flush that follows no writes gets an ordinary reply, since its sender expects no ACKS.
        """
        self.traffic.flush.add(perf_counter_ns() - received_ns, 0)
        if not (header.flags & FLAG_BEHIND or self.acks):
            self.connection.reply(_FLUSH, header.request)
            return
        self.acks.append(header.request)
        if self._poller is None:
            self.send_acks()
        elif not self._is_awaited:
            self._is_awaited = True
            self._poller.call_soon(self.send_acks)

    def _answered_write(self, vdi: int) -> None:
        if (left := self.unanswered_writes.pop(vdi, 0) - 1) > 0:
            self.unanswered_writes[vdi] = left

    def acknowledge_cached(self, requests: Sequence[int], size_bytes: int) -> None:
        """Reply OK to writes of the current frame that were never dispatched."""
        self.last_request = requests[-1]
        self.acks += requests
        self._acked += len(requests)
        self._acked_bytes += size_bytes
        self.flush_follows = False

    def hurry_acks(self) -> None:
        """A program waits for a write of the current frame, so no flush may delay its reply."""
        self._is_awaited = True

    def send_acks(self) -> None:
        """Send the acknowledgements collected so far."""
        self._is_awaited = False
        if self.acks:
            payload = struct.pack(f"<{len(self.acks)}I", *self.acks)
            self.acks.clear()
            self.connection.reply(_ACKS, 0, payload, FLAG_ROOM if self._has_room() else 0)

    def _handled(self) -> None:
        """Finish a batch of requests: each of them is now done or waiting."""
        if self.cold_reads:
            self.start_cold_reads(self)
        if not self.flush_follows or self._is_awaited or len(self.acks) > MOST_HELD_ACKS:
            self.send_acks()
        self.flush_follows = False
        took_ns = perf_counter_ns() - self.connection.received_ns
        if self._acked:
            self.traffic.write.add_many(self._acked, took_ns, self._acked_bytes)
            self._acked = self._acked_bytes = 0
        if self._reads:
            self.traffic.read.add_many(self._reads, took_ns, self._read_bytes)
            self._reads = self._read_bytes = 0

    def reply_json(self, header: Header, content: Any) -> None:
        """Queue a reply whose payload is JSON."""
        self.reply(header, json.dumps(content, separators=(",", ":")).encode())


def _hash_blocks(header: Header, payload: memoryview) -> None:
    """Spare the store the checksums of a large write. The thread that has received it calls it."""
    if header.op == _WRITE:
        hash_blocks(payload)


def check_number(client: Client, header: Header) -> None:
    """Note a request's number. Raises ProtocolError unless it is higher than all before."""
    if header.request <= client.last_request:
        raise ProtocolError(f"request {header.request} after {client.last_request}: a replay?")
    client.last_request = header.request


def dispatch(
    refuse: Callable[[Client, Header], None], client: Client, header: Header, payload: memoryview
) -> None:
    """Hand a request to its handler, or to `refuse` if the client has none for it.

    Raises ProtocolError.
    """
    op = header.op
    if op == _WRITE:
        client.unanswered_writes[header.vdi] = client.unanswered_writes.get(header.vdi, 0) + 1
    elif op == _WRITES:
        for write, data in client.sift(client, header.span, payload):
            check_number(client, write)
            dispatch(refuse, client, write, data)
        if not header.flags & FLAG_FLUSH:
            return
        op, header = _FLUSH, tuple.__new__(Header, (header.length, _FLUSH, *header[2:]))
        payload = payload[:0]
    if op == _FLUSH:
        client.flush_follows = bool(header.flags & FLAG_BEHIND)
    handler = client.handlers.get(op)
    if handler is None:
        refuse(client, header)
        return
    try:
        handler(client, header, payload)
    except SheepError as error:
        client.refuse(header, error)
