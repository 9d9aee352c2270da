"""What a cluster loses with some nodes or a host: the part of a plan that all removals share."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import some_of
from sheepfs.admin.disks.steps import trash_items
from sheepfs.admin.nodes.decommission import data_objections
from sheepfs.admin.nodes.drive_states import Drive
from sheepfs.admin.nodes.drives import drives_with
from sheepfs.admin.nodes.host_states import Host, hosts_of, is_at
from sheepfs.admin.nodes.hosts import hosts_with
from sheepfs.admin.nodes.node_groups import removal_problem, shard_problem
from sheepfs.admin.nodes.shard_gaps import ShardGaps
from sheepfs.admin.nodes.survival import Risk, Survival, data_risks, etcd_risks, pools_that_need
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.node_status import Reports
from sheepfs.core.pools import copies_in, describe_pool
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.recovery.hold import unheard
from sheephost.plan.plan import Plan

METADATA = "the cluster's metadata, without which no disk can be read"


@dataclass(frozen=True, slots=True)
class ClusterView:
    """A cluster at one moment.

    Attributes:
        statuses: empty if the nodes were not asked. The map alone then says which of them run.
        is_room_known: False if it has a drive that is yet to be added.
    """

    session: Session
    map: ClusterMap
    statuses: Reports
    members: Sequence[EtcdMember]
    hosts: Sequence[Host]
    drives: Mapping[int, Drive]
    is_room_known: bool = True

    @classmethod
    async def read(cls, session: Session) -> ClusterView:
        """Ask etcd and all nodes. Raises SheepError."""
        found = await session.cluster_map()
        statuses = await session.reports(found)
        hosts = await hosts_with(session, found, statuses)
        drives = await drives_with(session, found, statuses)
        return cls(session, found, statuses, await session.store.members(), hosts, drives)

    @classmethod
    async def of_map(cls, session: Session, found: ClusterMap) -> ClusterView:
        """Ask etcd alone, so that no dead node is waited for. Raises SheepError."""
        members, drives = await session.store.members(), await drives_with(session, found, {})
        hosts = hosts_of(found, {}, members, {}, (), drives)
        return cls(session, found, {}, members, hosts, drives)

    def up(self, nodes: Collection[int]) -> list[int]:
        """Return those of the nodes that the map counts as up."""
        return [node for node in nodes if self.map.nodes[node].state is not NodeState.DOWN]

    @property
    def running(self) -> dict[int, str]:
        """The host of each node that is up and answers. The map lags behind a node's death."""
        return {
            node: host.name
            for host in self.hosts
            for node in self.up(host.nodes)
            if node not in self.statuses or self.statuses[node].answers
        }

    async def is_empty(self) -> bool:
        """Return whether the cluster has no disk and no snapshot, not even in the trash."""
        if self.map.restore:
            return False  # The drives may have disks that the restored metadata lacks.
        catalog = self.session.catalog
        return not (
            await catalog.vdis.all() or await catalog.snapshots.all() or await trash_items(catalog)
        )

    def with_successor(self, node: int) -> ClusterView:
        """Return the view as if a node's host had one more such drive, empty and running."""
        old, number = self.map.nodes[node], max(self.map.nodes) + 1
        new = replace(old, id=number, state=NodeState.ACTIVE, weight=1.0)
        hosts = [h._replace(nodes=(*h.nodes, number)) if node in h.nodes else h for h in self.hosts]
        nodes = {**self.map.nodes, number: new}
        return replace(self, map=replace(self.map, nodes=nodes), hosts=hosts, is_room_known=False)

    async def plan_removal(
        self, nodes: Collection[int], host: Host | None = None, *, drains: bool = True
    ) -> Plan:
        """Return what it costs if the cluster removes nodes, and forgets them.

        Args:
            host: its member of etcd is removed too.
            drains: the data of the nodes that are up moves to others first.
        """
        drained = self.up(nodes) if drains else []
        dropped = [node for node in nodes if node not in drained]
        refusals = [problem for node in dropped if (problem := removal_problem(self.map, node))]
        if self.is_room_known:
            refusals += data_objections(drained, self.map, self.statuses)
        members = [member for member in self.members if not (host and is_at(member, host))]
        left = {number: node for number, node in self.map.nodes.items() if number not in nodes}
        last_copies = await self._last_data(dropped) + await self._last_metadata(members)
        last_copies += [
            f"writes on node {node} that are newer than the recovered metadata"
            for node in unheard(self.map)
            if node in dropped
        ]
        survival = self._survival(replace(self.map, nodes=left), nodes, drained, members)
        return Plan(refusals=refusals, last_copies=last_copies, survival=survival)

    async def plan_loss(self, nodes: Collection[int], hosts: Collection[Host]) -> Plan:
        """Return what it costs if nodes, and etcd on hosts, vanish without being removed."""
        lost = [member for member in self.members if any(is_at(member, host) for host in hosts)]
        members = [
            member._replace(answers=False, is_asked=True) if member in lost else member
            for member in self.members
        ]
        last_copies = await self._last_data(nodes) + await self._last_metadata(members)
        return Plan(last_copies=last_copies, survival=self._survival(self.map, nodes, (), members))

    def _survival(
        self,
        after: ClusterMap,
        nodes: Collection[int],
        drained: Collection[int],
        members: Sequence[EtcdMember],
    ) -> Survival:
        staying = {node: host for node, host in self.running.items() if node not in nodes}
        return Survival(
            frozenset(data_risks(self.map, self.running) | self._etcd_risks(self.members)),
            frozenset(data_risks(after, staying, drained) | self._etcd_risks(members)),
            tuple(sorted(set(staying.values()))),
            any(copies_in(pool) == 1 for pool in self.map.used_pools),
        )

    def _etcd_risks(self, members: Sequence[EtcdMember]) -> set[Risk]:
        answering = [
            next((host.name for host in self.hosts if is_at(member, host)), member.name)
            for member in members
            if member.is_usable or not member.is_asked
        ]
        return etcd_risks(answering, len(members))

    async def _last_metadata(self, members: Sequence[EtcdMember]) -> list[str]:
        """Name the metadata if a plan leaves only these members, and none is known to be intact."""
        is_kept = any(member.is_usable for member in members) or members == list(self.members)
        return [] if is_kept or await self.is_empty() else [METADATA]

    async def _last_data(self, nodes: Collection[int]) -> list[str]:
        """Name the data on these nodes that no other running node can supply."""
        real = ShardGaps.of({n: s for n, s in self.statuses.items() if n not in nodes})
        pools = pools_that_need(real.applied_to(self.map), nodes, self.running)
        if any(shard_problem(self.map, node, ShardGaps.of(self.statuses)) for node in nodes):
            pools.update(self.map.cold)
        if not pools or await self.is_empty():
            return []
        disks = {name: record.pool for name, record, _ in await self.session.catalog.vdis.all()}
        return list(self._name_pools(pools, disks))

    def _name_pools(self, pools: set[int], disks: Mapping[str, int]) -> Iterator[str]:
        for pool in sorted(pools.difference(self.map.cold)):
            names = [name for name in disks if disks[name] == pool]
            yield f"data of {some_of(names) or f'the pool of {describe_pool(pool)}'}"
        if not pools.isdisjoint(self.map.cold):
            yield "some cold data"
