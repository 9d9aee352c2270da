"""The leader: the one daemon that decides which nodes are up and writes the cluster map.

Always holds:
- Every change of the map is one transaction on condition that the `leader` key and the `map` key
  are as this leader last saw them. A leader that was paused, cut off or replaced changes nothing.
- A sick leader resigns while it hears a node that is not sick.
- A leader that reaches fewer than half of the running hosts considers itself cut off: it votes
  nobody out, resigns, and is a candidate again only when it reaches them.
- After an etcd outage long enough for leases to expire, a missing lease proves nothing until each
  daemon has had time to get a new one.
- No map is written to an etcd whose map is older than the one this daemon uses.
- No decision is taken here: `decision.py` decides, `liveness.py` observes, this module acts.
  `election.py` gets the leader key.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState, Sickness
from sheepfs.core.counters import COUNTERS
from sheepfs.core.errors import ProtocolError, SheepError, UnreachableError
from sheepfs.core.features import OLDEST_LEVEL, REQUIRED, is_too_old
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Put, Transaction, Unchanged
from sheepfs.core.node_status import Trouble
from sheepfs.core.outliers import Observation
from sheepfs.core.records import AliveRecord, ClusterConfig, LeaderRecord
from sheepfs.core.room import Room, Usage
from sheepfs.metadata.roots import EmptyPools
from sheepfs.metadata.store import NO_ANSWER, Store
from sheepfs.metadata.stored_map import write_map
from sheepfs.monitoring.logs import Complaint
from sheepfs.recovery.hold import awaited
from sheepfs.runtime.tasks import wall_clock
from storaged.leader.complaints import Complaints
from storaged.leader.counter_watch import CounterWatch
from storaged.leader.decider import Decider
from storaged.leader.decision import Joined, as_in_map
from storaged.leader.downtime import Downtimes
from storaged.leader.ejection import Ejection
from storaged.leader.election import Election
from storaged.leader.epochlog import has_applied_loss, log_changes, log_losses
from storaged.leader.liveness import ASK_ALL_S, Liveness, Ping
from storaged.leader.observation import EtcdState, look
from storaged.leader.reachability import Run
from storaged.leader.readmission import Probe, Readmission
from storaged.leader.relief import Relief
from storaged.leader.terms import in_term
from storaged.leader.view import Inputs
from storaged.membership.membership import ALIVE_TTL_S, Announcer, refuse_older_map
from storaged.replica.joining import JoinedGroup

log = logging.getLogger(__name__)

DECIDE_EVERY_S = 0.5
"""While time alone may change the decision. Otherwise hints and pings wake the leader."""
LEAD_POLL_S = 5.0
OUT_AFTER_S = 600.0
"""A node down for longer is given up: its share is rebuilt elsewhere."""
BATCH_S = 0.01
"""Hints and reports come in bursts: one decision for each burst."""
AWAY_S = ALIVE_TTL_S * 2 / 3
"""If etcd is silent for longer, a lease may have expired: it is renewed at a third of its TTL."""
COMPLAINTS_EVERY_S = 0.1
CUT_OFF = (
    "does not reach most of the nodes that are alive in etcd: stepping down."
    " Is its network to them broken?"
)


class Leader:
    """This daemon's part in leader election: it follows until it becomes the leader.

    Args:
        config: the cluster's fixed facts.
        announcer: this daemon's announcement, whose lease the leader key uses.
        ping: checks whether a run is at an address (storaged.leader.ping).
        on_map: called with each map that this leader committed or found.
        out_after_s: how long a node may be down before it is given up; asked at each decision.
        peer_wait_s: how long absent nodes are waited for by standbys, or after a restore.
        has_company: whether somebody on another host has talked with this daemon lately; decides
            which half leads when two halves of the cluster lose each other.
        heard: returns when other runs last answered on this daemon's links, which ping each second.
        served: the map that this daemon uses; an etcd with an older one was rolled back.
        wall: seconds since 1970, read once; stamps `down_since`.
        rooms: how full nodes are, as far as known.
        sample: as `Deputy.sample`.
        probe: what a run must pass to enter the map.
        usage: `rooms` with what each node stores. With None, every rebuild is taken to fit.
        pausing: returns the nodes that pause so much that they should be out.
    """

    def __init__(
        self,
        store: Store,
        keys: Keys,
        config: ClusterConfig,
        announcer: Announcer,
        ping: Ping,
        on_map: Callable[[ClusterMap], object],
        *,
        out_after_s: Callable[[], float] = lambda: OUT_AFTER_S,
        peer_wait_s: Callable[[], float] = lambda: 0.0,
        has_company: Callable[[], bool] = lambda: True,
        heard: Callable[[], Mapping[Run, float]] = dict,
        served: Callable[[], ClusterMap] = lambda: ClusterMap(0, ""),
        wall: Callable[[], float] = wall_clock,
        rooms: Callable[[], Mapping[int, Room]] = dict,
        sample: Callable[[], Collection[int] | None] = lambda: None,
        probe: Probe | None = None,
        usage: Callable[[], Mapping[int, Usage] | None] = lambda: None,
        pausing: Callable[[], Mapping[int, Sickness]] = dict,
    ) -> None:
        self.is_leader = False
        """Whether this daemon leads, as far as it knows."""
        self._store, self._keys, self._config = store, keys, config
        self._announcer = announcer
        announcer.on_renewal = self._note_answer
        self._liveness = Liveness(
            *(announcer.node, ping, heard, has_company, self._hear_news),
            zone=announcer.record.zone,
            served=served,
        )
        self._on_map = on_map
        self._out_after_s, self._peer_wait_s = out_after_s, peer_wait_s
        self._leads_since = 0.0
        self._served, self._wall, self._rooms, self._usage = served, wall, rooms, usage
        self._readmission = Readmission(announcer.node, probe, self._decide_soon)
        self._counters = CounterWatch(store, keys)
        self._relief = Relief()
        self._pausing = pausing
        self._complaints = Complaints()
        self._ejection = Ejection()
        self._downtimes = Downtimes()
        self._election = Election(
            *(store, keys, announcer, self._liveness, self._complaints),
            served=served,
            note_answer=self._note_answer,
            wait_for_others=self._wait_for_others,
            complain=self._complain,
            sample=sample,
        )
        self._epoch = 0
        self._grace_until = -1.0
        self._answered = math.inf
        """When etcd answered last."""
        self._complaint = Complaint()
        self._decider = Decider(self._decide_soon)
        self._empty: EmptyPools | None = None
        self._reported: set[Run] = set()
        self._seen = EtcdState(ClusterMap(0, config.cluster))
        self._reading = trio.CancelScope()
        self._is_idle = False
        """All is well, and time alone changes nothing."""
        self._wake = trio.Event()
        self._urgent = trio.Event()
        self._has_complaints = trio.Event()

    def report(self, node: int, incarnation: int) -> None:
        """Take a report that a run is unreachable; it is pinged at once."""
        if self.is_leader:
            self._reported.add((node, incarnation))
            self._urgent.set()
        else:
            self._election.report((node, incarnation))

    def observed(self, observation: Observation) -> None:
        """Take a report about a suspected node."""
        self._complaints.take(observation)
        if self.is_leader:
            self._has_complaints.set()
        else:
            self._election.hear_complaints(observation)

    def troubles(self) -> list[Trouble]:
        """Describe trouble for which no node was taken out; only the leader knows all of it."""
        if not self.is_leader:
            return []
        lasting = self._complaints.lasting(self._seen.map, self._seen.patience.slow_s)
        warnings = self._counters.warnings(self._seen)
        lasting += [Trouble("counter-ends", "", text) for text in warnings]
        return lasting + self._readmission.complaints

    def lasting_complaints(self) -> list[str]:
        """Return the sentences of `troubles`."""
        return [each.text for each in self.troubles()]

    def counters_used(self) -> dict[str, float]:
        """Return the used share of each counter; only the leader knows."""
        return self._counters.used(self._seen) if self.is_leader else {}

    @property
    def known_leader(self) -> LeaderRecord | None:
        """Who leads, as last read."""
        return self._election.known_leader

    def joined(self, node: int, incarnation: int, groups: list[JoinedGroup]) -> None:
        """Take a node's report that it has resynced groups (ignored unless leading)."""
        reports = (Joined(node, incarnation, *group) for group in groups)
        if self.is_leader and self._decider.promotions.add(reports, trio.current_time()):
            self._wake.set()

    @property
    def term(self) -> int:
        """A number that differs each time this daemon becomes the leader."""
        return self._election.revision

    def retire(self, empty: EmptyPools) -> None:
        """Retire pools with the next decision, unless a layer has been created by then."""
        self._empty = empty
        self._wake.set()

    def given_up_in_s(self) -> dict[int, float]:
        """Return down node -> seconds until it is given up; 0 if it already is."""
        now = trio.current_time()
        return self._downtimes.left_s(self._out_after_s(), self._seen.wishes, now)

    async def run(self) -> None:
        """Follow and lead in turn until cancelled."""
        # Read the wall clock only once, so that its jumps never affect a decision (I13).
        self._started_wall = self._wall() - trio.current_time()
        while True:
            await self._election.follow(self._note_downtimes)
            await self._lead()
            await self._wait_for_others()

    def _note_downtimes(self) -> None:
        served = self._served()
        self._downtimes.look(served.nodes, trio.current_time(), served.sick)

    # --- leading -------------------------------------------------------------------------------

    async def _lead(self) -> None:
        """Lead until this daemon loses the leader key."""
        log.info("node %d leads the cluster", self._announcer.node)
        self.is_leader, self._leads_since = True, trio.current_time()
        self._liveness.begin_to_lead()
        self._ejection = Ejection()
        try:
            async with trio.open_nursery() as nursery:
                keys = self._keys
                wanted = keys.pools, keys.cold_pools, keys.wishes, keys.accepted_loss, keys.settings
                nursery.start_soon(self._hint, LEAD_POLL_S, keys.leader, keys.alive, *wanted)
                await nursery.start(self._liveness.run)
                await nursery.start(self._readmission.run)
                nursery.start_soon(self._ping_reported)
                nursery.start_soon(self._decider.planner.run)
                nursery.start_soon(self._hear_complaints)
                nursery.start_soon(self._counters.run)
                while await self._look_and_decide():
                    with trio.move_on_after(math.inf if self._is_idle else DECIDE_EVERY_S):
                        await self._wake.wait()
                        await trio.sleep(BATCH_S)
                nursery.cancel_scope.cancel()
        finally:
            self.is_leader = False
            self._decider = Decider(self._decide_soon)
            self._empty = None
            self._liveness.forget()
        log.warning("node %d is no longer the leader", self._announcer.node)

    async def _look_and_decide(self) -> bool:
        """Do one round; return whether this daemon still leads."""
        self._wake = trio.Event()
        self._is_idle = False
        served = self._served().epoch
        try:
            with trio.CancelScope() as self._reading:
                seen = await look(
                    self._store, self._keys, self._seen, self._election.revision, self._complain
                )
            if self._reading.cancelled_caught:
                return True
            self._note_answer()
            if seen is None:
                return False
            refuse_older_map(seen.map.epoch, served)
            self._seen = seen
            await self._decide(seen)
        except NO_ANSWER as error:
            self._complain("membership stands still: %s", error)
        except ProtocolError as error:
            self._complain("cannot lead: %s", error)
        return True

    async def _nodes_to_judge(self, seen: EtcdState) -> dict[int, AliveRecord] | None:
        """Return the nodes that count as alive, or None if this leader must decide nothing now."""
        is_late = trio.current_time() >= self._leads_since + self._peer_wait_s()
        if awaited(seen.map, seen.alive, is_late=is_late):
            return None
        alive = {n: record for n, record in seen.alive.items() if not is_too_old(record.features)}
        if trio.current_time() < self._grace_until:
            alive = {**as_in_map(seen.map), **alive}
        me = self._announcer.record
        if alive.get(me.id, me).incarnation != me.incarnation:
            return None  # Nobody pings its former run, which would count as the last survivor.
        self._liveness.watch(alive.values())
        if self._liveness.is_cut_off(seen.map, alive):
            await self._give_up(CUT_OFF)
            return None
        if self._election.should_yield(seen.map) or self._readmission.has_failed:
            await self._give_up("is sick: stepping down")
            return None
        if not await self._liveness.can_judge(seen.map, alive):
            return None
        return alive

    async def _decide(self, seen: EtcdState) -> None:
        self._publish(seen.map)
        alive = await self._nodes_to_judge(seen)
        if alive is None or await self._raise_level(seen):
            return
        empty, self._empty = self._empty, None
        inputs = await self._inputs(seen, alive, empty)
        decision = self._decider.decide(seen, inputs, trio.current_time())
        if decision is None:
            # While a node is down or sick, or a report waits, time alone may change the decision.
            is_all_up = all(node.state is not NodeState.DOWN for node in seen.map.nodes.values())
            waits = inputs.unreachable or inputs.sick or self._decider.promotions.reports
            self._is_idle = is_all_up and alive == seen.alive and not waits
            return
        if following := decision.following:
            me = self._announcer.record.incarnation
            following = await in_term(self._store, self._keys, following, me)
        is_news = following is not None or seen.accepted_revision
        if is_news and not await self._commit(seen, following, empty):
            self._wake.set()  # Read the leader key and the map again.
            return
        if following is not None:
            log_changes(seen.map, following)
            log_losses(seen, following)
            self._publish(following)
        self._decider.done(decision, trio.current_time())

    async def _inputs(
        self, seen: EtcdState, alive: Mapping[int, AliveRecord], empty: EmptyPools | None
    ) -> Inputs:
        unreachable, sick = await self._readmission.hold_back(
            seen.map, alive, self._liveness.unreachable(seen.map), self._find_sick()
        )
        now = trio.current_time()
        self._downtimes.look(seen.map.nodes, now, seen.map.sick)
        return Inputs(
            *(alive, unreachable, seen.pools, self._config.pg_count),
            joined=(),
            now=self._started_wall + now,
            overdue=[node for node, left_s in self.given_up_in_s().items() if not left_s],
            wishes=seen.wishes,
            accepted=seen.accepted,
            patience=seen.patience,
            relief=self._relief.look(seen.map, self._rooms(), now),
            ended=seen.ended,
            empty=empty.pools if empty else (),
            sick=sick,
            cold_wanted=seen.cold_pools,
            classes=seen.classes,
            cold_closed=seen.cold_closed,
            late=self._downtimes.longer_than(self._peer_wait_s(), now),
            racks=seen.racks,
            groups=seen.groups,
            usage=self._usage(),
        )

    async def _raise_level(self, seen: EtcdState) -> bool:
        """Make an earlier release's map refuse older programs; return whether that was due."""
        # An accepted loss is used up by the next map, so a decision must come first.
        if seen.map.level >= OLDEST_LEVEL or seen.accepted_revision:
            return False
        log.info("versions of sheepfs before release 0.3 are refused from now on")
        following = replace(seen.map, requires=seen.map.requires | REQUIRED).with_changes()
        if await self._commit(seen, following, None):
            self._publish(following)
        self._wake.set()
        return True

    def _find_sick(self) -> dict[int, Sickness]:
        seen, now = self._seen, trio.current_time()
        about = self._complaints.about(seen.map)
        heard = self._liveness.answering()
        return self._ejection.look(seen.map, about, heard, now, seen.patience, self._pausing())

    async def _commit(
        self, seen: EtcdState, following: ClusterMap | None, empty: EmptyPools | None
    ) -> bool:
        """Commit the next map, if any, provided etcd is unchanged; return whether it was."""
        if following is not None and following.epoch > COUNTERS["epoch"].last:
            raise ProtocolError("the epochs of the cluster map are used up")
        conditions = [Unchanged(self._keys.leader, self._election.revision)]
        # Whoever creates a layer puts its pool's key, if that is missing.
        conditions += [Unchanged(self._keys.pool(n), 0) for n in seen.map.retired - seen.pools]
        changes: list[Put | Delete] = []
        if empty is not None:
            conditions.append(empty.condition)
            changes += [empty.fence, *(Delete(self._keys.pool(n)) for n in empty.pools)]
        if seen.accepted_revision:
            # The accepted loss was applied or came too late: it must not apply to a later map.
            conditions.append(Unchanged(self._keys.accepted_loss, seen.accepted_revision))
            changes.append(Delete(self._keys.accepted_loss))
            if seen.accepted and not has_applied_loss(seen, following):
                changes.append(Delete(self._keys.loss(seen.accepted.epoch)))
        if following is not None:
            return await write_map(
                self._store, self._keys, seen.stored, following, conditions, changes
            )
        conditions.append(Unchanged(self._keys.map, seen.map_revision))
        return await self._store.commit(Transaction(conditions, changes)) is not None

    def _publish(self, cluster_map: ClusterMap) -> None:
        if cluster_map.epoch > self._epoch:
            self._epoch = cluster_map.epoch
            self._on_map(cluster_map)

    def _note_answer(self) -> None:
        """Detect an etcd outage by the gap between answers, whether calls failed or were slow."""
        now = trio.current_time()
        if now - self._answered > AWAY_S:
            # Each daemon notices within a call's deadline, and retries every second.
            self._grace_until = now + ALIVE_TTL_S
        self._answered = now

    def _complain(self, message: str, error: SheepError) -> None:
        """Log a persistent problem, rate-limited (I12)."""
        if self._complaint.due():
            log.warning(message, error)

    # --- giving the key up ---------------------------------------------------------------------

    async def _give_up(self, why: str) -> None:
        """Resign, so that a better connected node can lead."""
        log.warning("node %d %s", self._announcer.node, why)
        unchanged = Unchanged(self._keys.leader, self._election.revision)
        await self._store.commit(Transaction([unchanged], [Delete(self._keys.leader)]))
        self._wake.set()

    async def _wait_for_others(self) -> None:
        """Return once enough of the running hosts answer.

        The survivor of two hosts waits here until the other's leases end, and its VMs with it.
        So after the first round, no look at etcd waits for pings.
        """
        if not await self._is_in_touch(pings_first=True):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._hint, LEAD_POLL_S, self._keys.alive)
                await nursery.start(self._liveness.run)
                while not await self._is_in_touch(pings_first=False):
                    with trio.move_on_after(DECIDE_EVERY_S):
                        await self._wake.wait()
                        await trio.sleep(BATCH_S)
                    self._wake = trio.Event()
                nursery.cancel_scope.cancel()
        self._liveness.forget()

    async def _is_in_touch(self, *, pings_first: bool) -> bool:
        try:
            seen = await look(self._store, self._keys, self._seen, None, self._complain)
        except (UnreachableError, ProtocolError) as error:
            self._complain("cannot read the membership: %s", error)
            return False
        self._note_answer()
        if seen is None:
            return False
        self._liveness.watch(seen.alive.values())
        if pings_first:
            with trio.move_on_after(ASK_ALL_S):
                await self._liveness.ask_all()
        return self._liveness.is_in_touch(seen.map, seen.alive)

    # --- hints and reports ---------------------------------------------------------------------

    def _decide_soon(self) -> None:
        self._wake.set()

    def _hear_news(self) -> None:
        """Decide again because a node came or went, without waiting for a read that hangs.

        A read that was sent during an outage of etcd may hang until its deadline.
        """
        self._wake.set()
        self._election.hear_news()
        self._reading.deadline = min(self._reading.deadline, trio.current_time() + DECIDE_EVERY_S)

    async def _hint(self, poll_s: float, *prefixes: str) -> None:
        async with self._store.watch(*prefixes, poll_s=poll_s) as hints:
            async for _ in hints:
                self._wake.set()

    async def _ping_reported(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                await self._urgent.wait()
                self._urgent = trio.Event()
                reports, self._reported = self._reported, set()
                nursery.start_soon(self._liveness.ask, reports)
                await trio.sleep(BATCH_S)

    async def _hear_complaints(self) -> None:
        """Judge reports as they come, and ask etcd only if the verdict changes."""
        while True:
            await self._has_complaints.wait()
            self._has_complaints = trio.Event()
            if self._find_sick() != self._seen.map.sick:
                self._wake.set()
            await trio.sleep(COMPLAINTS_EVERY_S)
