"""PULL_MANY: a sync member tells a rejoining node what has changed in many objects.

Always holds: no object is held for this, so clients' changes go on.
"""

from __future__ import annotations

from contextlib import nullcontext

import trio

from sheepfs.core.errors import ProtocolError, Status
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT
from sheepfs.core.wire import FLAG_YIELD, Buffer, Header
from storaged.net.server import Client
from storaged.replica.batch_format import decode_request, encode_reply
from storaged.replica.gate import Refusal
from storaged.replica.local import Local
from storaged.replica.pacing import Pacer, Work, batch_cost, objects_in_piece
from storaged.replica.requests import Requests
from storaged.store.rows import PeerCopy

HELD_PATIENCE_S = 0.1
"""How long a batch waits for held objects. That is enough for a write, but not for a repair."""


class BatchSource:
    """Answers the requests of `storaged.recovery.batches`."""

    def __init__(self, local: Local, requests: Requests, pacer: Pacer) -> None:
        self._store = local.store
        self._gate = local.gate
        self._requests = requests
        self._pacer = pacer

    def pull_many(self, client: Client, header: Header, payload: Buffer) -> None:
        """Send the changes of the request's first objects, with up to `span` blocks of data."""
        self._gate.check_sync(header)
        if not 0 < header.span <= BLOCKS_PER_OBJECT:
            raise Refusal(Status.BAD_REQUEST, f"a batch asks for 1 to {BLOCKS_PER_OBJECT} blocks")
        try:
            copies = decode_request(payload)
        except ProtocolError as error:
            raise Refusal(Status.BAD_REQUEST, str(error)) from error
        for copy in copies:
            self._gate.check_object(header._replace(oid=copy.oid))
        client.hold(header.length)
        self._requests.answer(client, header, self._answer, copies)

    async def _answer(self, client: Client, header: Header, copies: list[PeerCopy]) -> None:
        try:
            client.reply(header, await self._export(header, copies))
        finally:
            client.hold(-header.length)

    async def _export(self, header: Header, copies: list[PeerCopy]) -> bytes:
        size = header.span * BLOCK_SIZE
        if is_paced := header.flags & FLAG_YIELD:
            size = min(size, self._pacer.piece_bytes(Work.SERVE))
            copies = copies[: objects_in_piece(size)]
        declined = await self._unfit(copies)
        cost = batch_cost(len(copies), size)
        async with self._pacer.piece(Work.SERVE, cost) if is_paced else nullcontext():
            self._gate.check_sync(header)
            found = await self._store.changes(copies, size // BLOCK_SIZE)
        answers = [None if copies[n].oid in declined else each for n, each in enumerate(found)]
        return encode_reply(copies, answers)

    async def _unfit(self, copies: list[PeerCopy]) -> set[int]:
        """Return the objects that are damaged here, or stay held: they may be replaced soon."""
        unfit, deadline = set(), trio.current_time() + HELD_PATIENCE_S
        for oid, _, _ in copies:
            if self._requests.is_held(oid):
                with trio.move_on_at(deadline):
                    await self._requests.until_free(oid)
            entry = self._store.get(oid)
            if self._requests.is_held(oid) or (entry and entry.damaged):
                unfit.add(oid)
        return unfit
