"""Recovery: resyncing the groups that this node joins, then telling the leader.

Always holds:
- Strays (objects that the sync member does not have) go to quarantine, they are not deleted (I4).
- A node that is behind trusts no version of its own: it compares every object by checksum.
- The leader is told of a group only after everything that was patched in it is durable.
- What is copied leaves the reserve of the disk alone, and some room for clients above it (I14).
  Only a group that takes no writes borrows from it. What needs no new room never waits for room.
- Fences are learned in a separate task: a client's change must not wait for other groups.
- A group that is complete is not compared again: from then on the node misses nothing of it. The
  exception is a node that becomes full before its promotion.
- No group waits for all others to be compared. Groups that cannot take writes without this node
  come first, and neither a pause nor a limit applies to them.
"""

from __future__ import annotations

import json
import logging
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import takewhile

import trio
import trio.lowlevel

from sheepfs.core.errors import (
    MALFORMED,
    CorruptError,
    NoSpaceError,
    ObjectNotFoundError,
    ProtocolError,
    RecoveringError,
    RetryableError,
    SheepError,
    ShortageError,
    UnreachableError,
)
from sheepfs.core.geometry import BLOCK_SIZE, describe_oid
from sheepfs.core.node_status import RECOVERY_PAUSED
from sheepfs.core.pools import copies_in
from sheepfs.monitoring.logs import fields
from sheepfs.net.link import Link
from sheepfs.net.object_lists import Listed, learn_fences, list_piece
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import Turn
from storaged.recovery.backoff import Backoff
from storaged.recovery.batches import Batch, Window
from storaged.recovery.fetcher import Fetcher
from storaged.recovery.index_trust import trusts_group
from storaged.recovery.join_queue import JoinQueue
from storaged.recovery.peer_queries import peering_groups
from storaged.recovery.progress import Progress
from storaged.replica.batch_format import MOST_OBJECTS
from storaged.replica.joining import Join, JoinedGroup, Plan, plan, waves
from storaged.replica.local import RETRY_DELAY_S
from storaged.replica.replica import Replica
from storaged.store.format import TABLE_SIZE

log = logging.getLogger(__name__)

PARALLEL_GROUPS = 4
PARALLEL_STOPPED = 8
"""The least number of objects or batches that are copied at once for groups that take no writes."""
REPORT_AFTER_S = 1.0
"""The longest delay before a finished group is reported. It need not wait for all others, but
reports are batched, since each causes a new map."""
WAITING_RETRY_S = 1.0
REST = 10.0
LONGEST_REST_S = 300.0
"""A round that copied nothing backs off for `REST` times its comparison time, up to this, or until
the map changes: a disk may stay full for long, and listing millions of objects is expensive.
Fetching a patch that finds no room counts as comparison time from its second attempt on. Most
are not fetched again until they fit, so the first attempt says nothing about the next round."""
PAUSED = RECOVERY_PAUSED
NO_ROOM = "the drive is full up to the reserve"


class Recovery:
    """Resyncs groups, for one node.

    Args:
        tell_joined: tells the leader of the groups that are in sync.
        record_position: records this node's log position in etcd, or raises SheepError.
    """

    def __init__(
        self,
        replica: Replica,
        tell_joined: Callable[[list[JoinedGroup]], Awaitable[None]],
        record_position: Callable[[], Awaitable[None]],
    ) -> None:
        self._record_position = record_position
        self._given_up_at_record: int | None = None
        """How many copies this run had given up when it last recorded its log position."""
        self.progress = Progress()
        self.fetcher = Fetcher(replica)
        self._window = Window()
        self._replica = replica
        self._local = replica.local
        self._joins = replica.local.joins
        self._tell_joined = tell_joined
        self._is_some_done = trio.Event()
        """There may be complete groups that the map does not show as `sync` yet."""
        self._reporting = trio.Lock()
        self._compared_s = 0.0
        """How long the comparisons of a round took, not counting the survey."""
        self._counted_bytes = 0
        """How far `pulled_bytes` has been added to the progress. Parallel resyncs share it."""
        self._copied = 0
        """Objects that were copied before a round."""
        self._waits_for_map = False
        """All groups are complete: only the leader's next map is missing."""
        self._slots = trio.CapacityLimiter(1)
        """Limits background resyncs. A slot is keyed by `Join` and object: after a group changes,
        the previous `Join` may still be waiting for its source."""
        self._stopped_slots = trio.CapacityLimiter(PARALLEL_STOPPED)
        """The same for groups that take no writes, which must not queue behind throttled copies."""
        self._rest = trio.CancelScope()
        """Around the wait between two rounds."""

    async def run(self) -> None:
        """Resync whenever the map says that this node joins a group."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._learn_fences)
            nursery.start_soon(self._recover)
            nursery.start_soon(self._report_in_time)

    async def _recover(self) -> None:
        backoff = Backoff()
        while True:
            changed = self._local.map_changed
            wait_s = float("inf")
            self._rest = trio.CancelScope()
            if not await self._round():
                wait_s = self._rest_s(backoff.pause_s)
            with self._rest, trio.move_on_after(wait_s):
                await changed.wait()
            if changed.is_set():
                backoff = Backoff()

    def _rest_s(self, least_s: float) -> float:
        """Return how long to wait after a round that did not finish."""
        if self.progress.waits or self._waits_for_map:
            least_s = WAITING_RETRY_S
        compared_s, self._compared_s = self._compared_s, 0.0
        before, self._copied = self._copied, self.progress.objects
        if self._copied != before:
            return least_s
        return max(least_s, min(REST * compared_s, LONGEST_REST_S))

    async def _round(self) -> bool:
        """Resync all groups to join; return whether nothing is left to do."""
        joins = self._joins.current()
        self._note(len(joins))
        self.progress.begin([join.group for join in joins], trio.current_time())
        if not joins:
            return True
        left = [join for join in joins if not join.is_complete]
        if self._replica.pacer.setting.paused and not any(map(self._is_stopped, left)):
            self.progress.waits = PAUSED
            await self._survey_until_next_map(left)
            return False
        if self.progress.waits == PAUSED:
            self.progress.waits = ""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._survey, left)
            await self._join_all()
            nursery.cancel_scope.cancel()
        self._waits_for_map = all(join.is_complete or self._is_paused(join) for join in joins)
        if self._waits_for_map:
            await self._report()
        # Not finished until the leader's next map says so.
        return False

    def _note(self, groups: int) -> None:
        """Log when recovery begins, and its totals when it ends."""
        progress, now = self.progress, trio.current_time()
        if groups and not progress.since:
            log.info(
                "recovery of %d groups begins", groups,
                extra=fields(event="recovery-begun", groups=groups),
            )  # fmt: skip
        elif progress.since and not groups:
            took_s = round(now - progress.since, 1)
            log.info(
                "recovery has ended: %d objects, %d MiB in %.1f s",
                progress.objects, progress.bytes >> 20, took_s,
                extra=fields(
                    event="recovery-ended",
                    seconds=took_s, objects=progress.objects, bytes=progress.bytes,
                ),
            )  # fmt: skip

    async def _survey(self, joins: list[Join]) -> None:
        """Measure the remaining work, for progress reports.

        It goes in reverse order: the groups that are joined first measure themselves.
        """
        turn = Turn()
        for join in reversed(joins):
            await turn.give_way()
            if self.progress.is_unknown(join.group) and self._joins.is_current(join):
                try:
                    await self._compare(join)
                except SheepError as error:
                    log.debug("%s cannot be compared yet: %s", join.group, error)

    async def _survey_until_next_map(self, joins: list[Join]) -> None:
        """A survey may take minutes, and the next map may stop a group."""

        async def survey() -> None:
            await self._survey(joins)
            nursery.cancel_scope.cancel()

        changed = self._local.map_changed
        async with trio.open_nursery() as nursery:
            nursery.start_soon(survey)
            await changed.wait()
            nursery.cancel_scope.cancel()

    async def _join_all(self) -> None:
        """Join what can be joined, a few groups at a time; what clients wait for comes first.

        That may take hours. If another node fails meanwhile, some groups take no writes until this
        node has joined them: those skip the queue.
        """
        queue = JoinQueue(self._replica.gate, self._joins, self._urgency)

        async def join_one(join: Join) -> None:
            if queue.is_due(join) and not self._is_paused(join):
                with queue.trying(join):
                    try:
                        await self._join(join)
                    except SheepError as error:
                        log.debug("%s must wait: %s", join.group, error)
            # An attempt fails without any wait if its source is out of reach.
            await trio.lowlevel.checkpoint()

        async def worker() -> None:
            while True:
                if join := queue.pop():
                    await join_one(join)
                elif queue.busy:
                    with trio.move_on_after(WAITING_RETRY_S):
                        await self._local.map_changed.wait()
                else:
                    return

        async def join_stopped() -> None:
            while True:
                changed, began = self._local.map_changed, trio.current_time()
                left = [join for join in self._joins.current() if not join.is_complete]
                stopped = list(filter(self._is_stopped, left))
                await for_each(join_one, stopped, PARALLEL_GROUPS)
                rest_s = max(RETRY_DELAY_S, REST * (trio.current_time() - began))
                with trio.move_on_after(rest_s if stopped else float("inf")):
                    await changed.wait()

        async with trio.open_nursery() as beside:
            beside.start_soon(join_stopped)
            async with trio.open_nursery() as nursery:
                for _ in range(PARALLEL_GROUPS):
                    nursery.start_soon(worker)
            beside.cancel_scope.cancel()

    def _is_stopped(self, join: Join) -> bool:
        """Return whether a group takes no writes without this node."""
        pool, pg, _ = join.group
        return not self._replica.gate.map.writable(pool, pg)

    def _is_paused(self, join: Join) -> bool:
        return self._replica.pacer.setting.paused and not self._is_stopped(join)

    def _urgency(self, join: Join) -> tuple[bool, int, int]:
        """Return a priority: groups that take no writes, then by copies and objects missing."""
        pool, pg, _ = join.group
        lacking = copies_in(pool) - len(self._replica.gate.map.pools[pool][pg].sync)
        return self._is_stopped(join), lacking, len(join.missed)

    async def _join(self, join: Join) -> None:
        await self._resync_group(join)
        if self._stays_out(join):
            # As a `sync` member it would have to refuse what clients write next.
            self.progress.waits = NO_ROOM
        elif self._joins.is_current(join) and not join.missed:
            join.is_complete = True
            self._is_some_done.set()

    def _stays_out(self, join: Join) -> bool:
        """Return whether the map calls this node full, and a group takes writes without it."""
        gate = self._replica.gate
        return gate.map.nodes[gate.node].is_full and not self._is_stopped(join)

    async def _report_in_time(self) -> None:
        """Report finished groups while others still resync, and repeat until the map shows them.

        A report may be lost: the leader was replaced, or could not reach etcd.
        """
        while True:
            await self._is_some_done.wait()
            self._is_some_done = trio.Event()
            await trio.sleep(REPORT_AFTER_S)
            if await self._report():
                self._is_some_done.set()

    async def _report(self) -> bool:
        """Tell the leader of the groups that are in sync; return whether there are any."""
        async with self._reporting:
            done = [join for join in self._joins.current() if join.is_complete]
            for join in filter(self._stays_out, done):
                # A full node must be able to miss changes, which only an incomplete join may. So
                # reopen the join, unless the leader may know of it: then report it again, and the
                # leader makes it start over.
                join.is_complete = join.is_durable
            wanted = [join for join in done if join.is_complete]
            if wanted and await self._make_durable(wanted):
                await self._tell_joined([join.group for join in wanted])
            return bool(done)

    async def _make_durable(self, joins: list[Join]) -> bool:
        """Make durable what was copied and learned; return False if that has to wait."""
        if not all(join.is_durable for join in joins):
            try:
                await self._replica.fences.save()
            except ShortageError as error:
                log.error("cannot join: %s", error)
                return False
            given_up = self._replica.store.quarantinings + self._local.rollbacks
            await self._replica.durability.flush()
            if given_up != self._given_up_at_record:
                # If the log went back unnoticed, the copies given up would win the next peering.
                try:
                    await self._record_position()
                except SheepError as error:
                    log.info("cannot join before the log position is recorded: %s", error)
                    return False
                self._given_up_at_record = given_up
            for join in joins:
                join.is_durable = True
        return True

    # -- fences -----------------------------------------------------------------------------

    async def _learn_fences(self) -> None:
        """Learn the fences for each group to join, as soon as the map names it.

        This must precede any change: a holder fenced while this node was away may still be writing
        (I6). No group waits for another group's source, which may hang.
        """
        asked: set[Link] = set()
        backoff = Backoff()

        async def learn_from(source: Link, joins: list[Join]) -> None:
            await self._learn_from(source, joins)
            asked.remove(source)

        async with trio.open_nursery() as nursery:
            while True:
                changed = self._local.map_changed
                sources: dict[Link, list[Join]] = {}
                is_done = True
                for join in self._joins.current():
                    if not join.knows_fences:
                        is_done = False
                        with suppress(UnreachableError):
                            source = self._replica.peers.source(join.group.pool, join.group.pg)
                            sources.setdefault(source, []).append(join)
                for source, joins in sources.items():
                    if source not in asked:
                        asked.add(source)
                        nursery.start_soon(learn_from, source, joins)
                with trio.move_on_after(float("inf") if is_done else backoff.pause_s):
                    await changed.wait()
                if changed.is_set():
                    backoff = Backoff()

    async def _learn_from(self, source: Link, joins: list[Join]) -> None:
        """Ask a sync member for all fences.

        The member must know the epoch in which this node joins: then a holder that attaches after
        its answer sends the fence to this node directly.
        """
        try:
            # A member that is peering has yet to learn the fences itself.
            peering = await peering_groups(source, self._replica.gate.map.epoch)
            joins = [join for join in joins if join.group[:2] not in peering]
            if not joins:
                return
            fences = self._replica.fences
            await learn_fences(source, self._replica.gate.map.epoch, fences.table, fences.learn)
        except SheepError as error:
            log.info("node %d did not send its fences: %s", source.node, error)
            return
        for join in joins:
            join.knows_fences = True
        if any(map(self._is_stopped, joins)):
            self._rest.cancel()  # Clients wait, so the next round does not.

    # -- one group --------------------------------------------------------------------------

    async def _compare(self, join: Join) -> tuple[dict[int, int], Plan]:
        """Compare with what a sync member has; what is equal is in sync from here on.

        Returns the sizes of its objects in bytes, and what is to be done.
        """
        if not join.knows_fences:
            raise RecoveringError("the fences are not known yet")
        pool, pg, _ = join.group
        source = self._replica.peers.source(pool, pg)
        epoch = self._replica.gate.map.epoch
        sizes: dict[int, int] = {}
        todo = Plan([], [], [])
        least: int | None = 0
        while least is not None:
            start, voided = least, join.voided
            theirs, least = await list_piece(source, pool, pg, epoch, least=start)
            ours = await self._local.list_group(pool, pg, start, least)
            if not self._joins.is_current(join):
                raise RecoveringError("the group changed meanwhile")
            missed = [o for o in join.missed if o >= start and (least is None or o < least)]
            outdated = [copy.oid for copy in theirs if join.lacked[copy.oid] > voided]
            found = plan(ours, theirs, join.in_sync, {*missed, *outdated, *self._unproven(theirs)})
            # Before the next await: a client's change could make them differ again.
            join.in_sync.update(found.equal)
            for whole, part in zip(todo, found, strict=True):
                whole += part
            sizes.update((copy.oid, copy.allocated) for copy in theirs)
        size_bytes = sum(sizes.get(oid, 0) for oid in todo.resync)
        self.progress.found(join.group, len(todo.resync), size_bytes)
        return sizes, todo

    def _unproven(self, theirs: list[Listed]) -> list[int]:
        """Return the objects that need a resync even if their versions are equal."""
        store = self._replica.store
        if self._replica.directory.is_behind:
            return [copy.oid for copy in theirs]
        hit = store.in_lost_segments
        return [
            copy.oid
            for copy in theirs
            # A pack that the source does not name may be gone (C4).
            if not set(store.packs_of(copy.oid)).issubset(copy.packs)
            or bisect_left(hit, copy.oid) < bisect_right(hit, copy.oid)
        ]

    async def _resync_group(self, join: Join) -> None:
        began = trio.current_time()
        sizes, todo = await self._compare(join)
        self._compared_s += trio.current_time() - began
        # First, so that what is copied shares the blocks of deleted bases, as at the source.
        await self._put_aside(todo.strays, join)
        for wave in waves(todo.resync, join.missed):
            await self._resync_all(wave, sizes, join)
            if join.in_sync.isdisjoint(wave):
                break  # The source went away: do not wait for each of its objects in turn.
        if missing := [oid for oid in todo.resync if oid not in join.in_sync] or [*join.missed]:
            raise RecoveringError(f"{len(missing)} objects could not be resynced yet")

    async def _put_aside(self, strays: list[int], join: Join) -> None:
        """Quarantine stray objects, except those that clients have recreated since."""

        def is_stray(oid: int) -> bool:
            is_known = oid in join.in_sync or oid in join.missed
            return self._joins.is_current(join) and not is_known

        store, requests, turn = self._replica.store, self._replica.requests, Turn()
        for oid in sorted(strays, reverse=True):
            await turn.give_way()
            if not is_stray(oid) or requests.is_held(oid) or store.get(oid) is None:
                continue
            async with requests.holding(oid):
                if await self._local.given_up.quarantine_if(is_stray, oid):
                    log.info("%s: no sync member has it; quarantined", describe_oid(oid))

    async def _resync_all(self, wave: list[int], sizes: dict[int, int], join: Join) -> None:
        """Resync objects, as many in parallel as the setting allows."""
        store, (pool, pg, _) = self._replica.store, join.group
        if self.progress.waits == NO_ROOM:
            # These may need none, and some shrink.
            wave = sorted(wave, key=lambda oid: not store.has(oid) or oid in join.too_large)
        if join.had_objects and trusts_group(self._local, pool, pg):
            wave = await self._resync_in_batches(wave, sizes, join)
        async with trio.open_nursery() as nursery:
            for oid in wave:
                if self._is_paused(join) or not self._may_fit(oid, sizes.get(oid, 0), join):
                    return
                slots = await self._take_slot(oid, join)
                nursery.start_soon(self._resync_one, oid, sizes.get(oid, 0), join, slots)

    async def _take_slot(self, oid: int, join: Join) -> trio.CapacityLimiter:
        """Wait until an object, or the batch that it begins, may start; return its limiter."""
        parallel = self._replica.pacer.setting.parallel
        self._slots.total_tokens = parallel
        self._stopped_slots.total_tokens = max(parallel, PARALLEL_STOPPED)
        slots = self._stopped_slots if self._is_stopped(join) else self._slots
        await slots.acquire_on_behalf_of((join.group, oid))
        return slots

    async def _resync_in_batches(
        self, wave: list[int], sizes: dict[int, int], join: Join
    ) -> list[int]:
        """Resync objects of a group that this node returns to; return those that must go alone."""
        alone: list[int] = []

        def has_room(oid: int) -> bool:
            return oid not in join.too_large and self._may_fit(oid, sizes.get(oid, 0), join)

        def note_done(oid: int, moved_bytes: int) -> None:
            self._counted_bytes = self._replica.counters.pulled_bytes
            self.progress.done(join.group, sizes.get(oid, 0), moved_bytes, trio.current_time())

        async def resync(oids: list[int], slots: trio.CapacityLimiter) -> None:
            try:
                await Batch(self._replica, join, self._window, note_done, alone.append).run(oids)
            except SheepError as error:
                log.debug("%s: a batch cannot be resynced yet: %s", join.group, error)
            finally:
                slots.release_on_behalf_of((join.group, oids[0]))

        begun = 0
        async with trio.open_nursery() as nursery:
            while not self._is_paused(join):
                if not (oids := list(takewhile(has_room, wave[begun : begun + MOST_OBJECTS]))):
                    break
                begun += len(oids)
                nursery.start_soon(resync, oids, await self._take_slot(oids[0], join))
        # In the wave's order, which puts last what may not fit.
        return [*filter(set(alone).__contains__, wave), *wave[begun:]]

    async def _resync_one(
        self, oid: int, size_bytes: int, join: Join, slots: trio.CapacityLimiter
    ) -> None:
        """Resync an object unless a client's change has been faster, and free its slot."""
        counters, backoff = self._replica.counters, Backoff()
        before, began = counters.pulled_bytes, trio.current_time()
        try:
            while oid not in join.in_sync and self._joins.is_current(join):
                if not await self._try_to_resync(oid, join):
                    await trio.sleep(backoff.pause_s)
        except ObjectNotFoundError:
            log.debug("%s: no longer exists", describe_oid(oid))
        except NoSpaceError:
            if oid in join.too_large:
                self._compared_s += trio.current_time() - began
            join.too_large[oid] = size_bytes
            self._note_room(False)
        except SheepError as error:
            log.debug("%s: cannot be resynced yet: %s", describe_oid(oid), error)
        finally:
            if oid in join.in_sync:
                moved = counters.pulled_bytes - max(before, self._counted_bytes)
                self._counted_bytes = counters.pulled_bytes
                self.progress.done(join.group, size_bytes, moved, trio.current_time())
                if join.too_large.pop(oid, None) is not None:
                    self._note_room(True)
            slots.release_on_behalf_of((join.group, oid))

    async def _try_to_resync(self, oid: int, join: Join) -> bool:
        """Make one attempt; return False if a pause is due before the next.

        Raises:
            SheepError: the object has to wait for the next round.
        """
        try:
            if await self.fetcher.fetch(oid):
                return True
        except UnreachableError:
            raise
        except RetryableError as error:
            log.debug("%s: %s", describe_oid(oid), error)
            return False
        except CorruptError as error:
            log.info("%s: %s; asking the other members", describe_oid(oid), error)
        # Its source is damaged, or lacks a change: clients' changes of it must wait a while.
        requests = self._replica.requests
        if oid in join.in_sync or not self._joins.is_current(join):
            return True
        if requests.is_held(oid):
            await requests.until_free(oid)
            return True
        async with requests.holding(oid):
            problem = await self._replica.resyncer.try_once(oid)
        if problem is not None:
            raise problem
        return True

    def _may_fit(self, oid: int, size_bytes: int, join: Join) -> bool:
        """Return whether an object is worth fetching, as far as room is concerned."""
        own = self._replica.store.get(oid)
        if own is not None and join.too_large.get(oid) != size_bytes:
            return True  # Only its patch tells whether it needs any.
        missing = max(0, size_bytes - (own.allocated if own else 0))
        floor = self._local.resync_floor(join.group.pool, join.group.pg, oid)
        try:
            self._replica.store.check_room(missing + BLOCK_SIZE + TABLE_SIZE, floor)
        except NoSpaceError:
            return self._note_room(False)
        # A patch that was refused may need more than `missing`, so only its success shows room.
        return oid in join.too_large or self._note_room(True)

    def _note_room(self, room: bool) -> bool:
        if room and self.progress.waits == NO_ROOM:
            self.progress.waits = ""
            log.warning("recovery goes on: there is room on the drive")
        elif not room and self.progress.waits != NO_ROOM:
            self.progress.waits = NO_ROOM
            log.error("recovery waits: %s", NO_ROOM)
        return room


def parse_joined(content: object) -> list[JoinedGroup]:
    """Parse a JOINED request's list of [pool, pg, changed] (ProtocolError if malformed)."""
    try:
        return [JoinedGroup(int(p), int(g), int(c)) for p, g, c in content]  # type: ignore[attr-defined]
    except MALFORMED as error:
        raise ProtocolError(f"not a list of joined groups: {error}") from error


def encode_joined(node: int, incarnation: int, groups: list[JoinedGroup]) -> bytes:
    """Return the payload of a JOINED request."""
    return json.dumps({"node": node, "incarnation": incarnation, "groups": groups}).encode()
