"""Peering: how a placement group resumes after all its members were down.

The leader makes one of the last members the group's only `sync` member, and names the others in
its mark (storaged.leader.standby). That member takes the group through these phases:

    WAITING --(sheepfs.core.outage.may_resume)--> COPYING --(all is durable)--> serving
       ^                                             |
       +-------(an error, or the group changes)------+

An operator who accepts the loss ends the wait too, and the group then serves what this node has.
The other members rejoin afterwards, like any node that was away (recovery.py).

Always holds:
- A group that is peering serves neither clients nor joining nodes (I8).
- Only last members that are current are sources, and the node that peers must be one of them.
- Peering stores no state of its own. It can be repeated, here or by a standby, because nobody uses
  a group while it has standbys (storaged.replica.gate).
Source: docs/internals/recovery.md.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from weakref import WeakSet

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import (
    CorruptError,
    DiskError,
    NoSpaceError,
    ObjectNotFoundError,
    RecoveringError,
    RetryableError,
    SheepError,
)
from sheepfs.core.geometry import describe_oid
from sheepfs.core.node_status import Trouble
from sheepfs.core.outage import awaited, last_members, may_resume
from sheepfs.core.splitting import Group, regrouped
from sheepfs.core.wire import FLAG_SALVAGE
from sheepfs.monitoring.logs import fields
from sheepfs.net.link import Link
from sheepfs.net.object_lists import learn_fences
from sheepfs.runtime.turns import Turn
from storaged.recovery.losses import Losses
from storaged.recovery.peer_queries import Holdings, holdings_of
from storaged.replica.replica import Replica
from storaged.store.entry import StoredObject
from storaged.store.waiting import when_ready

log = logging.getLogger(__name__)

PARALLEL_GROUPS = 8
RETRY_S = 0.2


class Phase(Enum):
    """How far a group's peering has come."""

    WAITING = auto()
    COPYING = auto()


@dataclass(slots=True, eq=False)
class _Outage:
    """The peering of one group.

    Attributes:
        began: when this node became responsible for the group.
        replaced_in: the epoch in which this node replaced the `sync` members; 0: it did not.
        is_accepted: an operator has decided that the group goes on with what this node has.
        changed: the group's `changed` when the current attempt began.
        absent: the nodes that it waits for, or resumes without.
    """

    group: Group
    began: float
    replaced_in: int
    is_accepted: bool = False
    phase: Phase = Phase.WAITING
    changed: int = 0
    absent: set[int] = field(default_factory=set)


class Peering:
    """Peers the groups of which this node is the only `sync` member after an outage.

    Args:
        peer_wait_s: returns the setting.
        issued_fences: reads the fences that follow from etcd's records.
        pack_size: takes a group's number and a pack; returns its blocks, or 0 if it is gone.
    """

    def __init__(
        self,
        replica: Replica,
        losses: Losses,
        peer_wait_s: Callable[[], float],
        issued_fences: Callable[[], Awaitable[Mapping[int, int]]],
        pack_size: Callable[[int, int], Awaitable[int]],
    ) -> None:
        self._replica = replica
        self._losses = losses
        self._gate = replica.gate
        self._directory = replica.directory
        self._peer_wait_s = peer_wait_s
        self._issued_fences = issued_fences
        self._pack_size = pack_size
        self._outages: dict[Group, _Outage] = {}
        self._map: ClusterMap | None = None
        """The last map that named this run."""
        self._started = 0.0
        """When the first such map came."""
        self._slots = trio.CapacityLimiter(PARALLEL_GROUPS)
        self._fences_from: WeakSet[Link] = WeakSet()
        self._issued_as_of = 0
        self._asking_etcd = trio.Lock()

    # -- which groups peer --------------------------------------------------------------------

    def map_changed(self) -> None:
        """Follow the gate's new map, before any request is judged by it."""
        gate, before, now = self._gate, self._map, trio.current_time()
        if not gate.is_known:
            return
        self._map = gate.map
        if before is None:
            self._started = now
        elif before.splits != gate.map.splits:
            for parent in list(self._outages.values()):
                for child in sorted(regrouped([parent.group], before, gate.map)):
                    self._begin(replace(parent, group=child, phase=Phase.WAITING))
        for group in sorted({*gate.map.groups_of(gate.node), *self._outages}):
            pool, pg = group
            members, mark = gate.map.pools[pool][pg], gate.map.mark(pool, pg)
            if members.sync != (gate.node,) or pool in gate.map.retired:
                self._end(group)
            elif before is None:
                if mark.nodes or mark.taken_over or self._directory.is_behind:
                    self._begin(_Outage(group, now, mark.taken_over))
            elif members.lost > before.epoch:
                # A running node gets a group only as a standby, or on an operator's word.
                is_accepted = mark.taken_over != members.lost
                self._begin(_Outage(group, now, members.lost, is_accepted))
        assert gate.peering == self._outages.keys()

    def _begin(self, outage: _Outage) -> None:
        self._outages[outage.group] = outage
        self._gate.peering.add(outage.group)
        self._replica.requests.nursery.start_soon(self._run, outage)

    def _end(self, group: Group) -> None:
        self._outages.pop(group, None)
        self._gate.peering.discard(group)

    # -- one group ----------------------------------------------------------------------------

    async def _run(self, outage: _Outage) -> None:
        """Make attempts until the group serves, or is no longer this node's to peer."""
        local = self._replica.local
        while self._outages.get(outage.group) is outage:
            map_changed = local.map_changed
            try:
                async with self._slots:
                    await self._attempt(outage)
                return
            except DiskError as error:
                local.disk.failed(error)
                return
            except SheepError as error:
                outage.phase = Phase.WAITING
                log.debug("group %s is still peering: %s", outage.group, error)
            # A group may wait for days, and must cost nothing meanwhile (I16).
            needs_new_map = bool(awaited(self._gate.map, *outage.group))
            with trio.move_on_after(math.inf if needs_new_map else RETRY_S):
                await map_changed.wait()

    async def _attempt(self, outage: _Outage) -> None:
        """Go through all phases, and begin to serve. Raises SheepError: not yet."""
        pool, pg = outage.group
        outage.changed = self._gate.map.pools[pool][pg].changed
        self._check_may_go_on(outage)
        sources = {} if outage.is_accepted else await self._find_sources(outage)

        outage.phase = Phase.COPYING
        await self._learn_fences(outage, sources)
        await self._copy_newest(outage, sources)
        await self._replica.durability.flush()

        self._check_may_go_on(outage)
        assert self._gate.map.pools[pool][pg].sync == (self._gate.node,)
        assert outage.is_accepted or not self._directory.is_behind
        self._end(outage.group)
        if outage.absent and not any(each.absent for each in self._outages.values()):
            log.warning(
                "the peer wait is over: going on without node %s", _listed(outage.absent),
                extra=fields(event="went-on-alone"),
            )  # fmt: skip

    def _check_may_go_on(self, outage: _Outage) -> None:
        """Raise RecoveringError if the group changed during this attempt, or the node is behind."""
        pool, pg = outage.group
        is_same = self._gate.map.pools[pool][pg].changed == outage.changed
        if not is_same or self._outages.get(outage.group) is not outage:
            raise RecoveringError("the group changed meanwhile")
        if self._directory.is_behind and not outage.is_accepted:
            raise RecoveringError(
                "this node is behind, so another former member has to take the group over"
            )

    # -- waiting ------------------------------------------------------------------------------

    async def _find_sources(self, outage: _Outage) -> dict[int, Holdings]:
        """Return what the other current last members have. Raises RecoveringError: too few."""
        gate, peers = self._gate, self._replica.peers
        mark = gate.map.mark(*outage.group)
        reachable = [node for node in mark.claimants if peers.can_reach(node)]
        # Listing objects is expensive, so first see whether the answers could be enough.
        self._check_may_resume(outage, reachable, mark.behind)
        heard: dict[int, Holdings] = {}
        for node in reachable:
            with suppress(SheepError):
                heard[node] = await holdings_of(peers.link(node), outage.group, gate.map.epoch)
        behind = {node for node, holdings in heard.items() if holdings.is_behind}
        self._check_may_resume(outage, heard, behind)
        return {node: holdings for node, holdings in heard.items() if node not in behind}

    def _check_may_resume(
        self, outage: _Outage, others: Iterable[int], behind: Iterable[int]
    ) -> None:
        """Raise RecoveringError unless the group may resume with this node and these others."""
        cluster_map, back = self._gate.map, {self._gate.node, *others}
        last = last_members(cluster_map, *outage.group)
        earlier = set(cluster_map.mark(*outage.group).earlier)
        outage.absent = last - back
        has_waited = trio.current_time() >= self._end_of_wait(outage)
        if not may_resume(last, back, set(behind), has_waited=has_waited, earlier=earlier):
            raise RecoveringError(f"waiting for node {_listed(outage.absent)}")

    def _end_of_wait(self, outage: _Outage) -> float:
        """Return when the peer wait ends.

        It counts from this node's start, so that a standby does not wait a second time for the
        member that it has replaced. Nodes that are up get the whole time to answer.
        """
        since = self._started if all(map(self._is_down, outage.absent)) else outage.began
        return since + self._peer_wait_s()

    def _is_down(self, node: int) -> bool:
        known = self._gate.map.nodes.get(node)
        return known is None or known.state is NodeState.DOWN

    # -- copying ------------------------------------------------------------------------------

    async def _learn_fences(self, outage: _Outage, sources: Iterable[int]) -> None:
        """Refuse every holder that a source, or a member which this node replaces, refused (I6)."""
        fences = self._replica.fences
        for link in map(self._replica.peers.link, sources):
            if link not in self._fences_from:
                await learn_fences(link, self._gate.map.epoch, fences.table, fences.learn)
                self._fences_from.add(link)
        if outage.replaced_in:
            async with self._asking_etcd:  # One reading serves all groups of a takeover.
                if outage.replaced_in > self._issued_as_of:
                    epoch = self._gate.map.epoch
                    fences.learn(await self._issued_fences())
                    self._issued_as_of = epoch
        with suppress(NoSpaceError):  # They hold in memory, and a full node must serve (I14).
            await fences.save()

    async def _copy_newest(self, outage: _Outage, sources: Mapping[int, Holdings]) -> None:
        """Fetch every object of which a source has a newer copy, or the only one.

        An object that is absent here may have been deleted just before the outage. Fetching it
        costs only space, whereas leaving it out could lose a flushed write.
        """
        assert not any(holdings.is_behind for holdings in sources.values())
        replica, turn = self._replica, Turn()
        dropped = await self._dropped_packs(outage.group, sources.values())
        offered = {oid for holdings in sources.values() for oid in holdings.versions}
        if dropped:
            await self._quarantine_deleted(outage, dropped, offered)
        # In the order of ids, so that a base comes before the heirs that share its blocks (I18).
        for oid in sorted(offered):
            await turn.give_way()
            is_hollow = not dropped.isdisjoint(replica.store.packs_of(oid))
            if better := _better_copies(oid, replica.store.get(oid), sources, is_hollow):
                try:
                    async with replica.requests.holding(oid):
                        await self._fetch(outage, oid, better, is_hollow)
                except NoSpaceError:
                    # A write that a second member lacks too was never flushed, and may be left out.
                    if len(better) == len(sources):
                        log.error(
                            "%s: no room for the newer copy of node %s, so this node is behind",
                            describe_oid(oid), _listed(better),
                        )  # fmt: skip
                        await self._losses.fall_behind()
                        raise

    async def _dropped_packs(self, group: Group, sources: Collection[Holdings]) -> set[int]:
        """Return the packs that objects here name although they are gone.

        Packing changes no version, so versions do not show that this node has lost such a change.
        """
        dropped = set()
        for pack in sorted(self._replica.store.groups.packs(*group)):
            if any(pack not in holdings.packs for holdings in sources):
                try:
                    if not await self._pack_size(group[1], pack):
                        dropped.add(pack)
                except RetryableError:
                    break  # Shards that are out of reach must not hold up the group's other data.
        return dropped

    async def _quarantine_deleted(
        self, outage: _Outage, dropped: set[int], offered: Collection[int]
    ) -> None:
        """Put aside the objects that no source has and whose packs are gone: they were deleted.

        If they stayed, health would report those packs as lost.
        """
        store, turn = self._replica.store, Turn()

        def quarantine(oid: int) -> None:
            self._check_may_go_on(outage)
            store.quarantine(oid)

        for copy in reversed(await self._replica.local.list_group(*outage.group)):
            await turn.give_way()
            if copy.oid not in offered and not dropped.isdisjoint(store.packs_of(copy.oid)):
                with suppress(NoSpaceError):
                    await when_ready(quarantine, copy.oid)

    async def _fetch(
        self, outage: _Outage, oid: int, versions: Mapping[int, int], is_hollow: bool
    ) -> None:
        """Replace a held object by the newest copy among `versions`, which is by node.

        A damaged copy beats an older one that is whole: an error is better than a wrong byte.
        `is_hollow`: the copy here names a pack that is gone.
        """
        assert outage.phase is Phase.COPYING
        resyncer, own = self._replica.resyncer, self._replica.local.version(oid)
        tries = [(node, 0) for node in versions]
        tries += [(node, FLAG_SALVAGE) for node in versions if versions[node] > own]
        for node, flags in sorted(tries, key=lambda each: -versions[each[0]]):
            check = partial(self._check_may_go_on, outage)
            with suppress(CorruptError, ObjectNotFoundError):
                await resyncer.adopt(oid, node, versions[node], flags, is_hollow, check)
                self._replica.counters.restored_objects += 1
                log.info("%s: took the newer copy of node %d", describe_oid(oid), node)
                return

    # -- reporting ----------------------------------------------------------------------------

    def waits(self) -> list[str]:
        """Return the sentences of `troubles`."""
        return [each.text for each in self.troubles()]

    def troubles(self) -> list[Trouble]:
        """Describe the groups that are peering (I12), except those that health finds in the map."""
        gate = self._gate
        outages = [each for each in self._outages.values() if not awaited(gate.map, *each.group)]
        if not outages:
            return []
        if self._directory.is_behind and not all(each.is_accepted for each in outages):
            text = (
                f"node {gate.node} is behind, so it does not serve {len(outages)} groups. If no"
                " other node takes them over: sheepctl cluster damage --accept-outdated"
            )
            return [Trouble("groups-outdated", str(gate.node), text)]
        text = f"node {gate.node} compares {len(outages)} groups with their other nodes"
        if waiting := [each for each in outages if each.phase is Phase.WAITING and each.absent]:
            left_s = max(map(self._end_of_wait, waiting)) - trio.current_time()
            how_long = f" up to {left_s:.0f} s more" if left_s > 0 else ""
            absent = {node for each in waiting for node in each.absent}
            text += f", and waits{how_long} for node {_listed(absent)}, which may have newer data"
        return [Trouble("groups-peering", str(gate.node), text)]


def _better_copies(
    oid: int, own: StoredObject | None, sources: Mapping[int, Holdings], is_hollow: bool
) -> dict[int, int]:
    """Return node -> version for the copies that beat this node's own, the best one first.

    The newer version wins. Copies of one version can differ after a conversion, and then their
    lineages differ too: the one that more members have wins (I11). A copy that `is_hollow` loses
    to every other of its version.
    """
    mine = (own.version, own.lineage) if own else (0, 0)
    stamps = {
        node: (holdings.versions[oid], holdings.lineages.get(oid, 0))
        for node, holdings in sources.items()
        if oid in holdings.versions
    }
    votes = Counter([mine, *stamps.values()])
    ranks = {node: (stamp[0], votes[stamp]) for node, stamp in stamps.items()}
    own_rank = mine[0], 0 if is_hollow else votes[mine]
    best_first = sorted(ranks, key=ranks.__getitem__, reverse=True)
    return {node: stamps[node][0] for node in best_first if ranks[node] > own_rank}


def _listed(nodes: Iterable[int]) -> str:
    return ", ".join(map(str, sorted(nodes)))
