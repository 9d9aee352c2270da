"""Comparing copies: what peers, holders and tools ask to learn whether copies are equal."""

from __future__ import annotations

import json
import logging
from contextlib import suppress
from itertools import compress, islice
from operator import ne

import trio
from xxhash import xxh3_128_hexdigest

from sheepfs.core.errors import CorruptError, SheepError, Status
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE, describe_oid
from sheepfs.core.wire import (
    FLAG_FORWARD,
    FLAG_ORIGINS,
    FLAG_PACKS,
    FLAG_SALVAGE,
    FLAG_YIELD,
    MOST_STAT_IDS,
    NOT_COMPARED,
    STAT_ID,
    STAT_ROW,
    Buffer,
    Header,
    Op,
)
from storaged.net.server import Client
from storaged.replica import comparison
from storaged.replica.fences import Fences
from storaged.replica.gate import Refusal, Role, check_token
from storaged.replica.layouts import Layout
from storaged.replica.local import Local
from storaged.replica.pacing import Pacer, Work
from storaged.replica.requests import Requests
from storaged.replica.resync_from_peer import SMALL
from storaged.replica.trust import Trust
from storaged.store.doubts import Doubts
from storaged.store.entry import StoredObject
from storaged.store.format import SUMS, TABLE_SIZE
from storaged.store.tables import extents_of, sums_of

log = logging.getLogger(__name__)

AWAIT_S = 0.5
"""How long STAT waits for a version."""


class Comparing:
    """STAT, EXTENTS, SUMS, LAYOUT, PULL, ADOPT, VOUCH, REPAIR and LIST.

    `awaited`: objects for which a peer's STAT waits for a change.
    """

    def __init__(
        self,
        local: Local,
        requests: Requests,
        trust: Trust,
        pacer: Pacer,
        fences: Fences,
    ) -> None:
        self.awaited: dict[int, trio.Event] = {}
        self._local = local
        self._store = local.store
        self._gate = local.gate
        self._requests = requests
        self._trust = trust
        self._pacer = pacer
        self._fences = fences
        self._lists = trio.Lock()

    def _entry(self, oid: int) -> StoredObject:
        entry = self._store.get(oid)
        if entry is None:
            raise Refusal(Status.NOT_FOUND, f"{describe_oid(oid)} is not here")
        return entry

    def stat(self, client: Client, header: Header, payload: Buffer) -> None:
        """STAT: wait for the requested version; reply with the version and an optional digest."""
        check_token(header, self._fences.tokens)
        if payload:
            client.reply(header, self._versions(header, payload))
            return
        self._gate.check_sync(header)
        entry = self._store.get(header.oid)
        if (entry.version if entry else 0) < header.version:
            self._requests.answer(client, header, self._stat_in_time)
            return
        entry = self._entry(header.oid)
        if header.flags:
            self._requests.answer(client, header, self._stat_with_digest, hold=True)
        else:
            client.reply(header, version=entry.version, span=entry.lineage)

    def _versions(self, header: Header, ids: Buffer) -> bytes:
        """Return a row for each id. It is zero if the object is missing, or cannot be told now."""
        if len(ids) % STAT_ID.size or len(ids) > MOST_STAT_IDS * STAT_ID.size:
            raise Refusal(Status.BAD_REQUEST, f"a STAT carries up to {MOST_STAT_IDS} object ids")
        oids = (oid for (oid,) in STAT_ID.iter_unpack(ids))
        return b"".join(STAT_ROW.pack(*self._stamps(header, oid)) for oid in oids)

    def _stamps(self, header: Header, oid: int) -> tuple[int, int]:
        if self._requests.is_held(oid) or not self._passes_gate(header, oid):
            return 0, 0
        if not self._local.is_in_sync(oid):
            # What is on its way here may be older than the last write of a holder that died.
            self._local.joins.of(oid).void(oid)
            return NOT_COMPARED
        entry = self._store.get(oid)
        return (entry.version, entry.lineage) if entry else (0, 0)

    def _passes_gate(self, header: Header, oid: int) -> bool:
        gate = self._gate
        pool, pg = group = gate.place_of(oid)
        if header.epoch == gate.map.epoch and group in gate.serving:
            return True
        try:
            gate.check(header._replace(oid=oid, pool=pool, pg=pg))
        except Refusal:
            return False
        return True

    async def _stat_in_time(self, client: Client, header: Header) -> None:
        """Wait, with a timeout, for a change that the peer has and that is still in flight."""
        with trio.move_on_after(AWAIT_S):
            while self._local.version(header.oid) < header.version:
                await self.awaited.setdefault(header.oid, trio.Event()).wait()
        self.arrived(header.oid)  # Other waiters check again, too.
        self._requests.handle(client, header._replace(version=0), b"")

    def arrived(self, oid: int) -> None:
        """Wake the tasks that wait for a change of an object."""
        event = self.awaited.pop(oid, None)
        if event is not None:
            event.set()

    async def _stat_with_digest(self, client: Client, header: Header) -> None:
        """Reply with a digest of the data on disk, not of the table."""
        digests = await self._local.packs.read(comparison.digests, header.oid)
        entry = self._store.get(header.oid)
        version, lineage = (entry.version, entry.lineage) if entry else (0, 0)
        body = json.dumps({"digest": xxh3_128_hexdigest(digests), "lineage": lineage}).encode()
        client.reply(header, body, version=version, span=lineage)

    def tables(self, client: Client, header: Header, payload: Buffer) -> None:
        """EXTENTS: which blocks hold data. SUMS: their checksums. LAYOUT: where they lie."""
        check_token(header, self._fences.tokens)
        self._gate.check_sync(header)
        oid = header.oid
        entry, table = self._entry(oid), self._store.table_now(oid)
        if header.op == Op.LAYOUT:
            layout = Layout.of(table, with_origins=bool(header.flags & FLAG_ORIGINS))
            body = layout.encode(with_packs=bool(header.flags & FLAG_PACKS))
        else:
            body = sums_of(table) if header.op == Op.SUMS else extents_of(table)
        client.reply(header, body, version=entry.version, span=entry.lineage)

    def pull(self, client: Client, header: Header, payload: Buffer) -> None:
        """PULL: a peer sends the hashes of its blocks and gets those that differ, in a range."""
        self._gate.check_sync(header)
        end = header.offset + (header.span or OBJECT_SIZE)
        if (header.offset | end) % BLOCK_SIZE or end > OBJECT_SIZE:
            raise Refusal(Status.BAD_REQUEST, "a pull with an invalid block range")
        if len(payload) != TABLE_SIZE:
            raise Refusal(Status.BAD_REQUEST, "a pull carries 8192 bytes of block hashes")
        self._entry(header.oid)
        if header.flags & FLAG_YIELD:
            # No hold, so clients' changes continue: a throttled peer pulls those afterwards.
            self._requests.answer(client, header, self._export_in_turn, bytes(payload))
        else:
            export = self._export_what_is_left if header.flags & FLAG_SALVAGE else self._export
            self._requests.answer(client, header, export, bytes(payload), hold=True)

    async def _export_what_is_left(self, client: Client, header: Header, hashes: bytes) -> None:
        """Try to repair this copy before a peer takes its damage over.

        Once that peer is in sync, a former member sets aside what may be the only good copy.
        """
        await self._trust.resyncer.repair_from_any_node(header.oid)
        await self._export(client, header, hashes)

    async def _export_in_turn(self, client: Client, header: Header, hashes: bytes) -> None:
        async with self._pacer.piece(Work.SERVE, self._pacer.piece_bytes(Work.SERVE)):
            piece = await self._first_piece(header, hashes)
            self._gate.check_sync(header)
            await self._export(client, piece, hashes)

    async def _first_piece(self, header: Header, hashes: bytes) -> Header:
        """Shorten a pull's range, if `prev` allows it, to as many differing blocks as both take."""
        most = min(header.prev, self._pacer.piece_bytes(Work.SERVE) // BLOCK_SIZE)
        if 0 < most < header.span // BLOCK_SIZE:
            first, unpack = header.offset // BLOCK_SIZE, SUMS[BLOCKS_PER_OBJECT].unpack
            with suppress(CorruptError):  # The export tells.
                ours = (await self._store.table(header.oid)).checksums
                differs = map(ne, ours[first:], unpack(hashes)[first:])
                starts = compress(range(0, header.span, BLOCK_SIZE), differs)
                return header._replace(span=next(islice(starts, most, None), header.span))
        return header

    async def _export(self, client: Client, header: Header, hashes: bytes) -> None:
        """Send the blocks that differ, and where their range ends."""
        first = header.offset // BLOCK_SIZE
        end = first + (header.span or OBJECT_SIZE) // BLOCK_SIZE
        salvage = bool(header.flags & FLAG_SALVAGE)
        found = await self._local.packs.read(
            comparison.difference, header.oid, hashes, range(first, end), salvage
        )
        is_slow = found.buffer is None and sum(map(len, found.blocks)) > SMALL
        body = await trio.to_thread.run_sync(found.encode) if is_slow else found.encode()
        client.reply(
            header, body, version=found.version, span=found.lineage, offset=end * BLOCK_SIZE
        )

    def adopt(self, client: Client, header: Header, payload: Buffer) -> None:
        """ADOPT: a PULL by a sync member that has less than this node, which need not be one.

        Without hashes, it stands for LAYOUT.
        """
        if len(payload) not in (0, TABLE_SIZE) or header.offset or header.span:
            raise Refusal(Status.BAD_REQUEST, "an adoption carries the hashes of all blocks")
        if not self._gate.is_known or header.epoch > self._gate.map.epoch:
            raise Refusal(Status.BUSY, f"this node only knows epoch {self._gate.map.epoch}")
        if self._local.directory.is_behind:
            raise Refusal(
                Status.BUSY, "this node is behind, so its copies cannot be used for a resync"
            )
        self._requests.answer(client, header, self._hand_over, bytes(payload))

    async def _hand_over(self, client: Client, header: Header, hashes: bytes) -> None:
        """Answer even if the object is held: it may be held to wait for the node that asks."""
        oid = header.oid
        if self._entry(oid).version < header.version:
            raise Refusal(Status.NOT_FOUND, f"{describe_oid(oid)} is older here")
        if hashes:
            await self._export(client, header, hashes)
        else:
            table = await self._store.table(oid)
            layout = Layout.of(table, with_origins=bool(header.flags & FLAG_ORIGINS))
            client.reply(header, layout.encode(with_packs=False))

    def vouch(self, client: Client, header: Header, payload: Buffer) -> None:
        """VOUCH: a peer has blocks in doubt. Any copy may answer, held or not, member or not.

        Without doubts, it asks for this copy's table.
        """
        if not payload:
            self._requests.answer(client, header, self._vote)
            return
        doubts = Doubts.decode(header.version, header.span, payload)
        self._requests.answer(client, header, self._vouch_for, doubts)

    async def _vote(self, client: Client, header: Header) -> None:
        found = await comparison.ballot(self._local.store, header.oid)
        # The header of a new object has the version of its first write, but not yet its blocks.
        if found is None or not found.blocks:
            client.reply(header, version=found.version if found else 0)
        else:
            client.reply(header, found.table, version=found.version, span=found.lineage)

    async def _vouch_for(self, client: Client, header: Header, doubts: Doubts) -> None:
        found = await self._local.packs.read(comparison.vouch, header.oid, doubts)
        client.reply(header, found.encode(), version=found.version, span=found.lineage)

    def repair(self, client: Client, header: Header, payload: Buffer) -> None:
        """REPAIR: this copy is missing, bad or behind: resync it from node `span` (0: from any)."""
        check_token(header, self._fences.tokens)
        self._gate.check(header)
        self._gate.check_object(header)
        if header.version:
            self._requests.answer(client, header, self._expect)
        else:
            self._requests.answer(client, header, self._repair, hold=True)

    async def _expect(self, client: Client, header: Header) -> None:
        await self._trust.expect(header.oid, header.version)
        client.reply(header)

    async def _repair(self, client: Client, header: Header) -> None:
        oid = header.oid
        is_missing = self._store.get(oid) is None
        exact = not header.flags & FLAG_FORWARD
        is_holders = exact and header.span  # Only a holder asks so.
        if is_holders:
            self._local.awaited.add(oid)
        try:
            await self._trust.resyncer.resync(oid, header.span or None, exact=exact)
        except SheepError:
            join = self._local.joins.of(oid)
            if not exact or join.is_complete or not self._local.joins.is_current(join):
                raise
            # The holder need not wait: this copy does not count as in sync before it was copied.
            join.lack(oid)
            is_missing = False
        finally:
            self._local.awaited.discard(oid)
        if is_missing:
            self._local.counters.restored_objects += 1
            log.error("%s: was missing here; restored from a peer", describe_oid(oid))
        # The check refuses if the group has changed meanwhile. A mere promotion passes it.
        is_source = is_holders and self._gate.check(header) is Role.SYNC
        if is_source and header.epoch < self._gate.map.epoch:
            # The newer map may have made this node a source, for a node that took the old copy.
            raise Refusal(Status.STALE_EPOCH, "the holder has to compare the copies again")
        client.reply(header, version=self._local.version(oid))

    def list(self, client: Client, header: Header, payload: Buffer) -> None:
        """LIST: objects and versions of a group (docs/internals/wire.md); of pool 0: the fences."""
        if header.pool:
            self._requests.answer(client, header, self._list)
        else:
            self._fences.list(client, header)

    async def _list(self, client: Client, header: Header) -> None:
        """Build one list at a time, so that a burst of them does not stall the loop."""
        async with self._lists:
            self._gate.check_sync(header)
            found = self._store.list(
                header.pool, header.pg,
                layer=header.version, least=header.prev, most=header.span or None,
            )  # fmt: skip
            rows = [[o.oid, o.version, o.lineage, int(o.damaged), o.allocated] for o in found]
            for row in rows if header.flags & FLAG_PACKS else ():
                row += self._store.packs_of(row[0])
            client.reply(header, json.dumps(rows, separators=(",", ":")).encode())
