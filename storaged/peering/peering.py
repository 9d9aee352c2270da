"""Peering: a daemon that starts as a `sync` member compares with the group's other nodes first.

So does a standby that takes a group over (storaged.leader.standby).
The map only knows what the node's former run had. Its data directory may hold less by now.

Always holds:
- A group that is peering serves neither clients nor joining nodes (I8).
- It ends with the newest copy of each object among the nodes that are not behind, and their fences.
  An object that is absent here is taken only if a map or the index of a clean stop names it, or a
  holder may be about to, or the map may be stale: else it was deleted.
- An older directory may name packs that were dropped since. Such a copy counts as missing.
- It waits a bounded time for absent nodes, and leaves a baseline for each that it did not compare.
- If such a node returns before anybody relies on the group, all members peer again. While the map
  marks it as resumed, neither a new member nor a holder's tentative read does.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from weakref import WeakSet

import trio

from sheepfs.core.clustermap import ClusterMap, NodeState, PlacementGroup
from sheepfs.core.errors import (
    CorruptError,
    DiskError,
    NoSpaceError,
    ObjectNotFoundError,
    RecoveringError,
    RetryableError,
    SheepError,
)
from sheepfs.core.geometry import describe_oid, is_map_object
from sheepfs.core.splitting import as_if_split, children
from sheepfs.core.wire import FLAG_SALVAGE
from sheepfs.monitoring.logs import fields
from sheepfs.net.link import Link
from sheepfs.net.object_lists import learn_fences
from storaged.peering.dropped_packs import DroppedPacks, PackSize
from storaged.peering.evidence import Baseline, Group, Offer, Served, better_copies, is_behind
from storaged.peering.named_objects import NamedObjects
from storaged.peering.peer_queries import Holdings, PeerQueries
from storaged.peering.peering_notes import Notes
from storaged.replica.replica import Replica

log = logging.getLogger(__name__)

PARALLEL_GROUPS = 8
RETRY_S = 0.2
MAPS_PATIENCE_S = 10.0
"""If the maps cannot be read for so long, absent objects are taken: at worst they are orphans."""


@dataclass(slots=True)
class _Wait:
    """One group's peering.

    Attributes:
        began: when this run first saw the group; nodes that are away are waited for from then on.
        resumed: when it last began to peer; likewise for nodes that are up.
        nodes: all others that the group has named since.
        placed: those that were members, away or standbys during this peering.
        absent: those that it waits for.
        maps_since: when it first asked what the maps name.
        is_repeat: this node has served the group since the outage.
        taken_over: the epoch in which a standby took the group over; 0: none did.
        uncompared: the nodes that may have newer maps; None until the maps are taken.
    """

    began: float
    resumed: float
    nodes: set[int] = field(default_factory=set)
    placed: set[int] = field(default_factory=set)
    absent: set[int] = field(default_factory=set)
    maps_since: float | None = None
    is_repeat: bool = False
    taken_over: int = 0
    uncompared: list[int] | None = None


class Peering:
    """Peers this node's groups.

    `wait_s` returns how long absent nodes are waited for, and `issued` the fences that etcd knows.
    """

    def __init__(
        self,
        replica: Replica,
        notes: Notes,
        queries: PeerQueries,
        named: Callable[[], NamedObjects],
        wait_s: Callable[[], float],
        issued: Callable[[], Awaitable[Mapping[int, int]]],
        pack_size: PackSize | None = None,
    ) -> None:
        self._replica = replica
        self._gate = replica.gate
        self._notes = notes
        self._queries = queries
        self._read_named = named
        self._named = named()
        self._wait_s = wait_s
        self._began = 0.0
        self._issued = issued
        self._issued_as_of = 0
        self._asking_etcd = trio.Lock()
        self._waits: dict[Group, _Wait] = {}
        """Groups that are peering, or may do so again."""
        self._map: ClusterMap | None = None
        """The last map that named this run."""
        self._dropped = DroppedPacks(replica, pack_size)
        self._fences_from: WeakSet[Link] = WeakSet()
        self._slots = trio.CapacityLimiter(PARALLEL_GROUPS)
        self._gate.on_first_use = self._record
        replica.local.joins.served_epoch = lambda group: notes.served.get(group, Served()).epoch

    def map_changed(self) -> None:
        """Follow the gate's new map, before any request is judged by it."""
        gate, before = self._gate, self._map
        self._notes.follow_splits(gate.map)
        if not gate.is_known:
            return
        self._map, self._named = gate.map, self._read_named()
        if before is None:
            self._began = trio.current_time()
        elif before.splits != gate.map.splits:
            self._split_waits(before)
            before = as_if_split(before, gate.map)
        for group in sorted({*gate.map.groups_of(gate.node), *self._waits, *gate.peering}):
            pool, pg = group
            groups = gate.map.pools.get(pool, ())
            if pg >= len(groups) or gate.node not in groups[pg].sync:
                self._waits.pop(group, None)
                gate.peering.pop(group, None)
            elif (epoch := self._taken_over(group, before)) or before is None:
                self._begin(group, _Wait(self._began, trio.current_time(), taken_over=epoch))
            elif pool not in before.pools:
                self._record(group)
            elif group not in gate.peering:
                self._follow(group, before)
        for group, baselines in list(self._notes.baselines.items()):
            # A restored map may lack the pool, or a split.
            exists = group[1] < len(gate.map.pools.get(group[0], ()))
            sync = self._members(group).sync if exists else ()
            left = {n: b for n, b in baselines.items() if n in gate.map.nodes and n not in sync}
            if len(left) < len(baselines):
                self._notes.set_baselines(group, left)

    def _split_waits(self, before: ClusterMap) -> None:
        """Have the children of a group that is peering, or may do so again, do the same."""
        for group, wait in list(self._waits.items()):
            for child in children(self._gate.map, group, len(before.pools[group[0]]))[1:]:
                own = replace(wait, nodes={*wait.nodes}, placed={*wait.placed}, uncompared=None)
                self._waits[child] = own
                if group in self._gate.peering:
                    self._gate.peering[child] = False
                    self._replica.requests.nursery.start_soon(self._peer, child, own)

    def _taken_over(self, group: Group, before: ClusterMap | None) -> int:
        """Return the epoch of a takeover that is news to this run; 0 if there is none."""
        gate, members = self._gate, self._members(group)
        epoch = gate.map.mark(*group).taken_over
        if before is None:
            return epoch
        if gate.node in before.mark(*group).nodes and members.sync == (gate.node,):
            epoch = members.lost  # An older leader may have dropped the mark since.
        return epoch if epoch > before.epoch else 0

    def _follow(self, group: Group, before: ClusterMap) -> None:
        """Decide whether a group that this node serves peers again, may do so later, or never."""
        members, former = self._members(group), before.pools[group[0]][group[1]]
        was_open, is_open = (each.mark(*group).is_resumed for each in (before, self._gate.map))
        if self._gate.node not in former.sync:
            if not is_open:
                self._record(group)
            elif uncompared := self._notes.baselines.get(group):
                self._waits[group] = _Wait(-math.inf, -math.inf, set(uncompared))
        wait, is_alone = self._waits.get(group), len(members.sync) == 1
        # Another member may have taken copies from a node that has come and gone.
        may_get_more = bool(members.joining) if is_alone else was_open
        if wait and may_get_more and members.changed != former.changed:
            self._begin(group, _Wait(wait.began, trio.current_time(), wait.nodes, is_repeat=True))
        elif not (is_alone or is_open):
            self._waits.pop(group, None)
            if was_open:
                self._record(group)

    def waits(self) -> list[str]:
        """Describe the groups that are peering (I12)."""
        waits = [self._waits[group] for group in self._gate.peering]
        if not waits:
            return []
        text = f"node {self._gate.node} compares {len(waits)} groups with their other nodes"
        if absent := sorted({node for wait in waits for node in wait.absent}):
            left_s = max(wait.resumed for wait in waits) + self._wait_s() - trio.current_time()
            text += (
                f", and waits up to {max(left_s, 0):.0f} s more for node"
                f" {', '.join(map(str, absent))}, which may have newer data"
            )
        return [text]

    def status(self) -> dict[str, Any]:
        """Tell which nodes may have more than their groups (sheepfs.metadata.stale_maps)."""
        gate, found = self._gate, dict[Group, list[int] | None]()
        for group, baselines in self._notes.baselines.items():
            lost = self._members(group).lost if gate.node in gate.sync_members(*group) else 0
            # A directory that has served since the last loss is no older one.
            found[group] = [
                node
                for node, baseline in baselines.items()
                if lost > max((each.epoch for each in baseline.witnesses), default=0)
            ]
        found |= {group: self._waits[group].uncompared for group in gate.peering}
        rows = [(*group, nodes) for group, nodes in found.items() if nodes != []]
        return {"epoch": gate.map.epoch, "peering": len(gate.peering), "uncompared": rows}

    def _members(self, group: Group) -> PlacementGroup:
        return self._gate.map.pools[group[0]][group[1]]

    def _record(self, group: Group) -> None:
        """Note that a holder uses the group with its current members, or this node joined them."""
        members = self._members(group)
        self._waits.pop(group, None)
        served = Served(members.changed, members.sync)
        if self._notes.served.get(group) != served:
            self._notes.served[group] = served
            self._notes.served_changed()

    def _begin(self, group: Group, wait: _Wait) -> None:
        members, gate = self._members(group), self._gate
        mark = gate.map.mark(*group)
        wait.placed = {*members.members, *members.away, *mark.nodes} - {gate.node}
        wait.nodes |= wait.placed
        if members.sync == (gate.node,):
            # Those that were given up are not waited for, but may have more than this directory.
            former = self._notes.served.get(group, Served()).sync
            wait.nodes |= {node for node in former if node in gate.map.nodes} - {gate.node}
        if wait.nodes or wait.taken_over:
            self._waits[group] = wait
            self._gate.peering[group] = False
            self._replica.requests.nursery.start_soon(self._peer, group, wait)

    async def _peer(self, group: Group, wait: _Wait) -> None:
        while self._waits.get(group) is wait:
            changed = self._replica.local.map_changed
            try:
                async with self._slots:
                    await self._compare(group, wait)
                return
            except DiskError as error:
                self._replica.local.disk.failed(error)
                return
            except SheepError as error:
                log.debug("group %s is still peering: %s", group, error)
            with trio.move_on_after(RETRY_S):
                await changed.wait()

    async def _compare(self, group: Group, wait: _Wait) -> None:
        """Take what the others have more, and begin to serve. Raises SheepError: not yet."""
        members, local = self._members(group), self._replica.local

        def check_unchanged() -> None:
            if self._waits.get(group) is not wait or self._members(group) != members:
                raise RecoveringError("the group changed meanwhile")

        await self._learn_issued(wait.taken_over)
        heard = await self._hear(group, wait)
        unheard = wait.nodes - heard.keys()
        # Members must end up equal, so one that serves has decided for all.
        serving = {n: each for n, each in heard.items() if each.serves and wait.is_repeat}
        heard = serving or heard
        own = {copy.oid: copy.version for copy in await local.list_group(*group)}
        readable = {oid for oid, version in own.items() if version}
        served = self._notes.served.get(group, Served())
        records = [served, *(holdings.served for holdings in heard.values())]
        compared = {n for n in heard if serving or not is_behind(n, heard[n].served, records)}
        hollow = await self._dropped.users(group, own, [heard[node] for node in compared])
        better = self._better(own, heard, compared, hollow, members.lost > served.epoch)
        absent = {oid for oid in better if oid not in own}
        # Maps first: they say which of the absent objects were lost, here and in other groups.
        first = [o for o in better if o not in absent or await self._named.is_live_map(o)]
        check_unchanged()
        compared -= await self._take_all(group, {oid: better[oid] for oid in first}, own, hollow)
        await self._follow_majorities(own, [heard[node] for node in compared])
        check_unchanged()
        wait.uncompared = sorted(
            {*(wait.nodes - compared), *self._left(group, own, heard, compared)}
        )
        self._gate.peering[group] = True
        lost = [o for o in absent if not is_map_object(o) and await self._is_named(o, wait)]
        compared -= await self._take_all(group, {oid: better[oid] for oid in lost}, own)
        for oid in sorted(hollow - better.keys(), reverse=True):
            if not await self._is_named(oid, wait):
                with _unless_full():  # For its heirs. It stays as garbage.
                    await self._dropped.put_aside(oid, check_unchanged)
                    del own[oid]
        # A node that lost objects is no witness that higher versions were never acknowledged.
        records = [served] if own.keys() <= readable else []
        records += [holdings.served for holdings in heard.values() if _has_all(holdings, own)]
        records.append(Served(0, (*members.sync, *self._gate.map.mark(*group).standby)))
        check_unchanged()
        self._leave_baselines(group, Baseline(members.changed, records, own), heard, compared)
        with _unless_full():
            await self._replica.fences.save()
            await self._notes.save()
        check_unchanged()
        self._end(group, unheard)

    async def _follow_majorities(self, own: Mapping[int, int], others: list[Holdings]) -> None:
        """Put clean copies to the vote before suspects of the same version are made equal to them.

        A suspect here is put to it when it is settled.
        """
        replica = self._replica
        doubted = {oid for each in others for oid, o in each.offers.items() if not o.is_clean}
        for oid in sorted(doubted & own.keys()):
            versions = [each.offers[oid].version for each in others if oid in each.offers]
            if versions.count(own[oid]) > 1 and oid not in replica.store.suspects:
                with _unless_full(), suppress(CorruptError, ObjectNotFoundError):
                    await replica.resyncer.follow_majority(oid)
                    await replica.durability.flush()

    def _leave_baselines(
        self, group: Group, now: Baseline, heard: Mapping[int, Holdings], compared: set[int]
    ) -> None:
        """Note what the group goes on with, for each node that may have more."""
        own = now.versions
        # Nodes that are behind have nothing to add, except the only or the newest copy.
        behind = {n for n in heard if is_behind(n, heard[n].served, now.witnesses)}
        behind = {n for n in behind if not _has_newer(heard[n], own)}
        settled = compared | {n for n in behind if heard[n].offers.keys() <= own.keys()}
        baselines = dict.fromkeys(self._waits[group].nodes - settled, now)
        self._notes.set_baselines(group, baselines | self._left(group, own, heard, compared))
        self._notes.lower_baselines(group, own)

    def _left(
        self,
        group: Group,
        own: Mapping[int, int],
        heard: Mapping[int, Holdings],
        compared: set[int],
    ) -> dict[int, Baseline]:
        """Return the earlier baselines that this peering does not settle."""
        return {
            n: baseline
            for n, baseline in self._notes.baselines.get(group, {}).items()
            if n not in compared or baseline.hides(heard[n].offers, own)
        }

    async def _learn_issued(self, taken_over: int) -> None:
        """Fence whom only the members before a takeover may have fenced (I6)."""
        if taken_over > self._issued_as_of:
            async with self._asking_etcd:
                if taken_over > self._issued_as_of:
                    epoch = self._gate.map.epoch
                    self._replica.fences.learn(await self._issued())
                    self._issued_as_of = epoch

    def _better(
        self,
        own: Mapping[int, int],
        heard: Mapping[int, Holdings],
        compared: Collection[int],
        hollow: Collection[int],
        is_lost: bool,
    ) -> dict[int, list[Offer]]:
        """Return the copies worth taking; for `hollow` objects, those of the same version too."""
        # Unless holders are told of a loss, they take a version for proof that its write is there.
        # That of a suspect is none, so it replaces a hollow copy only at the same version.
        same = {oid: own[oid] for oid in hollow}
        offers = (
            (oid, offer)
            for node, holdings in heard.items()
            for oid, offer in holdings.offers.items()
            if node in compared and (is_lost or offer.is_clean or offer.version == same.get(oid))
        )
        return better_copies({**own, **{oid: max(own[oid] - 1, 0) for oid in hollow}}, offers)

    def _end(self, group: Group, unheard: set[int]) -> None:
        del self._gate.peering[group]
        may_repeat = len(self._members(group).sync) == 1 or self._gate.map.mark(*group).is_resumed
        if not (unheard and may_repeat):
            del self._waits[group]
        if unheard and not self._gate.peering:
            log.warning(
                "going on without node %s: if it has newer data, that is kept when it returns",
                ", ".join(map(str, sorted(unheard))), extra=fields(event="went-on-alone"),
            )  # fmt: skip

    async def _hear(self, group: Group, wait: _Wait) -> dict[int, Holdings]:
        """Ask the group's other nodes. Raises RecoveringError: one is still waited for."""
        members, peers, fences = self._members(group), self._replica.peers, self._replica.fences
        wait.placed |= {*members.members, *members.away} - {self._gate.node}
        wait.nodes |= wait.placed
        since = trio.current_time() - self._wait_s()
        # A change of placement may have taken the node with the newest copy out of the group.
        known = self._gate.map.nodes
        up = (n for n in wait.nodes if n in known and known[n].state is not NodeState.DOWN)
        expected = {*members.members, *up} & wait.nodes if wait.resumed > since else set()
        expected.update(wait.placed & known.keys() if wait.began > since else ())
        wait.absent = {node for node in expected if not peers.can_reach(node)}
        heard: dict[int, Holdings] = {}
        for node in sorted(wait.nodes):
            if wait.absent and node not in members.sync:
                continue  # Its answer could not end the wait.
            with suppress(SheepError):
                if (link := peers.link(node)) not in self._fences_from:
                    await learn_fences(link, self._gate.map.epoch, fences.table, fences.learn)
                    self._fences_from.add(link)
                heard[node] = await self._queries.holdings(node, group)
        # A member that serves has either never stopped, or done the waiting.
        if expected - heard.keys() and not any(holdings.serves for holdings in heard.values()):
            wait.absent = wait.absent or expected - heard.keys()
            raise RecoveringError(f"waiting for node {sorted(wait.absent)}")
        return heard

    async def _is_named(self, oid: int, wait: _Wait) -> bool:
        """Return whether a map may name an object. Raises RetryableError: ask again."""
        named = self._named
        if wait.maps_since is None:
            wait.maps_since = trio.current_time()
        if trio.current_time() <= wait.maps_since + MAPS_PATIENCE_S:
            await named.read_unsettled(oid)
            if not named.may_be_unsettled(oid):
                await named.read(oid)
        return named.may_be_unsettled(oid) or named.may_name(oid)

    async def _take_all(
        self,
        group: Group,
        wanted: Mapping[int, list[Offer]],
        own: dict[int, int],
        hollow: Collection[int] = (),
    ) -> set[int]:
        """Fetch objects durably, and update `own`; return the nodes whose copies found no room."""
        left: set[int] = set()
        for oid in sorted(wanted):
            unsettled = {offer.node for offer in wanted[oid]}
            with _unless_full():
                await self._take(group, oid, wanted[oid], oid in hollow)
                unsettled.clear()
            left |= unsettled
            if (version := self._replica.local.version(oid)) > own.get(oid, 0):
                own[oid] = version
                for baseline in self._notes.baselines.get(self._gate.place_of(oid), {}).values():
                    baseline.versions[oid] = version
        if wanted:
            await self._replica.durability.flush()
        return left

    async def _take(self, group: Group, oid: int, offers: list[Offer], unpack: bool) -> None:
        """Fetch the newest copy. A damaged one beats an older one: an error, not a wrong byte."""
        resyncer = self._replica.resyncer
        tries = [(offer, 0) for offer in offers]
        # Damage at the same version would take the place of blocks that are good here.
        same = self._replica.local.version(oid) if unpack else 0
        tries += [(o, FLAG_SALVAGE) for o in offers if o.is_clean and o.version > same]
        async with self._replica.requests.holding(oid):
            for offer, flags in sorted(tries, key=lambda each: -each[0].version):
                if group not in self._gate.peering or self._gate.place_of(oid) != group:
                    raise RetryableError("this node or the object has left the group")
                with suppress(CorruptError, ObjectNotFoundError):
                    patch = await resyncer.adopt(oid, offer.node, offer.version, flags, unpack)
                    sources = partial(resyncer.sources_at, offer.node, oid)
                    await self._replica.rebaser.share(oid, patch, sources)
                    log.warning("%s: took the newer copy of node %d", describe_oid(oid), offer.node)
                    return


def _unless_full() -> suppress:
    """Go on without the block's work if the disk is full (I14).

    Other shortages pass by themselves, and going on could give up flushed data.
    """
    return suppress(NoSpaceError)


def _has_newer(holdings: Holdings, own: Mapping[int, int]) -> bool:
    """Return whether a node has a higher version of one of these objects."""
    return any(0 < own.get(oid, 0) < offer.version for oid, offer in holdings.offers.items())


def _has_all(holdings: Holdings, oids: Iterable[int]) -> bool:
    """Return whether a node has a copy with a header of each object."""
    return all(oid in holdings.offers and holdings.offers[oid].version for oid in oids)
