"""Leader election: a daemon follows, and takes the leader key when the leader is gone.

Always holds:
- The leader key uses the lease of the daemon's own `alive` key: both expire together.
- A leader whose address refuses connections is replaced at once, by compare-and-swap. One that is
  silent is replaced when two hosts that hear most hosts have lost it, else when its lease ends.
- A firewall refuses connections too. So a daemon that is voted out, or a former leader that has not
  heard its successor, waits for the lease: two that cannot talk never take the key in turn.
- A leader whose link lags is replaced by one of its probers: their reports would reach it late, and
  it would take sound nodes for silent.
- A sick node is no candidate while it hears one that is not.
- In a large cluster, only those that watch the leader ping it (deputy.py). The others follow its
  key, stand for it later, and ask about their heartbeat peers alone.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import ProtocolError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue, Put, Transaction, Unchanged
from sheepfs.core.outliers import Observation
from sheepfs.core.records import AliveRecord, LeaderRecord
from sheepfs.metadata.store import NO_ANSWER, RETRY_S, LeaseGoneError, Store
from sheepfs.metadata.stored_map import read_map
from sheepfs.runtime.tasks import tick_after
from storaged.leader.complaints import Complaints
from storaged.leader.ejection import lags
from storaged.leader.liveness import Liveness
from storaged.leader.observation import Complain
from storaged.leader.reachability import Run
from storaged.membership.membership import Announcer

log = logging.getLogger(__name__)

FOLLOW_PING_S = 1.0
"""How often followers ping the leader. The links notice its exit at once, but not its silence."""
FOLLOW_POLL_S = 3.0
"""While the leader answers. If it is silent, its key is read before every ping."""
NEW_LEADER_S = 3.0
"""A new leader gets this long to vote out the nodes that do not reach it."""
CLAIM_AGAIN_S = 0.01
NO_LEASE_S = 0.25
"""No claim can succeed until the next renewal has found that the lease has ended."""
WATCHER_WAITS_S = 0.2
OTHER_WAITS_S = 1.0
UNHEARD_WAITS_S = 2.0
"""How long a free key is left to those who know more: by a watcher of the last leader, by any other
daemon, and in addition by one that hears none of its peers."""


class Election:
    """This daemon while it does not lead.

    Args:
        served: returns the map that this daemon uses.
        note_answer: called whenever etcd has answered.
        wait_for_others: returns once this daemon reaches enough hosts to lead.
        sample: as `Deputy.sample`.

    Attributes:
        known_leader: who leads, as last read.
        revision: of the leader key, as this daemon last won it.
    """

    def __init__(
        self,
        store: Store,
        keys: Keys,
        announcer: Announcer,
        liveness: Liveness,
        complaints: Complaints,
        *,
        served: Callable[[], ClusterMap],
        note_answer: Callable[[], None],
        wait_for_others: Callable[[], Awaitable[None]],
        complain: Complain,
        sample: Callable[[], Collection[int] | None] = lambda: None,
    ) -> None:
        self.known_leader: LeaderRecord | None = None
        self.revision = 0
        self._store = store
        self._keys = keys
        self._announcer = announcer
        self._liveness = liveness
        self._complaints = complaints
        self._served = served
        self._note_answer = note_answer
        self._wait_for_others = wait_for_others
        self._complain = complain
        self._sample = sample
        self._has_watched = False
        """This daemon watched the previous leader."""
        self._former: Run | None = None
        """The previous leader."""
        self._leader_since = 0.0
        self._is_reported = False
        self._reading_key = trio.CancelScope()
        self._pinging_leader = trio.CancelScope()
        self._wake = trio.Event()
        """The key is to be read again."""
        self._urgent = trio.Event()
        """The next round is to begin now."""

    def report(self, run: Run) -> None:
        """Take a report that a run is unreachable; if it leads, it is pinged at once."""
        if run == self._leaders_run and self._watches(run[0]):
            self._is_reported = True
            self._urgent.set()

    def hear_news(self) -> None:
        """Read the key in the next round: the leader came or went."""
        self._wake.set()

    def hear_complaints(self, newest: Observation) -> None:
        """Act at once if the complaints now show that the leader is deserted, or lags."""
        if self._is_deserted(self._leaders_run):
            self._reading_key.cancel()
            self._hurry()
        elif newest.observer_node and newest.is_lagging and self._lags(self._leaders_run):
            self._wake.set()
            self._hurry()

    @property
    def _leaders_run(self) -> Run | None:
        leader = self.known_leader
        return None if leader is None else (leader.node, leader.incarnation)

    def _watches(self, node: int) -> bool:
        sample = self._sample()
        return sample is None or node in sample

    async def follow(self, each_round: Callable[[], None]) -> None:
        """Return once this daemon holds the leader key, at `revision`."""
        async with trio.open_nursery() as nursery:
            self._wake.set()
            nursery.start_soon(self._watch_key)
            must_read = True
            while True:
                pause_s = FOLLOW_PING_S
                each_round()
                run = self._leaders_run
                is_far = run is not None and not self._watches(run[0])
                is_well = is_far or (not self._is_reported and self._liveness.was_heard(run))
                self._is_reported, self._urgent = False, trio.Event()
                must_read |= self._wake.is_set() or not is_well
                try:
                    if must_read:
                        self._wake = trio.Event()
                        if await self._try_to_win(await self._read_key()):
                            break
                        must_read = False
                    elif run is not None:
                        # The link's own pings are small, and pass a link with a wrong MTU.
                        await self._ping_leader(run)
                except NO_ANSWER as error:
                    self._complain("membership stands still: %s", error)
                    pause_s = RETRY_S
                except ProtocolError as error:
                    self._complain("cannot follow the leader: %s", error)
                if not self._wake.is_set():
                    with trio.move_on_at(tick_after(pause_s)):
                        await self._urgent.wait()
            nursery.cancel_scope.cancel()

    async def _read_key(self) -> KeyValue | None:
        """Read the leader key; once more if the leader is found deserted meanwhile.

        If etcd's leader died with it, a read sent during etcd's election may hang.
        """
        with trio.CancelScope() as scope:
            if not self._is_deserted(self._leaders_run):
                self._reading_key = scope
            found = await self._store.get(self._keys.leader)
        if scope.cancelled_caught:
            found = await self._store.get(self._keys.leader)
        self._note_answer()
        return found

    async def _try_to_win(self, found: KeyValue | None) -> bool:
        me = self._announcer
        before = self.known_leader
        # A daemon of 0.6 or earlier could put the key without a lease. Such a key counts as free,
        # since it would stay for ever if that daemon died.
        self.known_leader = LeaderRecord.decode(found.value) if found and found.lease else None
        if self.known_leader != before:
            self._leader_since = trio.current_time()
            self._has_watched = before is not None and self._watches(before.node)
            self._former = None if before is None else (before.node, before.incarnation)
        leader = self.known_leader
        if not me.lease:
            return False
        if found and found.lease == me.lease and self._leaders_run == (me.node, me.incarnation):
            # A claim whose reply was lost. Even a sick node leads then, to give the key back.
            self.revision = found.mod_revision
            return True
        if self.should_yield(self._served()):
            return False
        if found is None or leader is None:
            revision = found.mod_revision if found else 0
            return await self._may_take_free_key() and await self._claim(revision)
        if leader.node == me.node:
            return await self._claim(found.mod_revision)
        run = (leader.node, leader.incarnation)
        self._liveness.watch(
            [AliveRecord(leader.node, leader.incarnation, leader.address, "", 0.0)]
        )
        if not self._is_deserted(run) and not self._lags(run):
            await self._ping_leader(run)
        if self._is_deserted(run):
            self._liveness.give_up_on(run)
        elif self._lags(run):
            log.warning("the link of leader %d at %s lags", leader.node, leader.address)
            return await self._claim(found.mod_revision)
        else:
            return self._liveness.is_over(run) and await self._replace_refusing(leader, found)
        log.warning("leader %d at %s is gone", leader.node, leader.address)
        return await self._claim(found.mod_revision)

    async def _may_take_free_key(self) -> bool:
        # The leader may have resigned because the host or rack we share is cut off.
        sample, liveness = self._sample(), self._liveness
        if sample is None:
            if not liveness.may_stand(self._former):
                await self._wait_for_others()
            return True
        wait_s = WATCHER_WAITS_S if self._has_watched else OTHER_WAITS_S
        due = self._leader_since + wait_s + UNHEARD_WAITS_S * liveness.share_unheard()
        if trio.current_time() < due:
            with trio.move_on_at(due):
                await self._wake.wait()
                return False
        return liveness.may_stand(self._former) or await self._is_in_touch_with(sample)

    async def _is_in_touch_with(self, nodes: Collection[int]) -> bool:
        """Return whether enough of these nodes answer, not counting those that have ended."""
        reading = await self._store.read([self._keys.alive_node(node) for node in nodes], (), 0)
        records = [AliveRecord.decode(kv.value) for kv in reading.found]
        self._liveness.watch(records)
        await self._liveness.ask_all()
        if not self._liveness.is_in_touch(self._served(), {each.id: each for each in records}):
            return False
        self._liveness.forget()
        return True

    async def _replace_refusing(self, leader: LeaderRecord, key: KeyValue) -> bool:
        """Take the key of a leader that refuses connections, unless a firewall may be why."""
        run, has_led = (leader.node, leader.incarnation), self.revision != 0
        if has_led and not self._liveness.has_answered(run, self._leader_since):
            return False
        # Behind a firewall the leader votes this node out at this very moment: ask etcd.
        found = await read_map(self._store, self._keys)
        me = found.map.nodes.get(self._announcer.node) if found else None
        if me is not None and me.state is NodeState.DOWN:
            return False
        log.warning("leader %d at %s is gone", leader.node, leader.address)
        same_map = Unchanged(self._keys.map, found.revision if found else 0)
        return await self._claim(key.mod_revision, same_map)

    async def _ping_leader(self, run: Run) -> None:
        if self._watches(run[0]):
            with trio.CancelScope() as self._pinging_leader:
                await self._liveness.ask([run])

    def _may_replace_leader(self) -> bool:
        me = self._served().nodes.get(self._announcer.node)
        is_up = me is not None and me.state is not NodeState.DOWN
        return is_up and trio.current_time() - self._leader_since > NEW_LEADER_S

    def _is_deserted(self, run: Run | None) -> bool:
        """Return whether the leader is silent to this daemon, which is up, and to another host."""
        return (
            run is not None
            and self._sample() is None
            and self._may_replace_leader()
            and self._liveness.is_lost(run)
            and self._complaints.is_silent_to_others(run, self._announcer.node, self._served())
        )

    def _lags(self, run: Run | None) -> bool:
        """Return whether the probers find that the leader's link lags, and this daemon is up."""
        if run is None or not self._may_replace_leader():
            return False
        served = self._served()
        return lags(served, self._complaints.about(served).get(run[0], ()))

    def should_yield(self, cluster_map: ClusterMap) -> bool:
        """Return whether this node is sick, and hears one that is not."""
        return bool(cluster_map.sickness(self._announcer.node)) and any(
            self._liveness.was_heard((node.id, node.incarnation))
            for node in cluster_map.nodes.values()
            if not cluster_map.sickness(node.id)
        )

    async def _claim(self, revision: int, *conditions: Unchanged) -> bool:
        """Take the leader key if it is still as seen (revision 0: not there)."""
        me = self._announcer
        if not me.lease:
            # The lease ended during this round, and a key without one would never expire.
            return False
        record = LeaderRecord(me.node, me.incarnation, me.address)
        put = Put(self._keys.leader, record.encode(), me.lease)
        won = None
        try:
            won = await self._store.commit(
                Transaction([Unchanged(self._keys.leader, revision), *conditions], [put])
            )
        except LeaseGoneError:
            await trio.sleep(NO_LEASE_S)
        if won is None:
            self._wake.set()
            await trio.sleep(CLAIM_AGAIN_S)
            return False
        self.revision = won
        self.known_leader = record
        return True

    async def _watch_key(self) -> None:
        async with self._store.watch(self._keys.leader, poll_s=FOLLOW_POLL_S) as hints:
            async for _ in hints:
                self._wake.set()
                self._hurry()

    def _hurry(self) -> None:
        """Begin the next round, without waiting for a ping to a silent leader."""
        self._urgent.set()
        self._pinging_leader.cancel()
