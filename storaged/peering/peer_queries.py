"""PEER: what nodes ask each other about a group, whether they are `sync` members or not."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any, NamedTuple

from sheepfs.core.errors import MALFORMED, ProtocolError, RetryableError, Status
from sheepfs.core.wire import FLAG_PACKS, Buffer, Header, Op
from sheepfs.net.link import Link
from sheepfs.net.object_lists import PIECE, TIMEOUT_S
from storaged.peering.evidence import Baseline, Group, Offer, Served
from storaged.peering.late_witness import LateWitnesses
from storaged.peering.peering_notes import Notes
from storaged.replica.gate import Refusal
from storaged.replica.replica import Replica
from storaged.server import Client

BASELINE_PIECE = 4000


class Holdings(NamedTuple):
    """What a node has of a group. `serves`: it is a `sync` member that is not peering."""

    served: Served
    serves: bool
    offers: dict[int, Offer]
    packs: frozenset[int] = frozenset()
    """Those that its copies name."""


class Overview(NamedTuple):
    """The groups that a node is peering, and for each group the nodes that it has baselines for."""

    peering: set[Group]
    baselines: dict[Group, list[int]]


class PeerQueries:
    """Asks and answers. Asking raises SheepError, as `Link.call`."""

    def __init__(self, replica: Replica, notes: Notes) -> None:
        self._replica = replica
        self._gate = replica.gate
        self._notes = notes
        replica.resyncer.last_copy.before_pull = LateWitnesses(replica, notes).before_pull

    async def holdings(self, node: int, group: Group) -> Holdings:
        """Return what a node has of a group."""
        link = self._replica.peers.link(node)
        offers: dict[int, Offer] = {}
        packs: set[int] = set()
        least = 0
        with _parsing(link):
            while True:
                served, serves, rows = await self._ask(link, group, prev=least, flags=FLAG_PACKS)
                for oid, version, suspect, *named in rows:
                    offers[int(oid)] = Offer(int(version), not suspect, node)
                    packs.update(map(int, named))
                if len(rows) < PIECE:
                    return Holdings(Served.parse(served), bool(serves), offers, frozenset(packs))
                least = int(rows[-1][0]) + 1

    async def overview(self, link: Link) -> Overview:
        """Return a node's overview."""
        with _parsing(link):
            peering, baselines = await self._ask(link, (0, 0))
            return Overview(
                {(pool, pg) for pool, pg in peering},
                {(pool, pg): [int(n) for n in nodes] for pool, pg, nodes in baselines},
            )

    async def baseline(self, link: Link, group: Group, node: int) -> Baseline:
        """Return the baseline that a peer keeps for a node."""
        versions: list[Any] = []
        splits = self._gate.map.splits
        with _parsing(link):
            while True:
                epoch, witnesses, rows = await self._ask(link, group, span=node, prev=len(versions))
                if self._gate.map.splits != splits:
                    raise RetryableError("groups were split meanwhile")
                versions += rows
                if len(rows) < BASELINE_PIECE:
                    return Baseline.parse(epoch, witnesses, versions)

    async def _ask(self, link: Link, group: Group, **fields: int) -> Any:
        pool, pg = group
        return await link.call_json(
            Op.PEER, pool=pool, pg=pg, epoch=self._gate.map.epoch, timeout_s=TIMEOUT_S, **fields
        )

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """PEER: see docs/internals/wire.md."""
        self._replica.requests.answer(client, header, self._answer)

    async def _answer(self, client: Client, header: Header) -> None:
        gate, notes, group = self._gate, self._notes, (header.pool, header.pg)
        if not gate.is_known or header.epoch > gate.map.epoch:
            raise Refusal(Status.BUSY, f"this node only knows epoch {gate.map.epoch}")
        if any(header.epoch < split.epoch for split in gate.map.splits.values()):
            # The asker would take a child for the whole group.
            raise Refusal(Status.BUSY, f"groups were split after epoch {header.epoch}")
        answer: Any
        if not header.pool:
            answer = list(gate.peering), [(*g, list(of)) for g, of in notes.baselines.items()]
        elif header.pg >= len(gate.map.pools.get(header.pool, ())):
            raise Refusal(Status.BAD_REQUEST, "there is no such group")
        elif header.span:
            found = notes.baselines.get(group, {}).get(header.span)
            if found is None:
                raise Refusal(Status.NOT_FOUND, "there is no such baseline")
            start = min(header.prev, len(found.versions))
            piece = islice(found.versions.items(), start, start + BASELINE_PIECE)
            answer = found.epoch, found.witnesses, list(piece)
        else:
            count = len(gate.map.pools[header.pool])
            copies = self._replica.store.list(*group, count, least=header.prev, most=PIECE)
            rows = [[copy.oid, copy.version, int(copy.suspect)] for copy in copies]
            for row in rows if header.flags & FLAG_PACKS else ():
                row += self._replica.store.packs_of(row[0])
            answer = notes.served.get(group, Served()), gate.node in gate.sync_members(*group), rows
        client.reply_json(header, answer)


@contextmanager
def _parsing(link: Link) -> Iterator[None]:
    try:
        yield
    except MALFORMED as error:
        raise ProtocolError(f"node {link.node} sent a bad reply to PEER: {error}") from error
