"""Batches of cached writes: the usual ones are applied in one loop, without a request of their own.

Always holds:
- A write is applied here only if `Replica.handle` would apply it at once, with the same result.
  Every other one goes there, in its place in the batch.
- Token and gate are checked for each batch. Neither can change during one: it never waits.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from operator import lt

from sheepfs.core.wire import (
    FLAG_EARLY,
    HEADER,
    HEADER_SIZE,
    Columns,
    Header,
    Op,
    decode_columns,
    decode_writes,
)
from storaged.client import Client
from storaged.replica.comparing import Comparing
from storaged.replica.local import Local
from storaged.replica.requests import Requests
from storaged.replica.trust import Trust

_WRITE = int(Op.WRITE)


class Overwrites:
    """Applies the writes of WRITES frames that only replace blocks."""

    def __init__(
        self,
        local: Local,
        requests: Requests,
        tokens: Mapping[int, int],
        trust: Trust,
        comparing: Comparing,
    ) -> None:
        self._overwrite = local.files.overwrite
        self._take_room = local.files.directory.space.take_for_batch
        self._gate = local.gate
        self._counters = local.counters
        self._handle = requests.handle
        self._waiting = requests.waiting
        self._tokens = tokens
        self._trust = trust
        self._comparing = comparing

    def sift(
        self, client: Client, count: int, payload: memoryview
    ) -> Iterator[tuple[Header, memoryview]]:
        """Apply and acknowledge what needs no judgment; yield the rest. Raises ProtocolError."""
        batch, data = decode_columns(count, payload)
        if not (self._passes(client, batch) and self._take_room(len(data))):
            yield from decode_writes(count, payload)
            return
        rows = zip(batch.oid, batch.offset, batch.span, batch.prev, batch.version, strict=True)
        first = 0
        for index, part, error in self._overwrite(rows, data, self._waiting):
            self._acknowledge(client, batch, first, index)
            first = index + 1
            header = Header._make(HEADER.unpack_from(payload, index * HEADER_SIZE))
            if error is None:
                yield header, part
            else:
                client.last_request = header.request
                client.unanswered_writes += 1
                self._trust.refuse_or_repair(client, header, part, error)
        self._acknowledge(client, batch, first, count)

    def _passes(self, client: Client, batch: Columns) -> bool:
        """Return whether all are cached writes of one holder, and pass the gate as they are."""
        count, requests, gate = len(batch.request), batch.request, self._gate
        vdi, token = batch.vdi[0], batch.token[0]
        return (
            client.handlers.get(_WRITE) == self._handle  # Its role may not write.
            and token >= (self._tokens.get(vdi) or 1)
            and batch.vdi.count(vdi) == batch.token.count(token) == count
            and batch.flags.count(FLAG_EARLY) == batch.epoch.count(gate.map.epoch) == count
            and all(map(lt, (client.last_request, *requests), requests))
            and gate.serving.issuperset(zip(batch.pool, batch.pg, strict=True))
        )

    def _acknowledge(self, client: Client, batch: Columns, first: int, end: int) -> None:
        if first < end:
            self._counters.client_requests += end - first
            client.acknowledge_cached(batch.request[first:end], sum(batch.span[first:end]))
            if self._comparing.awaited:
                for oid in batch.oid[first:end]:
                    self._comparing.arrived(oid)
