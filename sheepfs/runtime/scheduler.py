"""Fair sharing of a mount or a node among disks and background work.

Connections, the log and the drive's queue are all first in, first out. So a quiet disk is fast only
if busy ones keep those queues short, and wait here instead. docs/internals/scheduling.md explains
the rules.

A *party* is a disk, or a kind of background work. It has a *lane* for each kind of request, and
the work that a lane has in flight is counted in *turns*.

Always holds:
- The requests of one lane start in the order of their arrival.
- The disk that has used least never gives way. So a disk that runs alone keeps its wide window.
- Work that hangs delays its own lane by at most `STUCK_S`, and other lanes by `FRESH_S`.
- A pause lasts at most `LONGEST_PAUSE_S`, whatever becomes of its flush.
- A waiting request starts in a step of its own, never inside the call that ends another.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import TypeVar

import trio

from sheepfs.core.traffic import Meter, Traffic
from sheepfs.runtime import poller

REQUEST_COST = 8 << 10
"""Costs are in bytes. A request costs its data and this much more, for the work of handling it."""
SMALL_COST = 96 << 10
"""A lane with no more than this in flight disturbs nobody, and waits for no other lane."""
WIDE_WINDOW = 8 << 20
"""The cost that a lane may have in flight."""
NARROW_WINDOW = 512 << 10
"""The same for the busiest disks, while they give way."""
MEDIUM_WINDOW = 2 * NARROW_WINDOW
"""For others that give way. It lets small requests catch up with ones that exceed their window."""
WRITE_WINDOW = 192 << 10
"""In a mount, the window for the small writes of a disk that gives way. It is this narrow because
a quiet disk's flush waits until every member has logged those writes."""
SHARED_WINDOW = 3 * NARROW_WINDOW
"""The cost that all parties that give way may have in flight together."""
SLOW_TURN_S = 0.008
"""A longer turn has probably queued at a drive. See `Lane.adapt`."""
FRESH_S = 0.03
"""An older turn leaves the shared window: it waits for a slow drive, which others may not need."""
LONGEST_PAUSE_S = 0.025
"""Busy disks start nothing while a quiet one flushes, for at most this long.

The flush first waits for all that they have in flight, so this must cover a full shared window.
"""
RUN_AFTER_PAUSE = 0.5
"""Of a pause's length: how long they then run, however many flushes come."""
LATE_FLUSH_NS = 2_000_000
"""Busy disks pause for a flush in the commit lane only once it has taken this long."""
LOOK_EVERY_S = 0.001
"""The commit lane ends a flush without telling anybody, so paused disks look for that so often."""
STUCK_S = 1.0
"""A lane that makes no progress for this long forgets its turns: they may wait for a dead node."""
ACTIVE_S = 1.0
"""Others give way to a disk for this long after its last request."""
CLAIM_PER_DELAY = 50
"""Streams give way to a disk for so many times as long as its requests were delayed."""
LONGEST_CLAIM_S = 10.0
HALF_LIFE_S = 0.5
"""Past use fades at this rate."""
RANK_EVERY_S = 0.05
_FEW_PARTIES = 16
"""Up to so many are ranked anew at once when another becomes active. More would take too long."""
REST_CREDIT_S = 0.02
"""A lane that was idle skips this much rest, so that the few writes of a commit never wait."""

_T = TypeVar("_T")


class _Delays:
    """Follows the times of one disk's requests of one kind."""

    __slots__ = ("_best_s", "_count", "_meter", "_nanoseconds")

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._count, self._nanoseconds = meter.count, meter.nanoseconds
        self._best_s = inf

    def take_s(self) -> float:
        """Return by how much the requests since the last call exceeded twice the best time."""
        meter = self._meter
        if meter.nanoseconds == self._nanoseconds:
            return 0.0
        count, took_s = meter.count - self._count, (meter.nanoseconds - self._nanoseconds) / 1e9
        self._count, self._nanoseconds = self._count + count, meter.nanoseconds
        best_s, self._best_s = self._best_s, min(self._best_s, took_s / count)
        if best_s == inf:
            # The first request may have met a long queue. Shorten it, to learn the true best time.
            return min(took_s, ACTIVE_S / CLAIM_PER_DELAY)
        return max(took_s - 2 * best_s * count, 0.0)


class Party:
    """A disk, or a kind of background work.

    Args:
        price: what each byte of cost counts as. A more expensive party gives way sooner.
        is_background: nobody gives way to it, and it has no window while no disk is active.
        traffic: has the times of all the disk's requests. Without it, the disk always counts as
            delayed.
    """

    __slots__ = (
        "_claims_until", "_delays", "_full_at", "_full_since", "active_at", "gives_way",
        "is_background", "price", "used", "window",
    )  # fmt: skip

    def __init__(
        self, price: int = 1, *, is_background: bool = False, traffic: Traffic | None = None
    ) -> None:
        self.price = price
        self.is_background = is_background
        self.used = 0.0
        self.active_at = -inf
        self.gives_way = False
        self.window: float = WIDE_WINDOW
        meters = (traffic.read, traffic.write, traffic.flush) if traffic else ()
        self._delays = [_Delays(meter) for meter in meters]
        self._claims_until = -inf if traffic else inf
        self._full_since = self._full_at = -inf

    def note_full_window(self, now: float) -> None:
        """Note that one of its lanes has filled a narrow window, or a shrunken one."""
        if now > self._full_at + ACTIVE_S:
            self._full_since = now
        self._full_at = now

    def is_stream(self, now: float) -> bool:
        """Return whether it is a disk that has kept filling a narrow window for `ACTIVE_S`.

        A shorter burst must give way in any case: the delay that it causes would show too late.
        """
        has_lasted = self._full_at >= self._full_since + ACTIVE_S
        return has_lasted and now <= self._full_at + ACTIVE_S and not self.is_background

    def renew_claim(self, now: float) -> bool:
        """Count the disk's latest delays; return whether streams must give way to it."""
        for delays in self._delays:
            if delay_s := delays.take_s():
                until = max(self._claims_until, now) + CLAIM_PER_DELAY * delay_s
                self._claims_until = min(until, now + LONGEST_CLAIM_S)
        return now < self._claims_until


class Turn:
    """Work in flight. It takes room in its lane's window from its creation until `end`."""

    __slots__ = ("began", "cost", "lane")

    def __init__(self, lane: Lane, cost: int) -> None:
        self.lane = lane
        self.cost = cost
        lane.turns.add(self)
        lane.in_flight += cost
        self.began = lane.scheduler.now() if lane.party.gives_way and lane.least_limit else None
        """Set if its time adapts the lane's limit."""
        if lane.in_flight >= NARROW_WINDOW or lane.in_flight >= lane.limit:
            lane.party.note_full_window(lane.scheduler.now())
        if lane.party.gives_way and lane.in_flight > SMALL_COST:
            lane.scheduler.fresh[self] = lane.shared_at = lane.scheduler.now()

    def end(self, part: int | None = None) -> None:
        """Give back all of its room, or the cost of the `part` of a batch that is done."""
        lane, scheduler = self.lane, self.lane.scheduler
        cost = self.cost if part is None or part > self.cost else part
        self.cost -= cost
        if self.began is not None:
            lane.adapt(cost, scheduler.now() - self.began)
        if not self.cost:
            lane.turns.discard(self)
        if self in scheduler.fresh or lane.waiting:
            scheduler.release_soon(lane, cost)
        else:
            lane.in_flight -= cost


class Lane:
    """One party's queue for one kind of request."""

    __slots__ = (
        "in_flight", "least_limit", "limit", "moved_at", "party", "rests_until", "scheduler",
        "shared_at", "turns", "unready", "waiting",
    )  # fmt: skip

    def __init__(self, scheduler: Scheduler, party: Party) -> None:
        self.scheduler = scheduler
        self.party = party
        self.waiting: deque[tuple[int, Callable[[], None]]] = deque()
        self.unready: set[Callable[[], None]] = set()
        """The `start` of each waiting request that is deferred."""
        self.turns: set[Turn] = set()
        self.in_flight = 0
        self.rests_until = -inf
        self.moved_at = -inf
        """While requests wait: when they began to, or when a turn last began or ended."""
        self.shared_at = -inf
        """When one of its turns last entered the shared window."""
        self.limit = MEDIUM_WINDOW
        """Caps its window while the party gives way."""
        self.least_limit = 0
        """How far slow turns may shrink `limit`; 0: they leave it alone."""

    def window(self) -> float:
        """Return the cost that it may have in flight."""
        party = self.party
        return min(party.window, self.limit) if party.gives_way else party.window

    def adapt(self, cost: int, took_s: float) -> None:
        """Shrink the limit after slow work, and let it grow back after fast work.

        It grows more slowly, so that some cached reads do not hide a queue at the drive.
        """
        change = -cost if took_s > SLOW_TURN_S else cost // 4
        self.limit = min(max(self.limit + change, self.least_limit), MEDIUM_WINDOW)

    def admit(self, cost: int) -> bool:
        """Charge for a request that may start now, or return False if it has to `wait`.

        The caller makes a `Turn` for whatever work the request leaves in flight.
        """
        scheduler, party = self.scheduler, self.party
        now = party.active_at = scheduler.now()
        if now >= scheduler.rank_at or party not in scheduler.active:
            scheduler.rank(party, now)
        if self.waiting or self.in_flight >= self.window() or now < self.rests_until:
            return False
        needs_shared = party.gives_way and self.in_flight + cost > SMALL_COST
        if needs_shared and (scheduler.is_full or scheduler.shared_room_at(self, now) > now):
            return False
        party.used += cost * party.price
        return True

    def room(self) -> int | None:
        """Return the cost that the read lane may add to what is in flight, without asking again.

        None: the party has yet to be ranked, or a request waits for room that this lane uses too.
        """
        scheduler, party = self.scheduler, self.party
        if self.waiting or party not in scheduler.active:
            return None
        window = WIDE_WINDOW
        if party.gives_way:
            now, share = scheduler.now(), min(self.window(), SHARED_WINDOW / len(scheduler.active))
            # The last read may exceed any room, so large reads would pass the waiting request.
            if scheduler.is_full and now < self.shared_at + ACTIVE_S:
                return None
            is_open = not scheduler.is_full and scheduler.shared_room_at(self, now) <= now
            window = max(SMALL_COST, int(share) if is_open else 0)
        return window - self.in_flight

    def unhindered_cost(self) -> int:
        """Return the cost up to which a node's commit lane may carry out a frame without a turn.

        0: the party has yet to be ranked, or its frame might wait.
        """
        scheduler, party = self.scheduler, self.party
        if self.waiting or self.in_flight or scheduler.now() < self.rests_until:
            return 0
        if party not in scheduler.active:
            return 0
        return SMALL_COST if party.gives_way else WIDE_WINDOW

    def charge(self, cost: int) -> None:
        """Charge for work that was started within `room`."""
        scheduler, party = self.scheduler, self.party
        now = party.active_at = scheduler.now()
        party.used += cost * party.price
        if now >= scheduler.rank_at or party not in scheduler.active:
            scheduler.rank(party, now)

    def wait(self, cost: int, start: Callable[[], None]) -> None:
        """Queue a request. It is charged for when `start` is called, which must not raise."""
        self.waiting.append((cost, start))
        if len(self.waiting) == 1:
            self.scheduler.add_backlogged(self)

    def defer(self, start: Callable[[], None]) -> Callable[[], None]:
        """Keep a waiting request, and those behind it, from starting until the result is called."""

        def ready() -> None:
            self.unready.discard(start)
            self.scheduler.release_soon(self, 0)

        self.unready.add(start)
        return ready

    def submit(self, cost: int, start: Callable[[Turn], None]) -> None:
        """Call `start` with a turn, now or later. Its work must end that turn."""
        if self.admit(cost):
            start(Turn(self, cost))
        else:
            self.wait(cost, lambda: start(Turn(self, cost)))

    async def turn(self, cost: int) -> Turn:
        """Like `submit`, for a task. Cancellation: the request leaves the queue."""
        if self.admit(cost):
            return Turn(self, cost)
        granted: list[Turn] = []
        is_granted = trio.Event()

        def start() -> None:
            granted.append(Turn(self, cost))
            is_granted.set()

        self.wait(cost, start)
        try:
            await is_granted.wait()
        except BaseException:
            if granted:
                granted[0].end()
            else:
                self.waiting.remove((cost, start))
            raise
        return granted[0]

    def rest(self, seconds: float) -> None:
        """Start nothing for a while. Rests add up."""
        self.rests_until = max(self.rests_until, self.scheduler.now() - REST_CREDIT_S) + seconds


class Scheduler:
    """Ranks the parties of one process, and starts their waiting requests.

    Args:
        nursery: runs timers in a program that has no poller.
        on_contention: is told whether any party gives way.

    Attributes:
        disks: how many were active at the last ranking.
        is_contended: some party gave way then.
    """

    def __init__(
        self, nursery: trio.Nursery, on_contention: Callable[[bool], None] = lambda _: None
    ) -> None:
        self.now = trio.lowlevel.current_clock().current_time
        self.disks = 0
        self.is_contended = False
        self.active: dict[Party, None] = {}
        self.rank_at = self._ranked_at = self.now()
        self.fresh: dict[Turn, float] = {}
        """The turns in the shared window, and when each began; the oldest first."""
        self.is_full = False
        """A lane waits for the shared window, so new requests may not take what becomes free."""
        self.lane_flushes: Callable[[int], Iterable[tuple[int, Party]]] = lambda least_age_ns: ()
        """The commit lane sets it. It returns that lane's flushes that are at least so many
        nanoseconds old, the oldest first: when each began, and its disk."""
        self._backlogged: dict[Lane, None] = {}
        self._released: list[tuple[Lane, int]] = []
        self._paused_until = self._may_pause_at = -inf
        self._paused_from, self._served_at = -inf, self.now()
        self._late_flush_ns = -1
        """When the last of the `lane_flushes` began that has caused a pause. None causes two."""
        self._is_paused_for_lane = False
        self._quiet_use = 0.0
        """A disk that has used less is quiet, and one that has used more pauses for its flushes."""
        self._alarms: set[float] = set()
        self._nursery = nursery
        self._poller = poller.current()
        self._on_contention = on_contention

    def rank(self, newest: Party, now: float) -> None:
        """Decide who gives way: each party that has used over twice as much as some disk.

        A stream gives way only to disks that are delayed.
        """
        self.active[newest] = None
        if now < self.rank_at and len(self.active) > _FEW_PARTIES:
            return
        fade = 0.5 ** ((now - self._ranked_at) / HALF_LIFE_S)
        self._ranked_at, self.rank_at = now, now + RANK_EVERY_S
        self.fresh = {turn: began for turn, began in self.fresh.items() if turn.cost}
        for party in list(self.active):
            party.used *= fade
            if now > party.active_at + ACTIVE_S:
                del self.active[party]
                party.used, party.gives_way, party.window = 0, False, WIDE_WINDOW
        disks = [party for party in self.active if not party.is_background]
        least_of_all = min([disk.used for disk in disks], default=inf)
        least_of_delayed = min([disk.used for disk in disks if disk.renew_claim(now)], default=inf)
        most_used = max([disk.used for disk in disks], default=0)
        for party in self.active:
            least_used = least_of_delayed if party.is_stream(now) else least_of_all
            party.gives_way = party.used > 2 * least_used + SMALL_COST
            if party.gives_way:
                is_busiest = party.used > 0.9 * most_used and not party.is_background
                party.window = NARROW_WINDOW if is_busiest else MEDIUM_WINDOW
            else:
                party.window = WIDE_WINDOW if disks else inf
        self.disks, self._quiet_use = len(disks), most_used / 2
        self.is_contended = any(party.gives_way for party in self.active)
        self._on_contention(self.is_contended)

    def shared_room_at(self, lane: Lane, now: float) -> float:
        """Return `now` if the shared window has room, or else when to ask again."""
        is_busy_disk = lane.party.used >= self._quiet_use and not lane.party.is_background
        # A window that shrinks keeps its queue short without a pause.
        can_shrink = 0 < lane.least_limit < NARROW_WINDOW
        if is_busy_disk and not can_shrink:
            self._end_pause_for_lane(now)
            self._pause_for_lane(now)
            if self._is_paused_for_lane:
                return min(now + LOOK_EVERY_S, self._paused_until)
            if self._paused_from <= now < self._paused_until:
                return self._paused_until
        self.fresh = {
            turn: began for turn, began in self.fresh.items() if turn.cost and now < began + FRESH_S
        }
        background = sum([turn.cost for turn in self.fresh if turn.lane.party.is_background])
        disks = sum([turn.cost for turn in self.fresh]) - background
        # One large piece of background work must not shut the disks out.
        if disks + min(background, SHARED_WINDOW // 2) < SHARED_WINDOW:
            return now
        return next(iter(self.fresh.values())) + FRESH_S

    def pause_for_flush(self, party: Party, done: Callable[[_T], None]) -> Callable[[_T], None]:
        """Close the shared window to busy disks while a quieter one flushes.

        If they have not yet run for long enough since their last pause, it closes when they have.
        Returns the function to call in place of `done` when the flush has ended.
        """
        now = self.now()
        self._end_pause_for_lane(now)
        if party.used >= self._quiet_use or not self._may_pause(now):
            return done
        began = max(now, self._may_pause_at)
        self._begin_pause(began)

        def ended(result: _T) -> None:
            if self._paused_from == began:
                paused_s, self._paused_until = max(self.now() - began, 0), -inf
                self._may_pause_at = began + min(paused_s, LONGEST_PAUSE_S) * (1 + RUN_AFTER_PAUSE)
                if not paused_s:
                    self._paused_from = -inf  # The flush has ended before its pause began.
                self._wake_at(-inf)
            done(result)

        return ended

    def _may_pause(self, now: float) -> bool:
        # If the event loop is late, it may have started nothing since the last pause.
        is_starving = self._backlogged and self._served_at <= self._paused_from
        return now >= self._paused_until and not is_starving

    def _begin_pause(self, began: float) -> None:
        self._paused_from, self._paused_until = began, began + LONGEST_PAUSE_S
        self._may_pause_at = began + LONGEST_PAUSE_S * (1 + RUN_AFTER_PAUSE)

    def _pause_for_lane(self, now: float) -> None:
        """Begin a pause if a quiet disk's flush in the commit lane is late.

        This is asked only when a busy disk wants room, so a flush pays nothing for it.
        """
        if now < self._may_pause_at or not self._may_pause(now):
            return
        for began_ns, party in self.lane_flushes(LATE_FLUSH_NS):
            if began_ns > self._late_flush_ns and party.used < self._quiet_use:
                self._late_flush_ns, self._is_paused_for_lane = began_ns, True
                self._begin_pause(now)
                return

    def _end_pause_for_lane(self, now: float) -> None:
        """End such a pause if its time is up, or once the lane has no quiet disk's flush.

        Later flushes keep it going. Otherwise many disks that commit all the time would each
        get only one commit for each turn of a busy disk.
        """
        if not self._is_paused_for_lane:
            return
        is_pending = any(
            began_ns >= self._late_flush_ns and party.used < self._quiet_use
            for began_ns, party in self.lane_flushes(0)
        )
        if not is_pending or now >= self._paused_until:
            paused_s = min(now - self._paused_from, LONGEST_PAUSE_S)
            self._is_paused_for_lane, self._paused_until = False, -inf
            self._may_pause_at = now + paused_s * RUN_AFTER_PAUSE

    def add_backlogged(self, lane: Lane) -> None:
        """Look after a lane in which a request has begun to wait."""
        self._backlogged[lane] = None
        lane.moved_at = self.now()
        self._wake_at(-inf)

    def release_soon(self, lane: Lane, cost: int) -> None:
        """Give a lane room back in the event loop's next round.

        Cached reads end at once. If that made room at once, they could keep the loop to themselves.
        """
        self._released.append((lane, cost))
        self._wake_at(-inf)

    def _start_waiting(self, alarm: float) -> None:
        self._alarms.discard(alarm)
        now, next_at = self.now(), inf
        self._end_pause_for_lane(now)
        if now >= self._paused_until:
            if self._served_at <= self._paused_from:
                # The first step after a pause must start work, even if the event loop is so late
                # that the next pause is due.
                self._may_pause_at = max(self._may_pause_at, now + LOOK_EVERY_S)
            self._served_at = now
        released, self._released = self._released, []
        for lane, cost in released:
            lane.in_flight -= cost
            lane.moved_at = now
        self.is_full = False
        for lane in sorted(self._backlogged, key=lambda lane: lane.party.used):
            next_at = min(next_at, self._serve(lane, now))
        self._wake_at(next_at)

    def _serve(self, lane: Lane, now: float) -> float:
        """Start what a lane has room for; return when to look at it again if no turn ends."""
        party = lane.party
        party.active_at = now
        if now >= self.rank_at or party not in self.active:
            self.rank(party, now)
        if now >= lane.moved_at + STUCK_S:
            lane.moved_at = now
            lane.unready.clear()
            for turn in list(lane.turns):
                turn.end()
        while lane.waiting:
            cost, start = lane.waiting[0]
            if cost and now < lane.rests_until:
                return lane.rests_until
            if (cost and lane.in_flight >= lane.window()) or start in lane.unready:
                return lane.moved_at + STUCK_S
            needs_shared = cost and party.gives_way and lane.in_flight + cost > SMALL_COST
            if needs_shared and (room_at := self.shared_room_at(lane, now)) > now:
                self.is_full = True
                return room_at
            party.used += cost * party.price
            lane.moved_at = now
            # To the back, so that the lanes of one party take turns too.
            self._backlogged[lane] = self._backlogged.pop(lane)
            start()
            # Only now, so that a request that arrives during `start` queues behind the others.
            lane.waiting.popleft()
        del self._backlogged[lane]
        return inf

    def _wake_at(self, alarm: float) -> None:
        if alarm >= min(self._alarms, default=inf):
            return
        self._alarms.add(alarm)
        if self._poller:
            delay_s = max(0.0, alarm - self.now())
            self._poller.call_later(delay_s, partial(self._start_waiting, alarm))
        else:
            with suppress(RuntimeError):  # The nursery is closed: the program is ending.
                self._nursery.start_soon(self._sleep_until, alarm)

    async def _sleep_until(self, alarm: float) -> None:
        await trio.sleep_until(alarm)
        self._start_waiting(alarm)
