"""Failure detection: which nodes the leader reaches, and whether it is itself cut off.

Always holds:
- Failures are often correlated: before a run is voted out all others are pinged, so that runs that
  failed together are judged together. Judged one by one, the last would count as the only complete
  copy (I8). The decision waits for silent nodes if a group would be left with only those.
- A daemon votes nobody out unless it has recently heard from enough hosts to lead.
- A run that counts as silent gets more time with each ping, in case it is only overloaded.
- No decision is taken here: `storaged.leader.reachability` and `storaged.leader.standing` judge.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import UnreachableError
from sheepfs.core.records import AliveRecord
from sheepfs.core.votes import count_votes
from sheepfs.net.backoff import Backoff
from sheepfs.runtime.tasks import sleep_about
from storaged.leader.decision import as_in_map, leaves_doubtful
from storaged.leader.reachability import SILENT_AFTER_S, Outcome, Reachability, Run
from storaged.leader.standing import may_lead, voters

log = logging.getLogger(__name__)

Ping = Callable[[str, int], Awaitable[bool]]
"""(address, incarnation) -> whether that run is there; UnreachableError if unknown."""

PING_EVERY_S = 1.0
PING_DEADLINE_S = 1.0
"""A refusal comes at once; longer than this is silence."""
LONGEST_ROUND_S = 1.5
ASK_ALL_S = 0.5
"""How long all other runs get to answer before one is voted out."""
LATELY_S = 2.0
"""Shorter than the silence timeout, so that nodes just cut off do not count as heard lately."""
PINGS_AT_ONCE = 32
BURST_PAUSE_S = 0.005
"""Pings are paced, not limited: those of a silent rack must not hold up the others."""


class Liveness:
    """Pings other daemons and remembers the results.

    Args:
        node: this daemon's.
        heard: returns when runs last answered on other connections, which ping each second.
        has_company: whether somebody on another host has talked with this daemon lately.
        on_news: called when a run becomes reachable or unreachable.
        zone: this daemon's.
        served: returns the map that this daemon uses, for the zones of the nodes in `heard`.
    """

    def __init__(
        self,
        node: int,
        ping: Ping,
        heard: Callable[[], Mapping[Run, float]],
        has_company: Callable[[], bool],
        on_news: Callable[[], None],
        *,
        zone: str = "",
        served: Callable[[], ClusterMap] = lambda: ClusterMap(0, ""),
    ) -> None:
        self._node = node
        self._zone = zone
        self._served = served
        self._ping = ping
        self._heard = heard
        self._has_company = has_company
        self._on_news = on_news
        self._reach = Reachability()
        self._addresses: dict[Run, str] = {}
        self._asking: set[Run] = set()
        self._backoffs: dict[int, tuple[int, Backoff]] = {}
        """Node -> its run, and the deadline of that run's pings. They outlast a term."""
        self._nursery: trio.Nursery
        self._asked_about: frozenset[Run] = frozenset()
        """Runs that are gone, and since whose failure all others have been pinged."""
        self._leads_since = 0.0
        self._former: frozenset[Run] = frozenset()
        """The previous leader, if known."""

    def begin_to_lead(self) -> None:
        """Remember the previous leader, which is the run that was being watched, and watch all."""
        self._leads_since = trio.current_time()
        self._former = frozenset(self._addresses)
        # The first round of pings begins before etcd is read, and must not miss the other drives
        # of the previous leader's host: they may have failed with it.
        known = {n: AliveRecord(n, run, at, "", 0.0) for (n, run), at in self._addresses.items()}
        self.watch((as_in_map(self._served()) | known).values())

    def forget(self) -> None:
        """Forget everybody."""
        self.watch(())
        self._former = self._asked_about = frozenset()

    # --- asking --------------------------------------------------------------------------------

    def watch(self, others: Collection[AliveRecord]) -> None:
        """Ping these runs from now on, except this node's, and forget all others."""
        former = self._addresses
        self._addresses = {
            (record.id, record.incarnation): record.address
            for record in others
            if record.id != self._node
        }
        known = self._served().nodes.keys() | {node for node, _ in self._addresses}
        for removed in self._backoffs.keys() - known:
            del self._backoffs[removed]
        # What was found at a run's former address says nothing about it.
        self._reach.forget_all_but(
            {run for run, address in self._addresses.items() if former.get(run, address) == address}
        )
        now, heard = trio.current_time(), self._heard()
        for run in self._addresses.keys() & heard.keys() - former.keys():
            self._reach.recall(run, heard[run], now)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Ping all watched runs each second, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            while True:
                # A silent run extends a round to its deadline; the next round begins then.
                # A ping with a longer deadline goes on beside the next rounds.
                async with trio.open_nursery() as a_round:
                    a_round.start_soon(self._ask_beside, list(self._addresses), LONGEST_ROUND_S)
                    await sleep_about(PING_EVERY_S if self._addresses else 0.05)

    async def ask_all(self) -> None:
        """Ping all watched runs now, and wait for the results, but no longer than a round."""
        with trio.move_on_after(LONGEST_ROUND_S):
            await self.ask(self._addresses)

    async def ask(self, runs: Collection[Run]) -> None:
        """Ping those of these runs that are watched, and wait for the results."""
        async with trio.open_nursery() as nursery:
            for count, run in enumerate(list(runs)):
                if count and not count % PINGS_AT_ONCE:
                    await trio.sleep(BURST_PAUSE_S)
                if run in self._addresses and run not in self._asking:
                    nursery.start_soon(self._ask_one, run, self._addresses[run])

    async def _ask_beside(self, runs: Collection[Run], wait_s: float) -> None:
        """Ping, and wait at most `wait_s`; later results are still recorded."""
        all_ended = trio.Event()

        async def ask() -> None:
            await self.ask(runs)
            all_ended.set()

        self._nursery.start_soon(ask)
        with trio.move_on_after(wait_s):
            await all_ended.wait()

    async def _ask_one(self, run: Run, address: str) -> None:
        self._asking.add(run)
        try:
            sent = trio.current_time()
            outcome = Outcome.SILENT
            backoff = self._backoff(run)
            with trio.move_on_after(backoff.timeout_s) as waiting, suppress(UnreachableError):
                is_there = await self._ping(address, run[1])
                outcome = Outcome.ALIVE if is_there else Outcome.DEAD
            if self._addresses.get(run, address) != address:
                return
            now = trio.current_time()
            is_news = self._reach.note(run, outcome, sent, now)
            if outcome is Outcome.ALIVE:
                backoff.answered(now - sent)
            elif waiting.cancelled_caught and run in self._reach.silent:
                backoff.expired()
            if is_news:
                log.info("ping: node %d at %s is %s", run[0], address, outcome.value)
                self._on_news()
        finally:
            self._asking.discard(run)

    def _backoff(self, run: Run) -> Backoff:
        node, incarnation = run
        if node not in self._backoffs or self._backoffs[node][0] != incarnation:
            self._backoffs[node] = incarnation, Backoff(PING_DEADLINE_S)
        return self._backoffs[node][1]

    def _deadline_s(self, run: Run) -> float:
        return self._backoff(run).timeout_s

    # --- judging -------------------------------------------------------------------------------

    def was_heard(self, run: Run | None) -> bool:
        """Return whether a run has answered lately on this daemon's own link to it."""
        heard = None if run is None else self._heard().get(run)
        return heard is not None and heard > trio.current_time() - LATELY_S

    def has_answered(self, run: Run, since: float) -> bool:
        """Return whether a watched run has answered since then."""
        return self._reach.has_answered(run, since)

    def answering(self) -> set[int]:
        """Return the nodes that have answered lately, and this one."""
        since = trio.current_time() - LATELY_S
        heard = (run[0] for run in self._addresses if self._reach.has_answered(run, since))
        return {self._node, *heard}

    def is_lost(self, run: Run) -> bool:
        """Return whether a run is silent on this daemon's link to it, while most hosts answer."""
        now, heard = trio.current_time(), self._heard()
        is_silent = now - heard.get(run, now) > PING_EVERY_S + SILENT_AFTER_S
        return is_silent and self._is_enough(self._links(), wins_tie=False)

    def give_up_on(self, run: Run) -> None:
        """Count a watched run as gone until it answers, without waiting for more pings."""
        self._reach.give_up_on(run)

    def is_over(self, run: Run) -> bool:
        """Return whether a run refuses connections, or was replaced."""
        return run in self._reach.over

    def unreachable(self, current: ClusterMap) -> frozenset[Run]:
        """Return the runs that count as gone; those down in the map do until they answer."""
        return self._reach.unreachable(
            [
                (node.id, node.incarnation)
                for node in current.nodes.values()
                if node.state is NodeState.DOWN and node.id != self._node
            ]
        )

    async def can_judge(self, current: ClusterMap, alive: Mapping[int, AliveRecord]) -> bool:
        """Return whether enough is known to decide which nodes are out.

        Call only while `run` is running. If a run of the map is newly gone, all others are pinged.
        False if silent ones must be judged first, which takes a few more pings.
        """
        runs = {(record.id, record.incarnation) for record in alive.values()}
        runs -= self._reach.unreachable()
        gone = frozenset(
            (node.id, node.incarnation)
            for node in current.nodes.values()
            if node.state is not NodeState.DOWN and (node.id, node.incarnation) not in runs
        )
        if not gone <= self._asked_about:
            asked = trio.current_time()
            others = self._addresses.keys() - gone
            slowest_s = max(map(self._deadline_s, others & runs), default=PING_DEADLINE_S)
            await self._ask_beside(others, ASK_ALL_S * slowest_s / PING_DEADLINE_S)
            out = self._reach.unreachable()
            silent = {r for r in others - out if not self._reach.has_answered(r, asked)}
            if not self.is_in_touch(current, alive) or leaves_doubtful(
                current, {n for n, _ in gone | out}, {n for n, _ in silent}
            ):
                return False
        self._asked_about = gone
        return True

    def may_stand(self, former: Run | None = None) -> bool:
        """Return whether enough hosts seem reachable, without pinging any.

        Args:
            former: the last leader. If it has yielded in an even split, its whole half must.
        """
        wins_tie = self._has_company() or not self.was_heard(former)
        return self._is_enough(self._links(), wins_tie and not self._is_out(self._served()))

    def _is_out(self, current: ClusterMap) -> bool:
        """Return whether this node is voted out. With its outdated copies, it must win no tie."""
        me = current.nodes.get(self._node)
        return me is not None and me.state is NodeState.DOWN

    def share_unheard(self) -> float:
        """Return the fraction of the linked hosts that were not heard lately."""
        votes = count_votes((zone, not is_heard) for zone, is_heard in self._links())
        return float(votes.given / max(votes.hosts, 1))

    def _links(self) -> list[tuple[str, bool]]:
        """Return for each of this daemon's own links the node's zone, and whether it is heard."""
        nodes, since = self._served().nodes, trio.current_time() - LATELY_S
        # A node that is not in the map counts as a host of its own.
        return [
            (nodes[node].zone if node in nodes else f"node {node}", when > since)
            for (node, _), when in self._heard().items()
        ]

    def _is_enough(self, others: Iterable[tuple[str, bool]], wins_tie: bool) -> bool:
        """Return whether this daemon may lead, given (zone, is reached) of each other node."""
        votes = count_votes([(self._zone, True), *others])
        return may_lead(votes.hosts - 1, votes.given - 1, wins_tie)

    def is_in_touch(self, current: ClusterMap, alive: Mapping[int, AliveRecord]) -> bool:
        """Return whether enough running hosts have answered lately for this one to lead."""
        now = trio.current_time()

        def is_reached(run: Run) -> bool:
            lately_s = LATELY_S + self._deadline_s(run) - PING_DEADLINE_S
            return self._reach.has_answered(run, now - lately_s)

        return self._may_lead(current, alive, is_reached)

    def is_cut_off(self, current: ClusterMap, alive: Mapping[int, AliveRecord]) -> bool:
        """Return whether so many running hosts are silent that this one must be cut off."""
        return not self._may_lead(current, alive, lambda run: run not in self._reach.silent)

    def _may_lead(
        self,
        current: ClusterMap,
        alive: Mapping[int, AliveRecord],
        is_reached: Callable[[Run], bool],
    ) -> bool:
        others = voters(current, alive, self._reach.over, self._node)
        # A leader that resigned is no candidate until it reaches us, so this half has to lead.
        # That holds until all nodes of its host are voted out.
        yielded = {current.nodes[node].zone for node, _ in self._former if node in current.nodes}
        is_heir = any(
            alive[run[0]].zone in yielded and not self._reach.has_answered(run, self._leads_since)
            for run in others
        )
        wins_tie = not self._is_out(current) and (is_heir or self._has_company())
        return self._is_enough(((alive[run[0]].zone, is_reached(run)) for run in others), wins_tie)
