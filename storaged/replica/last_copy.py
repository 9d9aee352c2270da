"""Judging a copy that no `sync` member can replace, with the help of all other copies.

Always holds:
- A block of the last copy that differs from its last flush is accepted only after asking every node
  that may have a better one: all members of the group, and those that are expected back.
- Its table counts unless more copies of the same version and lineage agree on another one.
- A block that is back as it was flushed stays so, whatever further nodes have.
- A copy that may lack flushes is withheld as a whole: nothing tells which of its blocks are old.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from sheepfs.core.errors import CorruptError, RecoveringError, RetryableError, SheepError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, describe_oid
from sheepfs.core.majority import majority
from sheepfs.core.wire import Op
from sheepfs.core.withheld import seems_withheld
from sheepfs.monitoring.logs import fields
from storaged.replica.damage import OUTDATED
from storaged.replica.local import PATIENCE_S, RETRY_DELAY_S, Local
from storaged.store.doubts import Doubts
from storaged.store.entry import SUSPECT, StoredObject
from storaged.store.format import SUMS, TABLE_SIZE
from storaged.store.patch import Difference, Patch, PatchBuilder

log = logging.getLogger(__name__)

ASKED_S = 10.0
"""An object that was not requested within this time no longer counts as waited for."""


class LastCopy:
    """Verifies and repairs a node's last copies against the stale copies of other nodes.

    After a power cut of all members a group continues with the first that is back. Blocks that were
    being written there differ from their checksums, and so do damaged ones. Only the other copies
    can tell which is which, although they are no longer `sync` (storaged.store.doubts).
    """

    def __init__(self, local: Local) -> None:
        self._local = local
        self._peers = local.peers
        self.before_pull: Callable[[int], Callable[[], Awaitable[None]] | None] = lambda oid: None
        """See storaged.peering.late_witness."""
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
            f"objects ({count}) have blocks at node {self._local.gate.node} that do not match "
            f"their checksums, and node {node} may have them: start it, or remove it if it never"
            " comes back"
            for node, count in sorted(counts.items())
        ]

    async def verify(self, oid: int, *, wait_for_away: bool = True) -> Patch | None:
        """Return the patch that a held object needs before it is used; None if it needs none.

        Raises:
            RecoveringError: a node that may have the blocks is not back yet.
            CorruptError: the object is damaged, and no node has the blocks.
            DiskError: it cannot be read.
        """
        store = self._local.store
        doubts = await self._local.packs.read(
            self._local.engine.doubts, oid, await self.outvoted_by(oid)
        )
        entry = store.get(oid)
        if doubts is None or entry is None:
            return None
        builder = PatchBuilder(doubts.table)
        await self._ask_all(oid, doubts, builder, wait_for_away)
        if zeros := sorted(doubts.zeros - builder.changed):
            builder.add(Difference(0, 0, zeros, zeros, {}, ()).encode())
        patch = builder.patch(doubts.version, doubts.lineage)
        if entry.state != SUSPECT:
            if bad := sorted(doubts.blocks - patch.differs):
                raise CorruptError(
                    f"{describe_oid(oid)}: no node has a good copy of the damaged blocks", bad
                )
        elif not _changes(patch, doubts.table):
            return None
        log.warning(
            "%s: blocks that differ from the last flush are restored",
            describe_oid(oid),
            extra=fields(event="settled", object=describe_oid(oid)),
        )  # fmt: skip
        return patch

    async def is_outdated(self, oid: int) -> bool:
        """Return whether a suspect lacks flushes, or may do so and has no witness."""
        directory, entry = self._local.store.directory, self._local.store.get(oid)
        if entry is None or entry.state != SUSPECT:
            return False
        # With a final entry it is withheld already, except for what was written since.
        noted = self._local.damage.get(oid, OUTDATED)
        needs_witness = oid in directory.lost_flushes or bool(noted and not noted.is_final)
        return needs_witness and not await self._has_witness(entry)

    async def _has_witness(self, own: StoredObject) -> bool:
        """Return whether a member has this version with a good table, which a lost log voids.

        Raises RetryableError: one cannot tell now. Its good copy would become withheld too.
        """
        gate = self._local.gate
        silent: RetryableError | None = None
        for node in sorted(set(gate.group_of(own.oid).members) - {gate.node}):
            try:
                header, table = await self._peers.ask(self._peers.link(node), Op.VOUCH, own.oid)
                if header.version == own.version and not seems_withheld(bytes(table)):
                    return True
            except RetryableError as error:
                silent = error
            except SheepError:
                continue
        if silent is not None:
            raise silent
        return False

    async def outvoted_by(self, oid: int) -> bytes:
        """Return the table that wins against that of a held object; empty if none does.

        Nobody is waited for: peering has done that.
        """
        local = self._local
        group = local.gate.group_of(oid)
        others = sorted({*group.members, *group.away} - {local.gate.node})
        if len(others) < 2:
            return b""
        own = await local.engine.ballot(oid)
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

    async def _ask_all(
        self, oid: int, doubts: Doubts, builder: PatchBuilder, wait_for_away: bool
    ) -> None:
        """Ask the members, and those expected back, until nothing is in doubt any more.

        Raises RecoveringError: one is not back yet.
        """
        gate = self._local.gate
        versions = {gate.node: 0}
        give_up = trio.current_time() + PATIENCE_S
        while True:
            group = gate.group_of(oid)
            for node in [n for n in group.members if n not in versions]:
                version = await self._ask(node, oid, doubts, builder)
                if version is not None:
                    versions[node] = version
                    doubts = doubts.without_restored(builder.digests, builder.changed)
                    if doubts.found and not doubts.is_behind(version):
                        # Content that two disks agree on is valid: let the next node match it, too.
                        doubts = doubts._replace(found=(*doubts.found, builder.digests))
            away = group.away if wait_for_away else ()
            missing = [node for node in (*group.members, *away) if node not in versions]
            if not missing or doubts.blocks - doubts.zeros <= builder.changed:
                self._waiting.pop(oid, None)
                return
            if trio.current_time() > give_up:
                self._waiting[oid] = (trio.current_time(), missing)
                raise RecoveringError(
                    f"{describe_oid(oid)}: blocks do not match their checksums, and node"
                    f" {', '.join(map(str, missing))} may have them: it is waited for until it is"
                    " back, given up or removed"
                )
            with trio.move_on_after(RETRY_DELAY_S):
                await self._local.map_changed.wait()

    async def _ask(self, node: int, oid: int, doubts: Doubts, builder: PatchBuilder) -> int | None:
        """Add what a node can vouch for; return the version it has, or None without an answer."""
        try:
            header, body = await self._peers.ask(
                self._peers.link(node), Op.VOUCH, oid, doubts.encode(),
                version=doubts.version, span=doubts.lineage,
            )  # fmt: skip
            await trio.to_thread.run_sync(partial(builder.add, body, keep_good=True))
        except RetryableError as error:
            log.debug("%s: node %d cannot tell yet: %s", describe_oid(oid), node, error)
            return None
        except SheepError as error:
            log.debug("%s: node %d knows nothing of it: %s", describe_oid(oid), node, error)
            return 0
        return header.version


def _changes(patch: Patch, table: bytes) -> bool:
    """Return whether a patch changes a copy with these checksums."""
    ours, theirs = (SUMS[BLOCKS_PER_OBJECT].unpack(sums) for sums in (table, patch.table))
    return any(ours[i] != theirs[i] for i in patch.differs)
