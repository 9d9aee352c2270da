"""Clients' requests that need packed blocks: reads, and changes that end inside such a block.

Always holds: a change keeps its place among the requests on its object, and is judged again.
"""

from __future__ import annotations

from collections.abc import Callable

from sheepfs.core.errors import CorruptError, SheepError
from sheepfs.core.wire import Buffer, Header, Op
from storaged.net.server import Client
from storaged.replica.local import Local
from storaged.replica.requests import Requests
from storaged.store.packed import Needs


class PackedRequests:
    """`refuse` answers a read that has found damage."""

    def __init__(
        self,
        local: Local,
        requests: Requests,
        refuse: Callable[[Client, Header, Buffer, SheepError], None],
    ) -> None:
        self._local = local
        self._requests = requests
        self._refuse = refuse

    def fetch_first(self, client: Client, header: Header, payload: Buffer, needs: Needs) -> None:
        """Carry out a request once its blocks are here; BUSY if they are out of reach."""
        requests = self._requests
        if header.op == Op.READ:
            client.hold(header.span)
            requests.answer(client, header, self._read, needs, client.received_ns)
            return
        if not requests.is_held(header.oid):
            requests.nursery.start_soon(self._release_with, header.oid, needs)
        requests.wait(client, header, payload)

    async def _release_with(self, oid: int, needs: Needs) -> None:
        try:
            async with self._local.packs.fetched(oid, needs):
                self._requests.release(oid)
        except SheepError as error:
            self._requests.release_failed(oid, error)

    async def _read(self, client: Client, header: Header, needs: Needs, received_ns: int) -> None:
        local = self._local
        try:
            data = await local.packs.read_range(header.oid, header.offset, header.span, needs)
        except CorruptError as error:
            self._refuse(client, header, b"", error)
        else:
            local.gate.check_sync(header)
            client.received_ns = received_ns
            client.reply(header, data)
        finally:
            client.hold(-header.span)
