"""Resync: making this node's copy of an object equal to a sync member's.

Always holds:
- The source is a `sync` member of the group's current epoch, never this node's own memory of who
  had what (I8). There are two exceptions: a member that is peering adopts another node's copy, and
  so may a damaged last copy (`_catch_up`).
- After an outage, a returning node keeps in quarantine what an older version replaces (I4).
  A node that an operator had given up keeps all that is replaced (given_up.py).
- A copy is patched block by block until it equals the source's at one version of it.
- A copy is in sync only if it has every change that this node acknowledged (`Join.missed`), unless
  all sync members have undone it.
- It goes on naming only those packs that the source names, too: the others may be gone (C4).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from functools import partial

import trio

from sheepfs.core.errors import (
    CorruptError,
    ObjectNotFoundError,
    RecoveringError,
    RetryableError,
    SheepError,
    ShortageError,
    UnreachableError,
)
from sheepfs.core.geometry import describe_oid
from sheepfs.core.wire import FLAG_ORIGINS, FLAG_PACKS, FLAG_SALVAGE, Header, Op
from sheepfs.monitoring.logs import fields
from sheepfs.net.link import Link
from storaged.replica import comparison
from storaged.replica.gate import Refusal, check_write_token
from storaged.replica.last_copy import ASKED_S as ASKED_S
from storaged.replica.last_copy import LastCopy
from storaged.replica.layouts import Layout
from storaged.replica.layouts import decode_layout as decode_layout
from storaged.replica.layouts import encode_layout as encode_layout
from storaged.replica.local import PATIENCE_S, RETRY_DELAY_S, Local
from storaged.replica.requests import Requests
from storaged.replica.segment_sharing import SegmentSharing
from storaged.store.entry import Place, StoredObject
from storaged.store.format import EMPTY_TABLE
from storaged.store.patch import Patch, PatchBuilder
from storaged.store.waiting import when_ready

log = logging.getLogger(__name__)

MISSED_EVERY_S = 0.002
"""How often a sync member is polled for a change that is in flight to it."""
SMALL = 516 << 10
"""Replies up to a paced piece and its bitmaps are joined in the loop: a thread takes longer."""


class Resyncer:
    """Resyncs objects that a request waits for.

    `asking`: held objects that are being requested from other nodes.
    """

    def __init__(
        self, local: Local, requests: Requests, rebaser: SegmentSharing, tokens: Mapping[int, int]
    ) -> None:
        self.asking: set[int] = set()
        self.last_copy = LastCopy(local)
        self._local = local
        self._gate = local.gate
        self._peers = local.peers
        self._requests = requests
        self._rebaser = rebaser
        self._tokens = tokens

    async def resync(self, oid: int, source: int | None = None, *, exact: bool = True) -> None:
        """Make the copy of a held object equal to a sync member's (`source`'s, if given).

        The last copy has no source: it is repaired with whatever blocks other nodes have.

        Durability: none until the next flush. Ordering: the caller holds the object.

        Args:
            exact: take the copy of `source` even if it is older.

        Raises:
            SheepError: no sync member supplied its copy (the last error).
        """
        give_up = trio.current_time() + PATIENCE_S
        self.asking.add(oid)
        try:
            while (problem := await self.try_once(oid, source, exact=exact)) is not None:
                if not isinstance(problem, RetryableError) or trio.current_time() > give_up:
                    raise problem
                with trio.move_on_after(RETRY_DELAY_S):
                    await self._local.map_changed.wait()
        finally:
            self.asking.discard(oid)

    async def try_once(
        self, oid: int, source: int | None = None, *, exact: bool = False
    ) -> SheepError | None:
        """Try each sync member (or only `source`) once; return the last error, None on success.

        If all copies are damaged, a joining node salvages the good blocks of one: they need their
        second copy, and the group's other objects must not wait.

        Raises SheepError: a retry cannot help.
        """
        group = self._gate.group_of(oid)
        own = self._local.store.get(oid)
        if source is None and own is not None and group.sync == (self._gate.node,):
            return await self._repair_last_copy(own)
        others = [node for node in group.sync if node != self._gate.node]
        if source is not None and source not in others:
            return UnreachableError(f"node {source} is not a sync member of the group")
        problem: SheepError = ObjectNotFoundError("the group has no other sync member")
        damaged: list[int] = []
        lacking: list[int] = []
        for node in others if source is None else [source]:
            try:
                await self._copy_from(node, oid, exact=exact and source is not None)
                return None
            except ShortageError as error:
                return error  # This node is full, so another source cannot help.
            except CorruptError as error:
                problem = error
                damaged.append(node)
            except ObjectNotFoundError as error:
                problem = error
                lacking.append(node)
            except SheepError as error:
                problem = error
        if source is None and own is not None and self._gate.node in group.sync:
            no_member_can_help = len(damaged) + len(lacking) == len(others)
            is_whole = no_member_can_help and await self.repair_from_any_node(oid)
            return None if is_whole else problem
        if self._gate.node not in group.joining or group.away or damaged != others:
            return problem  # A node that is expected back may have what the others lack.
        try:
            await self._copy_from(damaged[0], oid, flags=FLAG_SALVAGE)
        except SheepError as error:
            return error
        # The source may have found its bad blocks on a former member.
        if (own := self._local.store.get(oid)) is None or own.damaged:
            log.error(
                "%s: no copy is whole; kept the good blocks of one", describe_oid(oid),
                extra=fields(event="salvaged", object=describe_oid(oid), node=damaged[0]),
            )  # fmt: skip
        return None

    async def _copy_from(self, node: int, oid: int, *, exact: bool = False, flags: int = 0) -> None:
        transfer = Transfer(self._local, self._requests, self._rebaser, self._peers.link(node), oid)
        await transfer.begin()
        try:
            header, _ = await transfer.ask(flags)
        except ObjectNotFoundError:
            await transfer.remove_here()
            raise
        await transfer.finish(header, exact=exact)

    async def adopt(
        self, oid: int, node: int, version: int, flags: int, unpack: bool, check: Callable[[], None]
    ) -> Patch:
        """Make a held object equal to any node's copy of at least this version; return the patch.

        With `unpack`, its own packs count for nothing. `check` is as for `Local.patch`.

        Durability: none until the next flush.
        Raises ObjectNotFoundError: that node has none; other SheepErrors as `Link.call`.
        """
        local = self._local
        builder = PatchBuilder(
            await local.packs.read(comparison.digests, oid, {} if unpack else None)
        )
        header, body = await self._peers.ask(
            self._peers.link(node), Op.ADOPT, oid, builder.digests, version=version, flags=flags
        )
        if header.version < version:
            raise ObjectNotFoundError(f"{describe_oid(oid)} was rolled back at node {node}")
        await trio.to_thread.run_sync(builder.add, body)
        patch = builder.patch(header.version, header.span)
        await local.patch(oid, patch, check=check)
        await self._rebaser.share(oid, patch, partial(self._sources_at, node, oid))
        return patch

    async def _sources_at(self, node: int, oid: int) -> Layout:
        """Return what any node's copy inherits from objects. Raises as `Link.call`."""
        _, body = await self._peers.ask(self._peers.link(node), Op.ADOPT, oid, flags=FLAG_ORIGINS)
        return Layout.decode(body)

    async def _repair_last_copy(self, own: StoredObject) -> SheepError | None:
        """Repair the last copy with blocks from other nodes; return the error if that fails."""
        # Tried before `verify`, which may wait long for a node that is away.
        if await self._catch_up(own.oid):
            return None
        try:
            better = await self.last_copy.verify(own.oid)
            if better is not None:
                await self._local.patch(own.oid, better)
                self._local.counters.repaired_blocks += len(better.differs)
        except SheepError as error:
            if isinstance(error, CorruptError) and await self.repair_from_any_node(own.oid):
                return None
            # Try again: a write may have reached this node or a joining member during `verify`.
            return None if await self._catch_up(own.oid) else error
        return None

    async def _catch_up(self, oid: int) -> bool:
        """Adopt the copy of a member that has carried out the next write; return whether one has.

        A joining member carries out the writes that wait here for the repair. If they touch a bad
        block, that member no longer has the block with the checksum that was asked for. But it has
        the bytes that this copy must have after those writes.
        """

        def check() -> None:
            if self._next_write(oid) is None:
                raise RecoveringError("the holder or the group changed meanwhile")

        others = [node for node in self._gate.group_of(oid).members if node != self._gate.node]
        for node in others:
            write = self._next_write(oid)
            if write is None:
                return False
            try:
                patch = await self.adopt(oid, node, write.version, 0, unpack=False, check=check)
            except SheepError as error:
                log.info("%s: no newer copy from node %d: %s", describe_oid(oid), node, error)
            else:
                log.warning("%s: repaired with the newer copy of node %d", describe_oid(oid), node)
                self._local.counters.repaired_blocks += len(patch.differs)
                return True
        return False

    def _next_write(self, oid: int) -> Header | None:
        """Return the waiting write that this node would carry out next on a held object, if any.

        Only the present holder can have made a copy with this write's version or a later one. Other
        copies that are newer may have writes that the group has gone on without.
        """
        version = self._local.version(oid)
        for request in self._requests.waiting.get(oid, ()):
            header = request.header
            if header.op in (Op.WRITE, Op.PUNCH) and header.prev == version:
                with suppress(Refusal):
                    check_write_token(header, self._tokens)
                    self._gate.check(header)
                    return header
        return None

    async def repair_from_any_node(self, oid: int) -> bool:
        """Repair what no member can repair of a held object; return whether that made it whole."""
        try:
            better = await self.last_copy.from_any_node(oid)
            if better is None:
                return False
            await self._local.patch(oid, better)
        except SheepError as error:
            log.info("%s: no repair from other nodes: %s", describe_oid(oid), error)
            return False
        self._local.counters.repaired_blocks += len(better.differs)
        return not better.damaged

    async def note_missed(self, oid: int, version: int) -> None:
        """Confirm that a sync member has a change that this node will miss, and record the miss.

        Raises SheepError: no sync member confirms it in time.
        """
        place = self._gate.place_of(oid)
        give_up = trio.current_time() + PATIENCE_S
        while True:
            join = self._local.joins.of(oid)
            found = 0
            with suppress(ObjectNotFoundError):
                source = self._peers.source(*place)
                header, _ = await self._peers.ask(source, Op.STAT, oid, version=version)
                found = header.version
            if not self._local.joins.is_current(join):
                raise RecoveringError("the group changed meanwhile")
            if join.is_complete:
                raise RecoveringError("this node is in sync by now and must not miss a write")
            if found >= version:
                join.miss(oid, found)
                return
            if trio.current_time() > give_up:
                raise RecoveringError(f"no sync member has {describe_oid(oid)} at {version:x} yet")
            await trio.sleep(MISSED_EVERY_S)


class Transfer:
    """Asks a peer for the blocks that differ, then patches the copy here.

    The caller holds the object while the local copy is created, patched or removed. In between the
    object may change; the changes are then pulled too.
    """

    def __init__(
        self, local: Local, requests: Requests, rebaser: SegmentSharing, link: Link, oid: int
    ) -> None:
        self.oid = oid
        self.link = link
        self._local = local
        self._store = local.store
        self._peers = local.peers
        self._requests = requests
        self._rebaser = rebaser
        self._builder = PatchBuilder(EMPTY_TABLE)
        self._changed = local.gate.group_of(oid).changed
        self._join = local.joins.of(oid)
        """Only this join may count the copy: a later one has forgotten what was missed."""
        self._first: Layout | None = None
        """The peer's layout, if `begin` has counted on it for an absent object."""
        self._is_unverified = False
        """Whether `begin` took the local copy's checksums from the index."""

    async def _layout(self) -> Layout:
        flags = FLAG_PACKS | FLAG_ORIGINS
        _, body = await self._peers.ask(self.link, Op.LAYOUT, self.oid, flags=flags)
        return Layout.decode(body)

    async def begin(self, trusts_index: Callable[[int], bool] = lambda name: False) -> None:
        """Read the checksums of the local copy, or of what relatives and packs have of it.

        `trusts_index` tells of a local object whether its data need not be read and verified.
        """
        if self._store.get(self.oid) is None:
            digests, self._first = await self._rebaser.at_hand(self.oid, self._layout, trusts_index)
            self._builder = PatchBuilder(digests)
            return
        packed: dict[int, Place] = {}
        if self._store.packs_of(self.oid):
            with suppress(ObjectNotFoundError, CorruptError):  # PULL tells, too.
                packed = (await self._layout()).packed()
        self._is_unverified = trusts_index(self.oid)
        digests = await comparison.digests(
            self._store, self.oid, packed, verify=not self._is_unverified
        )
        self._builder = PatchBuilder(digests)

    async def ask(self, flags: int = 0, **part: int) -> tuple[Header, int]:
        """Pull the blocks that differ from the local copy plus the earlier replies.

        `part`: `offset` and `span` in bytes, if it is not the whole object. Returns the reply's
        header, and the size of its payload in bytes.

        Raises:
            ObjectNotFoundError: the peer does not have the object; see `remove_here`.
            SheepError: as `Link.call`.
        """
        header, body = await self._peers.pull(
            self.link, self.oid, self._builder.digests, flags=flags, **part
        )
        self._builder.add(body)
        return header, len(body)

    async def finish(self, header: Header, *, exact: bool = False) -> None:
        """Patch the copy here, which then equals the peer's at the version that `header` names.

        Args:
            exact: also if that is older than the copy here.

        Raises:
            RecoveringError: the peer lacks a change that this node has acknowledged.
            ShortageError, DiskError: as `Local.patch`.
        """
        arriving = self._local.packs.arriving(self._local.gate.place_of(self.oid))
        with arriving if self._learns_packs else nullcontext():
            await self._finish(header, exact)

    @property
    def _learns_packs(self) -> bool:
        return bool(self._first and self._first.table)

    def _check_group(self) -> None:
        has_packs = self._learns_packs or self._store.packs_of(self.oid)
        if has_packs and self._local.gate.group_of(self.oid).changed != self._changed:
            raise RecoveringError("the group changed meanwhile")

    async def _finish(self, header: Header, exact: bool) -> None:
        oid, local, join = self.oid, self._local, self._join
        number = 0 if local.is_in_sync(oid) else await local.given_up.number_to_copy(oid)
        patch = self._builder.patch(header.version, header.span)
        written = await self._rebaser.shared_patch(oid, patch, self._layout, self._first)
        own = self._store.get(oid)
        if self._is_unverified and own is not None and own.damaged:
            # The patch would mark the copy as good without having replaced its bad blocks.
            raise RecoveringError(f"{describe_oid(oid)} was found damaged meanwhile")
        is_good = own is not None and local.is_in_sync(oid)
        if not exact:
            # Never go back: the peer has yet to get a write that this node acknowledged.
            needed = own.version if own is not None and is_good else 0
            missed = join.missed.get(oid, 0)
            # If no other member is ahead, the missed change was undone. The holder's REPAIR would
            # say so too, but the holder may have died.
            is_behind = header.version < missed and await self._is_newer_elsewhere(header.version)
            if header.version < needed or is_behind:
                raise RecoveringError(
                    f"node {self.link.node} lacks a change of {describe_oid(oid)}"
                )
        is_newer = own is not None and not is_good and own.version > header.version
        if number and own is not None and not is_good and own.version != header.version:
            await self._roll_back(written, partial(self._store.keep_copy, number=number))
        elif is_newer and local.gate.group_of(oid).lost:
            await self._roll_back(written, self._store.keep_newer)
        else:
            await local.patch(oid, written, check=self._check_group)
        join.resynced(oid)
        local.counters.pulled_objects += 1
        local.counters.pulled_bytes += patch.size
        if is_good:
            local.counters.repaired_blocks += len(patch.differs)

    async def _roll_back(self, patch: Patch, keep: Callable[[int], None]) -> None:
        """Replace the copy here by the one that its group has gone on with.

        `keep` puts this copy in quarantine, so the patch needs new blocks. Without room for them,
        this node waits even if its group needs it, because a flush may exist only in this copy.
        """
        oid, local = self.oid, self._local
        # Check first: once the quarantine shares the blocks, they cannot be overwritten.
        if patch.size:
            self._store.check_room(patch.size, local.resync_floor(*local.gate.place_of(oid), oid))
        await when_ready(keep, oid)
        try:
            await local.patch(oid, patch, check=self._check_group)
        finally:  # A patch that is cancelled may have taken effect.
            local.rollbacks += 1
        log.info("%s: its group went on with another copy; quarantined", describe_oid(oid))

    async def remove_here(self) -> None:
        """Put the object here out of the way: the peer, a sync member, does not have it.

        Raises SheepError: the peer may only lack the creation that this node has acknowledged.
        """
        oid, local, join = self.oid, self._local, self._join
        if join.missed.get(oid) and await self._is_newer_elsewhere(0):
            raise RecoveringError(f"node {self.link.node} lacks a change of {describe_oid(oid)}")
        await local.given_up.quarantine_if(lambda _: local.joins.is_current(join), oid)
        join.resynced(oid)

    async def _is_newer_elsewhere(self, version: int) -> bool:
        """Return whether another sync member has a higher version. Raises as `Link.call`."""
        gate, peers = self._local.gate, self._local.peers
        for node in gate.group_of(self.oid).sync:
            if node not in (gate.node, self.link.node):
                with suppress(ObjectNotFoundError):
                    header, _ = await peers.ask(peers.link(node), Op.STAT, self.oid)
                    if header.version > version:
                        return True
        return False
