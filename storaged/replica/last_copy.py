"""Repairing a copy that no `sync` member can replace, with the help of all other copies.

If a joining member has applied a write that waits for the repair, the last copy is not repaired
block by block. It adopts that member's copy instead (storaged.replica.resync_from_peer).

Always holds:
- A bad block of the last copy is given up only after asking every node that may have a good one:
  all members of the group, and those that are expected back. All other running nodes are then
  asked briefly, and are believed only by a block's checksum.
- Its table counts unless more copies of the same version and lineage agree on another one.
- A block that is back as it was flushed stays so, whatever further nodes have.
"""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import suppress
from functools import partial

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import CorruptError, RecoveringError, RetryableError, SheepError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, describe_oid
from sheepfs.core.majority import majority
from sheepfs.core.wire import Op
from sheepfs.monitoring.logs import fields
from sheepfs.runtime.tasks import gather
from storaged.replica import comparison
from storaged.replica.local import PATIENCE_S, RETRY_DELAY_S, Local
from storaged.store.doubts import Doubts
from storaged.store.format import SUMS, TABLE_SIZE, block_sum
from storaged.store.patch import Difference, Patch, PatchBuilder

log = logging.getLogger(__name__)

ASKED_S = 10.0
"""An object that was not requested within this time no longer counts as waited for."""
ASK_ALL_S = 1.0
"""Far less than a peer waits for its PULL, so that a silent node cannot hold up a resync."""


class LastCopy:
    """Verifies and repairs a node's last copies against the stale copies of other nodes.

    After an outage a group has one `sync` member until the others have rejoined. If that member has
    a bad block, they may well have a good one (storaged.store.doubts).
    """

    def __init__(self, local: Local) -> None:
        self._local = local
        self._peers = local.peers
        self._waiting: dict[int, tuple[float, list[int]]] = {}
        """Object -> when it was asked for last, and the nodes that it waits for."""

    def waits(self) -> list[str]:
        """Describe the objects that wait for absent nodes (I12)."""
        now = trio.current_time()
        self._waiting = {
            oid: (at, nodes) for oid, (at, nodes) in self._waiting.items() if now - at < ASKED_S
        }
        counts = Counter(node for _, nodes in self._waiting.values() for node in nodes)
        return [
            f"objects ({count}) have blocks at node {self._local.gate.node} that do not match"
            f" their checksums, and node {node} may have good copies: start it, or remove it if it"
            " never comes back"
            for node, count in sorted(counts.items())
        ]

    async def verify(self, oid: int) -> Patch | None:
        """Return the patch that a held object needs before it is used; None if it needs none.

        Raises:
            RecoveringError: a node that may have the blocks is not back yet.
            CorruptError: the object is damaged, and no node has the blocks.
            DiskError: it cannot be read.
        """
        store = self._local.store
        doubts = await self._local.packs.read(comparison.doubts, oid, await self.outvoted_by(oid))
        entry = store.get(oid)
        if doubts is None or entry is None:
            return None
        builder = PatchBuilder(doubts.table)
        await self._ask_all(oid, doubts, builder)
        if zeros := sorted(doubts.zeros - builder.changed):
            builder.add(Difference(0, 0, zeros, zeros, {}, ()).encode())
        patch = builder.patch(doubts.version, doubts.lineage)
        if bad := sorted(doubts.blocks - patch.differs):
            raise CorruptError(
                f"{describe_oid(oid)}: no node has a good copy of the damaged blocks", bad
            )
        log.warning(
            "%s: blocks that differ from the last flush are restored",
            describe_oid(oid),
            extra=fields(event="settled", object=describe_oid(oid)),
        )  # fmt: skip
        return patch

    async def from_any_node(self, oid: int) -> Patch | None:
        """Return a patch with the bad blocks of a held object that any running node can supply.

        A node that has left the group may still have its copy, perhaps in quarantine. The map does
        not name that node, so all are asked. None if nothing was found. Raises SheepError.
        """
        local = self._local
        doubts = await local.packs.read(comparison.doubts, oid, b"")
        if doubts is None:
            return None
        bad, sums = doubts.blocks, SUMS[BLOCKS_PER_OBJECT].unpack(doubts.table)
        found: dict[int, memoryview] = {}

        async def ask(node: int) -> None:
            reply = PatchBuilder(doubts.table)
            await self._ask(node, oid, doubts, reply)
            sent = reply.patch(doubts.version, doubts.lineage).content()
            for n in bad.intersection(sent):
                if (data := sent[n]) is not None and block_sum(data) == sums[n]:
                    found[n] = data

        up = [n.id for n in local.gate.map.nodes.values() if n.state is not NodeState.DOWN]
        with trio.move_on_after(ASK_ALL_S):
            await gather(ask, [node for node in up if node != local.gate.node])
        if not found:
            return None
        changed, zeros = sorted(found.keys() | doubts.zeros), sorted(doubts.zeros)
        still_bad = {n: sums[n] for n in sorted(bad.difference(changed))}
        blocks = [found[n] for n in sorted(found)]
        builder = PatchBuilder(doubts.table)
        builder.add(Difference(0, 0, changed, zeros, still_bad, blocks).encode())
        log.warning("%s: %d bad blocks are restored by checksum", describe_oid(oid), len(found))
        return builder.patch(doubts.version, doubts.lineage)

    async def outvoted_by(self, oid: int) -> bytes:
        """Return the table that wins against that of a held object; empty if none does.

        Nobody is waited for: peering has done that.
        """
        local = self._local
        group = local.gate.group_of(oid)
        others = sorted({*group.members, *group.away} - {local.gate.node})
        if len(others) < 2:
            return b""
        own = await comparison.ballot(local.store, oid)
        if own is None or not own.version:
            return b""
        tables, state = [own.table], (own.version, own.lineage)
        for node in others:
            with suppress(SheepError):
                header, table = await self._peers.ask(self._peers.link(node), Op.VOUCH, oid)
                if (header.version, header.span) == state and len(table) == TABLE_SIZE:
                    tables.append(bytes(table))
            if 2 * tables.count(own.table) > len(others):
                break
        agreed = majority(tables)
        return agreed if agreed and agreed != own.table else b""

    async def _ask_all(self, oid: int, doubts: Doubts, builder: PatchBuilder) -> None:
        """Ask the members, and those expected back, until nothing is in doubt any more.

        Raises RecoveringError: one is not back yet.
        """
        gate = self._local.gate
        asked = {gate.node}
        give_up = trio.current_time() + PATIENCE_S
        while True:
            group = gate.group_of(oid)
            for node in [n for n in group.members if n not in asked]:
                if await self._ask(node, oid, doubts, builder):
                    asked.add(node)
                    doubts = doubts.without_restored(builder.digests, builder.changed)
            missing = [node for node in (*group.members, *group.away) if node not in asked]
            if not missing or doubts.blocks - doubts.zeros <= builder.changed:
                self._waiting.pop(oid, None)
                return
            if trio.current_time() > give_up:
                self._waiting[oid] = (trio.current_time(), missing)
                raise RecoveringError(
                    f"{describe_oid(oid)}: blocks do not match their checksums, and node"
                    f" {', '.join(map(str, missing))} may have good copies: requests wait until"
                    " that node is back, given up or removed"
                )
            with trio.move_on_after(RETRY_DELAY_S):
                await self._local.map_changed.wait()

    async def _ask(self, node: int, oid: int, doubts: Doubts, builder: PatchBuilder) -> bool:
        """Add what a node can vouch for; return whether it has answered."""
        try:
            _, body = await self._peers.ask(
                self._peers.link(node), Op.VOUCH, oid, doubts.encode(),
                version=doubts.version, span=doubts.lineage,
            )  # fmt: skip
            await trio.to_thread.run_sync(partial(builder.add, body, keep_good=True))
        except RetryableError as error:
            log.debug("%s: node %d cannot tell yet: %s", describe_oid(oid), node, error)
            return False
        except SheepError as error:
            log.debug("%s: node %d knows nothing of it: %s", describe_oid(oid), node, error)
        return True
