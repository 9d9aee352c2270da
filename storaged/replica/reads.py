"""Clients' reads, as far as they are the same for both engines.

Always holds:
- Small reads that arrive together share a thread, which starts them all before it waits for one.
  Handing work to a thread and back costs more than a read from a fast disk.
- Each read gets exactly one reply; the error of one does not touch the others.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.wire import FLAG_AHEAD, FLAG_SHOW, Buffer, Header
from storaged.replica.requests import TASK_BYTES
from storaged.server import Client

BATCH = 16
"""Reads that share a thread: each is answered when the slowest is done."""
SMALL_BYTES = 32 << 10
"""A larger read ends its batch."""

Range: TypeAlias = tuple[int, int, int]
"""Object, offset and length."""
Results: TypeAlias = Callable[[Sequence[Buffer | SheepError]], None]
Refuse: TypeAlias = Callable[[Client, Header, Buffer, SheepError], None]


class Located(NamedTuple):
    """Single blocks, by their rows in a request. A row that is in none of these needs `fetch`."""

    places: dict[int, bytes]
    """For sheepfs.kernels.block_reads."""
    known: dict[int, bytes]
    packs: dict[int, tuple[int, int]]
    """Pack and checksum."""
    files: Sequence[object] = ()
    """Keeps descriptors open."""


class Reads(ABC):
    """Reads without tasks. `refuse` answers a read that has failed.

    Attributes:
        offer: what the greeting tells clients on this host about reading the node's files.
    """

    offer: Mapping[str, Any]

    def __init__(self, refuse: Refuse) -> None:
        self._refuse = refuse

    @abstractmethod
    def cached(self, oid: int, offset: int, length: int) -> Buffer | None:
        """Return a range if that needs no waiting. Raises SheepError."""

    @abstractmethod
    def fetch(self, ranges: Sequence[Range], hints: Sequence[Range], reply: Results) -> None:
        """Read ranges from the disk, and start it on `hints`, which include them."""

    @abstractmethod
    def locate(self, wanted: Mapping[int, tuple[int, int]]) -> Located:
        """Find the block at each (oid, offset), without waiting."""

    def pin(self) -> Callable[[], None]:
        """Keep what was just located in its place, until the result is called."""
        return lambda: None

    def show(self, ranges: Sequence[Range]) -> None:  # noqa: B027
        """Let mounts on this host read these objects themselves, if they need help for that."""

    def read(self, client: Client, header: Header) -> None:
        """Answer a read that has passed the gate, or raise SheepError."""
        if header.flags & FLAG_SHOW:
            self.show([_to_fetch(header)])
        data = self.cached(header.oid, header.offset, header.span)
        if data is None:
            self.add(client, header)
        else:
            client.reply(header, data)

    def add(self, client: Client, header: Header) -> None:
        """Answer a read from the disk."""
        client.hold(header.span + TASK_BYTES)
        batch = client.cold_reads
        batch.append(header)
        is_large = header.span > SMALL_BYTES or header.flags & FLAG_AHEAD
        if len(batch) >= BATCH or is_large or not client.connection.handling:
            self._start(client)
        else:
            client.start_cold_reads = self._start

    def _start(self, client: Client) -> None:
        batch, client.cold_reads = client.cold_reads, []
        received_ns = client.received_ns

        def answer(results: Sequence[Buffer | SheepError]) -> None:
            client.received_ns = received_ns
            for header, result in zip(batch, results, strict=True):
                client.hold(-header.span - TASK_BYTES)
                if isinstance(result, SheepError):
                    self._refuse(client, header, b"", result)
                else:
                    client.reply(header, result)

        ranges = [(header.oid, header.offset, header.span) for header in batch]
        self.fetch(ranges, list(map(_to_fetch, batch)), answer)


def _to_fetch(header: Header) -> Range:
    length = OBJECT_SIZE - header.offset if header.flags & FLAG_AHEAD else header.span
    return header.oid, header.offset, length


def as_buffer(data: Buffer | Sequence[Buffer]) -> Buffer:
    """Join the pieces that the store returned."""
    if isinstance(data, list | tuple):
        return data[0] if len(data) == 1 else b"".join(data)
    return data  # type: ignore[return-value]
