"""A node that returns after its group went on without comparing with it keeps what it has more.

Always holds:
- Before a node takes a change of a group, resyncs it or frees it, its copies are compared with the
  baseline that the group left for it. Those that the group lacked go to quarantine, as *diverged*.
  A higher version that no flush has covered does not count: any crash may take that (I2).
  But after a node was voted out, its peers may have completed that flush.
- They are reported, and no node's quarantine expires, until the group has them, no map names them,
  or an operator gives them up (I4).
- Higher versions of a node that was behind are merely *overruled* if unflushed writes explain them.
  So would a stale file: they are listed, and stay while a map names them, but raise no alarm.
- Maps among these copies are on record in etcd before the node counts as compared.
- A node that joins takes over the baselines for other nodes: it may be their source.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator
from functools import partial

import trio

from sheepfs.core.errors import (
    DiskError,
    ObjectNotFoundError,
    RecoveringError,
    RetryableError,
    SheepError,
    UnreachableError,
)
from sheepfs.core.geometry import SEQUENCE_BITS, describe_oid, is_map_object, layer_of
from sheepfs.core.heartbeat import is_full_mesh
from sheepfs.core.wire import Header, Op
from sheepfs.metadata.outage_records import COMPARED, KEPT, OutageRecords
from sheepfs.monitoring.logs import fields
from sheepfs.net.link import Link
from sheepfs.turns import Turn, in_turns
from storaged.engine.waiting import change_if
from storaged.peering.evidence import Baseline, Group, Served, is_behind
from storaged.peering.named_objects import NamedObjects
from storaged.peering.peer_queries import PeerQueries
from storaged.peering.peering_notes import Kept, Notes
from storaged.replica.local import PATIENCE_S, RETRY_DELAY_S, TIMEOUT_S
from storaged.replica.replica import Replica
from storaged.store.entry import ObjectInfo

log = logging.getLogger(__name__)

FIRST_REVIEW_S = 0.5
LAST_REVIEW_S = 60.0
MAX_OVERRULED = 256
"""Further copies count as diverged, so that no more than 1 GiB is kept without an alarm."""
RETRIES = round(PATIENCE_S / RETRY_DELAY_S)
"""For all copies of a group together: no join may wait for ever for one object."""

Copies = dict[tuple[int, int], Kept]
"""By object and version."""


class Divergence:
    """Finds and keeps this node's diverged copies."""

    def __init__(
        self,
        replica: Replica,
        notes: Notes,
        queries: PeerQueries,
        named: Callable[[], NamedObjects],
        outages: OutageRecords,
    ) -> None:
        self._outages = outages
        self._replica = replica
        self._gate = replica.gate
        self._notes = notes
        self._queries = queries
        self._named = named
        self._news = trio.Event()
        self._examining = trio.Lock()
        self._publishing = trio.Lock()
        self._published: set[int] | None = None
        """The maps that etcd knows to be kept here; None: unknown."""
        self._compared = 0

    async def examine(self, source: Link, groups: Collection[Group]) -> Collection[Group]:
        """Apply the baselines of a `sync` member; return those groups that it is not peering.

        Raises SheepError: try again.
        """
        overview = await self._queries.overview(source)
        ready = [group for group in groups if group not in overview.peering]
        try:
            for group in ready:
                for node in overview.baselines.get(group, ()):
                    await self._learn(source, group, node)
            if overview.baselines:
                await self._notes.save()
        except DiskError as error:
            self._replica.local.disk.failed(error)
            raise
        if not self._kept_maps().issubset(self._published or ()):
            await self.publish()
        return set(ready)

    def _kept_maps(self) -> set[int]:
        copies = (*self._notes.diverged, *self._notes.overruled)
        return {layer_of(oid) for oid, _ in copies if is_map_object(oid)}

    async def publish(self) -> None:
        """Record in etcd what must be known while this node is down. Raises SheepError."""
        gate = self._gate
        if not (gate.is_known and gate.map.last_outage):
            return
        async with self._publishing:
            if gate.map.last_outage > self._compared:
                # The first look at a split group sorts it: not those of a whole drive at once.
                catalog = self._replica.store.directory.catalog
                await in_turns(lambda group: catalog.has_group(*group), catalog.groups())
            outage = gate.map.last_outage
            is_news = outage > self._compared and self._is_compared()
            if (kept := self._kept_maps()) != self._published:
                self._published = None
                await self._outages.put(f"{KEPT}{gate.node}", layers=kept)
                self._published = kept
            if is_news:
                await self._outages.put(f"{COMPARED}{gate.node}", outage)
                self._compared = outage

    def _is_compared(self) -> bool:
        """Return whether all copies here were compared with their groups since these were lost."""
        gate, joins = self._gate, self._replica.local.joins
        return all(
            gate.node in gate.sync_members(pool, pg)
            or (gate.node in group.joining and joins.of_group(pool, pg).knows_fences)
            or not self._replica.store.has_group(pool, pg)
            for pool, groups in gate.map.used_pools.items()
            for pg, group in enumerate(groups)
            if group.lost > self._compared
        )

    async def _learn(self, source: Link, group: Group, node: int) -> None:
        baseline = await self._queries.baseline(source, group, node)
        notes = self._notes
        if node != self._gate.node:
            known = notes.baselines.get(group, {})
            if known.get(node) != baseline:
                notes.set_baselines(group, {**known, node: baseline})
            return
        async with self._examining:
            served = notes.served.get(group, Served())
            epoch = baseline.epoch
            if epoch <= served.epoch:
                # An older directory may bring back a baseline that this node has outlived. It then
                # stands in for that of the last outage.
                epoch = self._gate.map.pools[group[0]][group[1]].lost
            # Only once: what this node resyncs afterwards is newer than the baseline, too.
            if epoch > max(served.epoch, notes.examined.get(group, 0)):
                await self._keep(group, baseline, is_behind(node, served, baseline.witnesses))
                notes.examined[group] = epoch
                notes.served_changed()

    async def _keep(self, group: Group, baseline: Baseline, was_behind: bool) -> None:
        """Quarantine the copies that the group lacked when it went on."""
        replica = self._replica
        kept, higher = {}, []
        unflushed, doubtful = self._unflushed(group, baseline), {}
        for copy in await replica.local.list_group(*group):
            had = baseline.versions.get(copy.oid)
            if had and had >= unflushed.get((copy.oid, copy.version), copy.version):
                if had < copy.version and not baseline.has_all_flushes(self._gate.node):
                    doubtful[copy.oid, copy.version] = Kept(True, copy.suspect)
                continue
            # A copy without a header (0) waits for this one to vouch for its blocks.
            if copy.version and (had is None or (0 < had < copy.version and not was_behind)):
                kept[copy.oid, copy.version] = Kept(had is not None, copy.suspect)
            elif had and had < copy.version:
                higher.append(copy)
        if not (kept or higher or doubtful):
            return
        diverged, overruled = await self._judge(group, baseline, higher)
        kept |= diverged
        overruled |= doubtful
        if overruled and not await self._note_overruled(group, overruled):
            kept |= overruled
        if kept:
            self._notes.diverged |= kept
            self._notes.diverged_changed()
            self._news.set()
        await self._notes.save()

        def is_as_found(version: int, oid: int) -> bool:
            return replica.local.version(oid) == version and not replica.local.is_in_sync(oid)

        turn = Turn()
        for oid, version in sorted(kept | overruled, reverse=True):
            async with replica.requests.holding(oid):
                is_kept = await change_if(
                    partial(is_as_found, version), replica.store.quarantine, oid
                )
            if is_kept:
                log.info("%s: the group went on without this copy; kept", describe_oid(oid))
            await turn.give_way()
        await replica.durability.flush()

    def _unflushed(self, group: Group, baseline: Baseline) -> dict[tuple[int, int], int]:
        """Return `Directory.unflushed`, if that can explain why a group lacks a version."""
        served = self._notes.served.get(group, Served())
        # Once the group has served with them, somebody may rely on them.
        is_used = served != self._notes.served_at_start.get(group, Served())
        has_lost_peers = all(each.epoch < served.epoch for each in baseline.witnesses)
        if is_used or (has_lost_peers and not baseline.has_all_flushes(self._gate.node)):
            return {}
        return self._replica.store.directory.unflushed

    async def _judge(
        self, group: Group, baseline: Baseline, higher: list[ObjectInfo]
    ) -> tuple[Copies, Copies]:
        """Return the diverged and the overruled ones of a node that was behind."""
        diverged: Copies = {}
        overruled: Copies = {}
        newest: dict[int, int] = {}
        for oid, version in baseline.versions.items() if higher else ():
            newest[layer_of(oid)] = max(version, newest.get(layer_of(oid), 0))
        # After a clean stop, the index reveals stale files.
        served = self._notes.served.get(group, Served())
        has_crashed = self._gate.map.pools[group[0]][group[1]].lost > served.epoch
        retries = iter(range(RETRIES))
        for copy in higher:
            differs, was_suspect = await self._compare(copy, retries)
            # A crash takes only the writes of a disk's last holder, and only from suspects.
            is_last = copy.version >> SEQUENCE_BITS >= newest[layer_of(copy.oid)] >> SEQUENCE_BITS
            if differs:
                kind = diverged if has_crashed and not (was_suspect and is_last) else overruled
                kind[copy.oid, copy.version] = Kept(True, copy.suspect)
        return diverged, overruled

    async def _compare(self, copy: ObjectInfo, retries: Iterator[int]) -> tuple[bool, bool]:
        """Return whether the group's copy differs, and whether it has been a suspect since.

        Asking makes it resolve a suspect while the copy here can still vouch for it or replace it.
        Raises UnreachableError, DiskError.
        """
        local = self._replica.local
        try:
            header, table = await self._sums(copy.oid, retries)
        except UnreachableError:
            raise
        except SheepError:
            return True, True
        own = await local.engine.ballot(copy.oid)
        is_equal = header.version == copy.version or (own is not None and own.table == table)
        return not is_equal, header.span > copy.lineage

    async def _sums(self, oid: int, retries: Iterator[int]) -> tuple[Header, bytes]:
        """Ask the group for checksums. A refusal over a new map says nothing about the object."""
        peers = self._replica.peers
        while True:
            try:
                return await peers.ask(peers.source(*self._gate.place_of(oid)), Op.SUMS, oid)
            except (UnreachableError, RecoveringError):
                raise
            except RetryableError:
                if next(retries, None) is None:
                    raise
            await trio.sleep(RETRY_DELAY_S)

    async def _note_overruled(self, group: Group, copies: Copies) -> bool:
        """Add to the overruled copies; return False if they would be too many."""
        notes, local = self._notes, self._replica.local
        if len(notes.overruled | copies) > MAX_OVERRULED:
            there = {item[1:] for item in await local.engine.put_aside()}
            self.release(notes.overruled.keys() - there)
        if len(notes.overruled | copies) > MAX_OVERRULED:
            return False
        notes.overruled |= copies
        notes.overruled_changed()
        log.warning(
            "%d objects of group %d are newer here than at the nodes that served it last, by"
            " unflushed writes or because their files are stale: see sheepctl cluster check",
            len(copies), group[1],
        )  # fmt: skip
        return True

    async def run(self) -> None:
        """Review the diverged copies, less and less often, for as long as there are any."""
        pause_s, told = FIRST_REVIEW_S, 0
        while True:
            with trio.move_on_after(pause_s if self._notes.diverged else float("inf")):
                await self._news.wait()
                await trio.sleep(FIRST_REVIEW_S)
                self._news, pause_s = trio.Event(), FIRST_REVIEW_S
            pause_s = min(2 * pause_s, LAST_REVIEW_S)
            try:
                await self.review()
            except SheepError as error:
                log.debug("cannot review the diverged copies yet: %s", error)
                continue
            if len(self._notes.diverged) > told:
                log.error(
                    "the cluster went on without %d objects that this node had; they are kept in"
                    " quarantine: sheepctl cluster check", len(self._notes.diverged),
                    extra=fields(event="diverged"),
                )  # fmt: skip
            told = len(self._notes.diverged)

    async def review(self) -> None:
        """Release the copies that nobody misses. Raises SheepError: that is not known now."""
        if not self._gate.is_known:
            raise RecoveringError("this node is not in the map yet")
        await self.publish()
        named, proven = self._named(), self._named()
        items = dict(self._notes.diverged)
        restored, unnamed, is_missed = [], [], False
        for (oid, version), kept in items.items():
            await named.read(oid, as_served=True)
            if named.may_name(oid):
                versions = {await self._version(n, oid) for n in self._gate.group_of(oid).sync}
                if versions == {version}:
                    restored.append((oid, version))
                else:
                    is_missed |= kept.is_newer or 0 in versions
            elif not is_map_object(oid):
                unnamed.append(oid)
        # All or none: a diverged map may name those that no current map does.
        self.release(restored if is_missed else [i for i in items if is_map_object(i[0])])
        await self.publish()
        if not is_missed:
            # So may a map on another node.
            for oid in unnamed:
                await proven.read(oid)
                if proven.may_name(oid):
                    raise RecoveringError(f"a newer map may name {describe_oid(oid)}")
            self.release(items)

    def in_quarantine(self) -> set[tuple[int, int]]:
        """Return the diverged and overruled copies; none while some may be on their way there."""
        if self._examining.locked() or self._replica.local.joins.current():
            return set()
        return {*self._notes.diverged, *self._notes.overruled}

    def release(self, items: Collection[tuple[int, int]]) -> None:
        """Let copies, by object and version, expire like any other in quarantine."""
        for item in items:
            if self._notes.diverged.pop(item, None) is not None:
                self._notes.diverged_changed()
            if self._notes.overruled.pop(item, None) is not None:
                self._notes.overruled_changed()

    async def _version(self, node: int, oid: int) -> int:
        peers = self._replica.peers
        if node == self._gate.node:
            await trio.lowlevel.checkpoint()
            return self._replica.local.version(oid)
        try:
            return (await peers.ask(peers.link(node), Op.STAT, oid))[0].version
        except ObjectNotFoundError:
            return 0

    async def check_none(self, leader: int) -> None:
        """Raise SheepError if a node has diverged copies: their maps may name any stray."""
        peers = self._replica.peers
        if self._notes.diverged:
            raise RecoveringError("this node has diverged copies: sheepctl cluster check")
        for node in await self._nodes_to_ask(leader):
            if peers.can_reach(node):
                status = await peers.link(node).call_json(Op.STATUS, timeout_s=TIMEOUT_S)
                if status.get("diverged"):
                    raise RecoveringError(f"node {node} has diverged copies")

    async def _nodes_to_ask(self, leader: int) -> list[int]:
        """Let the leader, which polls all nodes, narrow them down: or each would dial all."""
        known, me = self._gate.map, self._gate.node
        can_tell = leader != me and leader in known.nodes
        if is_full_mesh(known, me) or not can_tell:
            return list(known.nodes)
        link = self._replica.peers.link(leader)
        told = await link.call_json(Op.STATUS, {"diverged": True}, timeout_s=TIMEOUT_S)
        return list(told["nodes"])
