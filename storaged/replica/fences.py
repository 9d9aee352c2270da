"""Fencing: refusing the holders of VDIs that have been taken over (I6)."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import trio

from sheepfs.core.errors import Status
from sheepfs.core.features import UPGRADE
from sheepfs.core.fence_table import FenceTable, digest, key_of
from sheepfs.core.wire import Buffer, Header
from sheepfs.monitoring.logs import fields
from sheepfs.net.object_lists import FENCES_PIECE
from storaged.membership.hearsay import Hearsay
from storaged.net.server import Client
from storaged.replica.gate import Refusal, check_write_token
from storaged.replica.local import Local
from storaged.replica.requests import Requests

log = logging.getLogger(__name__)


class Fences:
    """The fences of one node.

    Attributes:
        table: what is refused.
        tokens: the same, VDI -> the oldest token that is accepted.
        holders: VDI -> name of the client that fenced all others, as far as this run knows.
    """

    def __init__(self, local: Local, requests: Requests, hearsay: Hearsay) -> None:
        self.table = FenceTable(local.directory.tokens())
        self.tokens = self.table.tokens
        self.holders: dict[int, str] = {}
        self._unsaved: dict[int, int] = {}
        """Fences learned from peers or etcd. On a full drive, there may be too many to save."""
        self._requested: dict[int, int] = {}
        """The unsaved fences of FENCE requests."""
        self._saving = trio.Lock()
        self._local = local
        self._requests = requests
        self._hearsay = hearsay

    def fence(self, client: Client, header: Header, payload: Buffer) -> None:
        """FENCE: from now on refuse every token of the VDI below this one, for good.

        With a `span`, the request passes on a range, which also covers so many ids below the VDI.
        """
        self._check(header)
        self._requests.answer(client, header, self._fence)

    def _check(self, header: Header) -> None:
        if not header.span:
            check_write_token(header, self.tokens)
        elif header.span >= header.vdi:
            raise Refusal(Status.BAD_REQUEST, "a range of fences cannot begin below id 1")

    async def _fence(self, client: Client, header: Header) -> None:
        key = key_of(header.vdi - header.span, header.vdi)
        if header.token > self.tokens[key]:
            await self._hearsay.check_token(client.peer, header.vdi, header.token)
        self._check(header)  # A newer holder may have come meanwhile.
        # In memory first, so that no stale write passes while the token is being synced.
        self.table.learn({key: header.token})
        self.holders[key] = client.name
        self._requested[key] = max(header.token, self._requested.get(key, 0))
        # A mount that restarts fences all its disks. Those that wait here share the next sync.
        async with self._saving:
            if key in self._requested:
                await self._save_once(self._requested)
        log.info(
            "disk %d has a new holder: older ones are refused", header.vdi,
            extra=fields(event="fence", vdi=header.vdi, token=header.token),
        )  # fmt: skip
        client.reply(header)

    def list(self, client: Client, header: Header) -> None:
        """LIST of pool 0: the fences of VDIs from `prev` on, `span` of them at most (0: all).

        The reply is empty if the sender has the same: `version` is the digest of what it has.
        """
        known_epoch = self._local.gate.map.epoch
        if header.epoch > known_epoch:
            raise Refusal(Status.BUSY, f"this node only knows epoch {known_epoch}")
        if header.offset or not self.table.has_ranges:
            piece = self.table.piece(header.prev, header.span or None)
        elif 0 < header.span <= FENCES_PIECE:
            # A daemon of 64228979 would ignore ranges. It must get an answer all the same,
            # because writes to the groups that it joins wait until it knows the fences.
            piece = self.table.piece_without_ranges(header.prev, header.span)
        else:
            raise Refusal(Status.BAD_REQUEST, UPGRADE)
        if header.version and header.version == digest(piece):
            client.reply(header)
        else:
            client.reply_json(header, piece)

    def learn(self, tokens: Mapping[int, int]) -> None:
        """Adopt a peer's fences, only in memory until `save`."""
        self._unsaved.update(self.table.learn(tokens))

    async def save(self) -> None:
        """Make learned fences durable. Raises DiskError, NoSpaceError: they stay unsaved."""
        while self._unsaved:
            await self._save_once(self._unsaved)

    async def _save_once(self, unsaved: dict[int, int]) -> None:
        tokens = dict(unsaved)
        await self._local.disk.write(self._local.directory.set_tokens, tokens)
        for vdi, token in tokens.items():
            if unsaved.get(vdi) == token:
                del unsaved[vdi]
