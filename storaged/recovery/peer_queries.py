"""PEER: what a node has of a group, whether it is a `sync` member or not.

The replies keep the shape that release 64228979 reads (docs/internals/wire.md).
"""

from __future__ import annotations

from typing import NamedTuple

from sheepfs.core.errors import MALFORMED, ProtocolError, Status
from sheepfs.core.splitting import Group
from sheepfs.core.wire import FLAG_PACKS, Buffer, Header, Op
from sheepfs.net.link import Link
from sheepfs.net.object_lists import PIECE, TIMEOUT_S
from storaged.net.server import Client
from storaged.replica.gate import Refusal
from storaged.replica.replica import Replica


class Holdings(NamedTuple):
    """What a node has of a group: each object's version, and the packs that they name."""

    is_behind: bool
    versions: dict[int, int]
    packs: set[int]
    lineages: dict[int, int]
    """Only of the objects whose lineage is not 0."""


async def holdings_of(link: Link, group: Group, epoch: int) -> Holdings:
    """Ask a node what it has of a group. Raises SheepError, as `Link.call`."""
    found, least = Holdings(False, {}, set(), {}), 0
    while True:
        reply = await link.call_json(
            Op.PEER, pool=group[0], pg=group[1], epoch=epoch, prev=least, flags=FLAG_PACKS,
            timeout_s=TIMEOUT_S,
        )  # fmt: skip
        try:
            head, _, rows = reply
            # Release 64228979 sends neither, and reports a loss by a flag on each object.
            is_behind, lineages = head[2:4] or (False, ())
            if is_behind or any(row[2] for row in rows):
                return Holdings(True, {}, set(), {})
            found.lineages.update((int(oid), int(lineage)) for oid, lineage in lineages)
            for oid, version, _, *packs in rows:
                found.versions[int(oid)] = int(version)
                found.packs.update(map(int, packs))
        except MALFORMED as error:
            raise _bad_reply(link, error) from error
        if len(rows) < PIECE:
            return found
        least = int(rows[-1][0]) + 1


async def peering_groups(link: Link, epoch: int) -> set[Group]:
    """Ask a node which groups it is peering. Raises SheepError, as `Link.call`."""
    reply = await link.call_json(Op.PEER, epoch=epoch, timeout_s=TIMEOUT_S)
    try:
        return {(int(pool), int(pg)) for pool, pg in reply[0]}
    except MALFORMED as error:
        raise _bad_reply(link, error) from error


def _bad_reply(link: Link, error: Exception) -> ProtocolError:
    return ProtocolError(f"node {link.node} sent a bad reply to PEER: {error}")


class PeerAnswers:
    """Answers both questions for this node."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica

    def handle(self, client: Client, header: Header, payload: Buffer) -> None:
        """Answer a request in a task."""
        self._replica.requests.answer(client, header, self._answer)

    async def _answer(self, client: Client, header: Header) -> None:
        gate, store, group = self._replica.gate, self._replica.store, (header.pool, header.pg)
        if not gate.is_known or header.epoch > gate.map.epoch:
            raise Refusal(Status.BUSY, f"this node only knows epoch {gate.map.epoch}")
        if any(header.epoch < split.epoch for split in gate.map.splits.values()):
            # The asker would take a child for the whole group.
            raise Refusal(Status.BUSY, f"groups were split after epoch {header.epoch}")
        if not header.pool:
            client.reply_json(header, [sorted(gate.peering), []])
            return
        count = len(gate.map.pools.get(header.pool, ()))
        if header.pg >= count:
            raise Refusal(Status.BAD_REQUEST, "there is no such group")
        is_behind = self._replica.directory.is_behind
        copies = [] if is_behind else store.list(*group, least=header.prev, most=PIECE)
        rows = [[copy.oid, copy.version, 0, *store.packs_of(copy.oid)] for copy in copies]
        serves = gate.node in gate.sync_members(*group)
        lineages = [[copy.oid, copy.lineage] for copy in copies if copy.lineage]
        client.reply_json(header, [[0, [], is_behind, lineages], serves, rows])
