"""Which failure a cluster survives once it has given up some nodes or members of etcd. Pure.

Always holds:
- A copy counts only if it is current and its node runs. A rebuild that is yet to happen does not.
- A disk with one copy never survived a failure, so it does not count against any host.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from sheepfs.admin.nodes.node_groups import groups_of
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.device_classes import candidates
from sheepfs.core.outage import awaited, last_members
from sheepfs.core.pools import copies_in

LOSES_DATA, STOPS_DISKS, STOPS_ETCD = "lose data", "stall disks", "stop etcd"
LOSES_ETCD = "lose etcd's data"


class Risk(NamedTuple):
    """What the loss of a host would do. Without a host: what happens with no further failure."""

    effect: str
    host: str = ""


class Survival(NamedTuple):
    """A cluster's risks before and after a change.

    Attributes:
        hosts: those that store data afterwards.
        has_single_copies: some disks have only one copy.
    """

    before: frozenset[Risk]
    after: frozenset[Risk]
    hosts: tuple[str, ...] = ()
    has_single_copies: bool = False

    @property
    def new_risks(self) -> frozenset[Risk]:
        """The risks that the change adds."""
        return self.after - self.before

    def describe(self) -> Iterator[str]:
        """Yield sentences on what the cluster survives afterwards."""
        if 0 < len(self.hosts) <= 2:
            yield f"All copies will then be on {' and '.join(self.hosts)}."
        if not self.after:
            exception = ", except for disks with one copy" if self.has_single_copies else ""
            yield f"Afterwards the cluster survives the loss of any one host{exception}."
        for effect in (LOSES_DATA, STOPS_DISKS, LOSES_ETCD, STOPS_ETCD):
            hosts = sorted(risk.host for risk in self.after if risk.effect == effect)
            if Risk(effect) in self.after & self.before:
                yield f"Too few hosts are running already, which can {effect}."
            elif Risk(effect) in self.after:
                yield f"Too few hosts will be running, which will {effect}."
            elif hosts:
                yield f"Afterwards the loss of {' or '.join(hosts)} would {effect}."


def etcd_risks(answering: Sequence[str], members: int) -> set[Risk]:
    """Return the risks of an etcd with so many members, given the hosts of those that answer."""
    return _risks(STOPS_ETCD, answering, members // 2 + 1) | _risks(LOSES_ETCD, answering, 1)


def data_risks(
    cluster_map: ClusterMap, running: Mapping[int, str], drained: Collection[int] = ()
) -> set[Risk]:
    """Return the risks of the disks' data.

    Args:
        running: node -> its host, for the nodes that run and stay.
        drained: nodes whose copies move to those that stay.
    """
    risks: set[Risk] = set()
    for pool, sync in {(pool, group.sync) for pool, _, group in groups_of(cluster_map)}:
        if copies_in(pool) == 1 or not sync:
            continue
        holders = [node for node in sync if node in running]
        for _ in set(sync).intersection(drained):
            holders += _heir(cluster_map, pool, holders, running)
        hosts = [running[node] for node in holders]
        risks |= _risks(LOSES_DATA, hosts, 1) | _risks(STOPS_DISKS, hosts, cluster_map.needed(pool))
    for _, needed, holders in _stripes(cluster_map):
        # A shard moves only to a host whose loss its stripe survives.
        moved = sum(node in drained for node in holders)
        hosts = [running[node] for node in holders if node in running]
        risks |= _risks(LOSES_DATA, hosts, needed - moved)
    return risks


def _risks(effect: str, hosts: Sequence[str], needed: int) -> set[Risk]:
    """Return the risks of something that needs so many of its parts, given the host of each."""
    return {Risk(effect, host) for host in ("", *hosts) if len(hosts) - hosts.count(host) < needed}


def _heir(
    cluster_map: ClusterMap, pool: int, holders: Sequence[int], running: Collection[int]
) -> list[int]:
    """Return a node that could get a group's next copy, in the zone with the fewest; or none."""
    held = Counter(cluster_map.nodes[node].zone for node in holders)
    suitable = candidates(cluster_map, cluster_map.pool_class(pool))
    free = [node for node in suitable if node in running and node not in holders]
    return sorted(free, key=lambda node: held[suitable[node].zone])[:1]


def _stripes(cluster_map: ClusterMap) -> Iterator[tuple[int, int, list[int]]]:
    """Yield each stripe's pool, the number of shards that a read needs, and their nodes."""
    for number, pool in cluster_map.cold.items():
        for stripe in pool.stripes:
            if stripe.changed:
                holders = [slot.holder for slot in stripe.slots if slot.holder is not None]
                yield number, pool.code.data, holders


def pools_that_need(
    cluster_map: ClusterMap, nodes: Collection[int], running: Collection[int]
) -> set[int]:
    """Return the pools with data on these nodes that the other running nodes cannot supply.

    An outdated copy counts too: while the current one is down, it may be all that is left.
    """
    others = set(running).difference(nodes)
    pools = set()
    for pool, pg, group in groups_of(cluster_map):
        has_copy = {*last_members(cluster_map, pool, pg), *group.joining, *group.away}
        is_served = not others.isdisjoint(group.sync) and not awaited(cluster_map, pool, pg)
        if not is_served and not has_copy.isdisjoint(nodes):
            pools.add(pool)
    for pool, needed, holders in _stripes(cluster_map):
        if sum(node in others for node in holders) < needed and set(holders).intersection(nodes):
            pools.add(pool)
    return pools
