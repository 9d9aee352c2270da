"""Clients' reads of what is not in memory, as most reads of a large node are.

Always holds:
- Small reads that arrive together share a thread, which starts them all before it waits for one.
  Handing work to a thread and back costs more than a read from a fast disk.
- Each read gets exactly one reply; the error of one does not touch the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.wire import FLAG_AHEAD, Buffer, Header
from storaged.replica.local import Local
from storaged.replica.requests import TASK_BYTES
from storaged.server import Client
from storaged.store.prefetch import Prefetcher

BATCH = 16
"""Reads that share a thread: each is answered when the slowest is done."""
SMALL_BYTES = 32 << 10
"""A larger read ends its batch."""


class ColdReads:
    """Reads from the disk in threads, without tasks.

    Args:
        refuse: answers a read that has failed.
    """

    def __init__(
        self, local: Local, refuse: Callable[[Client, Header, Buffer, SheepError], None]
    ) -> None:
        self._store = local.files
        self._disk = local.disk
        self._refuse = refuse
        parts = local.files.directory
        self._prefetcher = Prefetcher(parts.disk, parts.catalog, parts.files, parts.reader)

    def read(self, client: Client, header: Header) -> None:
        """Answer a read that has passed the gate, or raise SheepError."""
        data = self._store.read(header.oid, header.offset, header.span, wait=False)
        if data is None:
            self.add(client, header)
        else:
            client.reply(header, as_buffer(data))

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
        results: list[Buffer | SheepError] = []

        def read() -> None:
            self._prefetcher.start([_to_fetch(header) for header in batch])
            for header in batch:
                oid, offset, span = header.oid, header.offset, header.span
                try:
                    results.append(as_buffer(self._store.read(oid, offset, span, wait=True) or ()))
                except SheepError as error:
                    results.append(error)

        def answer(_: SheepError | None) -> None:
            client.received_ns = received_ns
            for header, result in zip(batch, results, strict=True):
                client.hold(-header.span - TASK_BYTES)
                if isinstance(result, SheepError):
                    self._refuse(client, header, b"", result)
                else:
                    client.reply(header, result)

        self._disk.start_read(read, answer)


def _to_fetch(header: Header) -> tuple[int, int, int]:
    length = OBJECT_SIZE - header.offset if header.flags & FLAG_AHEAD else header.span
    return header.oid, header.offset, length


def as_buffer(data: Buffer | Sequence[Buffer]) -> Buffer:
    """Join the pieces that the store returned."""
    if isinstance(data, list | tuple):
        return data[0] if len(data) == 1 else b"".join(data)
    return data  # type: ignore[return-value]
