"""A rejoin: fetching the changes of many objects at a time (docs/internals/recovery.md#batches).

Always holds:
- An object changes in one row, and then equals the source's copy at one version.
- The conditions for that row are checked in the step in which the store accepts it.
- An object is held only if clients change it faster than it is fetched, and never while either
  node waits for its turn.
- Objects with fetched data are finished before others are begun, which bounds the memory.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field

import trio
from xxhash import xxh3_64_intdigest

from sheepfs.core.checksums import BLOCK_SLICES
from sheepfs.core.errors import (
    ProtocolError,
    RecoveringError,
    RetryableError,
    ShortageError,
    StaleObjectError,
    UnreachableError,
    UsageError,
)
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, layer_of
from sheepfs.core.runs import bits_of, ranges, set_bits
from sheepfs.core.wire import FLAG_YIELD, Op
from sheepfs.runtime.turns import Turn
from storaged.recovery.backoff import Backoff
from storaged.recovery.fetcher import YIELD_S
from storaged.recovery.index_trust import trusts_object
from storaged.replica.batch_format import MOST_OBJECTS, decode_reply, encode_request
from storaged.replica.joining import Join
from storaged.replica.local import TIMEOUT_S
from storaged.replica.pacing import batch_cost, objects_in_piece
from storaged.replica.replica import Replica
from storaged.store.format import EMPTY_TABLE, UNKNOWN_SUM, block_sum
from storaged.store.rows import NOTHING, Base, CatchUp, Changes, PeerCopy, Survey
from storaged.store.waiting import when_ready

log = logging.getLogger(__name__)

SLOW_REPLY_S = TIMEOUT_S / 5


class Window:
    """How many objects a node's next request asks for.

    Checksums are sent in vain for objects that the reply has no room for. And a slow drive must
    be able to answer before the timeout.
    """

    def __init__(self) -> None:
        self.objects = MOST_OBJECTS // 4

    def adapt(self, asked: int, answered: int, took_s: float) -> None:
        """Learn from a request."""
        if took_s > SLOW_REPLY_S:
            self.objects = max(1, answered // 2)
        elif answered < asked:
            self.objects = max(1, answered)
        else:
            self.objects = min(max(self.objects, 2 * answered), MOST_OBJECTS)


@dataclass(slots=True)
class _Pending:
    """An object that is being fetched.

    Attributes:
        own: the copy here, which may be absent.
        start: what the changes apply to: `own`, or the base of a new object.
        last: the latest reply.
        blocks: the changes of all replies; None is a hole.
        lacked: its number in `Join.lacked` at the latest request.
        is_busy: clients change it so often that it has to be held.
    """

    oid: int
    own: Survey
    start: Survey
    last: Changes | None = None
    blocks: dict[int, memoryview | None] = field(default_factory=dict)
    received_bytes: int = 0
    lacked: int = 0
    is_busy: bool = False
    _checksums: array[int] | None = None

    def add(self, changes: Changes) -> None:
        """Take a reply."""
        self.last = changes
        self.blocks |= _blocks_in(changes)
        self.received_bytes += len(changes.data)
        if self.received_bytes >= OBJECT_SIZE:
            self.is_busy = True

    def request(self) -> PeerCopy:
        """Describe the copy as it would be with the replies so far."""
        if self.last is None:
            return PeerCopy(self.oid, self.own.checksums, self.own.stat.packs)
        sums = self._checksums = self._checksums or array("Q", self.start.checksums or EMPTY_TABLE)
        # Earlier replies were entered for the requests that followed them.
        # A block that is still due must be sent even if the base has the same checksum there.
        for n in set_bits(self.last.written):
            sums[n] = UNKNOWN_SUM
        for n, data in _blocks_in(self.last).items():
            sums[n] = block_sum(data) if data else 0
        return PeerCopy(self.oid, sums.tobytes(), self.own.stat.packs)


def _blocks_in(changes: Changes) -> dict[int, memoryview | None]:
    blocks: dict[int, memoryview | None] = dict.fromkeys(set_bits(changes.discarded))
    data = map(changes.data.__getitem__, BLOCK_SLICES[: len(changes.data) // BLOCK_SIZE])
    blocks.update(zip(set_bits(changes.written), data, strict=False))
    return blocks


class Batch:
    """Resyncs some objects of one group. None of them is the base of another.

    Args:
        on_done: gets each object that is in sync, and the bytes that were received for it.
        on_declined: gets each object that the `Fetcher` has to resync alone.
    """

    def __init__(
        self,
        replica: Replica,
        join: Join,
        window: Window,
        on_done: Callable[[int, int], None],
        on_declined: Callable[[int], None],
    ) -> None:
        self._replica = replica
        self._local = replica.local
        self._store = replica.store
        self._join = join
        self._place = join.group.pool, join.group.pg
        self._window = window
        self._on_done = on_done
        self._on_declined = on_declined
        self._left: list[int] = []
        self._pending: dict[int, _Pending] = {}
        """Those of `_left` that have been surveyed."""
        self._writes = 0
        """How many separate runs of blocks the current step has given the store to write."""

    async def run(self, oids: Sequence[int]) -> None:
        """Go on until all objects are done or declined, the group changes, or recovery is paused.

        Durability: none until the next flush. Cancellation: each object is old or new as a whole.
        Raises SheepError: the remaining objects have to wait for the next round.
        """
        self._left, backoff = list(oids), Backoff(YIELD_S)
        while self._left and self._local.joins.is_current(self._join):
            is_paced = self._local.gate.map.writable(*self._place)
            if is_paced and self._replica.pacer.setting.paused:
                return
            try:
                await self._step(is_paced)
            except UnreachableError:
                raise
            except RetryableError as error:
                log.debug("%s: %s", self._join.group, error)
                await trio.sleep(backoff.pause_s)

    async def _step(self, is_paced: bool) -> None:
        """Make one request and apply its reply: if `is_paced`, as one piece of background work."""
        pacer, work = self._replica.pacer, self._replica.priority.work
        size = pacer.piece_bytes(work) if is_paced else OBJECT_SIZE
        busy = [oid for oid, each in self._pending.items() if each.is_busy]
        oids = (busy or self._left)[: min(self._window.objects, objects_in_piece(size))]
        if is_paced:
            await pacer.turn(size)
        used = self._writes = 0
        piece = pacer.piece(work, batch_cost(len(oids), size)) if is_paced else nullcontext()
        try:
            async with piece:
                if busy:
                    used = await self._pull_held(oids)
                else:
                    await self._survey([oid for oid in oids if oid not in self._pending])
                    used = await self._pull(oids, size, FLAG_YIELD if is_paced else 0)
                if is_paced:
                    pacer.throttle(work, self._writes)
        finally:
            if is_paced:
                pacer.give_back(size - used)

    async def _survey(self, oids: list[int]) -> None:
        """Read the checksums of the copies here, and decline the copies that need more care."""
        for oid, own in zip(oids, await self._store.survey(oids), strict=True):
            is_given_up = await self._local.given_up.number_to_copy(oid)
            if own and self._trusts(own) and not is_given_up and oid not in self._join.in_sync:
                self._pending[oid] = _Pending(oid, own, own)
            else:
                self._end(oid)

    def _trusts(self, copy: Survey) -> bool:
        return not copy.checksums or trusts_object(self._local, copy.stat.name)

    async def _pull_held(self, oids: list[int]) -> int:
        """Like `_pull`, while clients' changes wait. It finishes at least the first object."""
        requests = self._replica.requests
        try:
            await requests.until_free(oids[0])
        except RecoveringError:
            self._end(oids[0])
            return 0
        free = [oid for oid in oids if not requests.is_held(oid)]
        with ExitStack() as holds:
            for oid in free:
                requests.hold(oid)
                holds.callback(requests.release, oid)
            return await self._pull(free, OBJECT_SIZE, is_held=True)

    async def _pull(
        self, oids: list[int], size: int, flags: int = 0, *, is_held: bool = False
    ) -> int:
        """Ask for up to `size` bytes, and finish the objects that are whole; return the bytes."""
        asked = [self._pending[oid] for oid in oids if oid in self._pending]
        if not asked:
            return 0
        for each in asked:
            each.lacked = self._join.lacked[each.oid]
        try:
            answers = await self._ask([each.request() for each in asked], size, flags)
        except (UsageError, ProtocolError) as error:  # Releases up to 0.5 refuse the request.
            log.debug("%s is resynced without batches: %s", self._join.group, error)
            for oid in self._left.copy():
                self._end(oid)
            return 0
        bases = await self._bases([each.base for each in answers if each and each.base.oid])
        turn = Turn()
        for pending, changes in zip(asked, answers, strict=False):
            if changes is None or (changes.base.oid and changes.base not in bases):
                self._end(pending.oid)
                continue
            pending.start = bases.get(changes.base, pending.start)
            pending.add(changes)
            if changes.is_whole:
                await self._finish(pending, changes, is_held)
                await turn.give_way()
        return sum(len(changes.data) for changes in answers if changes)

    async def _ask(self, copies: list[PeerCopy], size: int, flags: int) -> list[Changes | None]:
        (pool, pg), began = self._place, trio.current_time()
        source = self._local.peers.source(pool, pg)
        try:
            _, body = await source.call(
                Op.PULL_MANY, encode_request(copies), flags=flags, span=size // BLOCK_SIZE,
                pool=pool, pg=pg, epoch=self._local.gate.map.epoch, timeout_s=TIMEOUT_S,
            )  # fmt: skip
        except UnreachableError:
            self._window.adapt(len(copies), 0, trio.current_time() - began)
            raise
        answers = decode_reply(copies, body)
        self._window.adapt(len(copies), len(answers), trio.current_time() - began)
        return answers

    async def _bases(self, named: list[Base]) -> dict[Base, Survey]:
        """Return the copies here of those bases that are the same as at the source."""
        found = await self._store.survey([base.oid for base in named]) if named else []
        return {
            base: own
            for base, own in zip(named, found, strict=True)
            if own and own.stat.version == base.version
            if xxh3_64_intdigest(own.checksums) == base.digest
        }

    async def _finish(self, pending: _Pending, changes: Changes, is_held: bool) -> None:
        """Apply all that was fetched for an object, unless it needs a further request."""
        try:
            if not await self._would_duplicate(pending):
                await when_ready(self._apply, pending, changes, is_held)
        except RecoveringError:
            pending.is_busy = True
            if not is_held:
                return
        except (StaleObjectError, ShortageError) as error:
            log.debug("%s: %s", self._join.group, error)
        self._end(pending.oid)

    async def _would_duplicate(self, pending: _Pending) -> bool:
        """Return whether an heir or a copy in quarantine has some of the blocks already (I18)."""
        if not pending.own.may_have_heirs:
            return False
        written = [n for n, data in pending.blocks.items() if data]
        sought = dict.fromkeys(written, (layer_of(pending.oid), 0))
        return bool((await self._store.relatives(pending.oid, sought)).held)

    def _apply(self, pending: _Pending, changes: Changes, is_held: bool) -> None:
        """Change the copy here, if `_may_apply` allows it.

        Raises RecoveringError if a client has changed the object meanwhile, and as `Store.change`.
        """
        oid, join, start = pending.oid, self._join, pending.start.stat
        if not self._may_apply(pending, changes):
            return
        is_in_use = not is_held and self._replica.requests.is_held(oid)
        is_rolled_back = join.lacked[oid] != pending.lacked
        if is_in_use or is_rolled_back or changes.version < join.missed.get(oid, 0):
            raise RecoveringError("the object has changed meanwhile")
        row = CatchUp(
            oid, start.name if pending.start.checksums else NOTHING,
            start.version, start.lineage, changes.version, changes.lineage, pending.blocks,
        )  # fmt: skip
        floor = self._local.resync_floor(*self._place, oid)
        replaced = (bits_of(row.blocks) & pending.own.private).bit_count()
        if (grows := row.data_blocks - replaced) > 0:
            self._store.check_room(grows * BLOCK_SIZE, floor)
        self._store.change(row, floor)
        join.resynced(oid)
        self._writes += len(ranges(n for n, data in row.blocks.items() if data))
        self._local.counters.pulled_objects += 1

    def _may_apply(self, pending: _Pending, changes: Changes) -> bool:
        join = self._join
        if pending.oid in join.in_sync or not self._local.joins.is_current(join):
            return False
        is_newer = pending.own.stat.version > changes.version
        if is_newer and self._local.gate.group_of(pending.oid).lost:
            return False  # The copy here has to go to quarantine first (I4).
        has_base = pending.start is not pending.own
        if has_base and pending.start.stat.name not in join.in_sync:
            return False  # It may name packs that are gone (C4).
        return self._trusts(pending.start)

    def _end(self, oid: int) -> None:
        """Take an object out of the batch: as done if it is in sync, and otherwise as declined."""
        self._left.remove(oid)
        pending = self._pending.pop(oid, None)
        if oid in self._join.in_sync:
            received = pending.received_bytes if pending else 0
            self._local.counters.pulled_bytes += received
            self._on_done(oid, received)
        else:
            self._on_declined(oid)
