"""Whether a host may leave the cluster for good: pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from sheepfs.admin.nodes.host_states import Host, is_at
from sheepfs.admin.nodes.node_groups import holding, nowhere_to_go
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.node_status import Reports, Statuses, answering, portions_of
from sheepfs.core.pools import copies_in
from sheepfs.core.room import NEARLY_FULL, rooms_by_class, together
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.runtime.units import format_size

SAFE = 3
"""The fewest etcd members that tolerate one failure."""


def objections(
    leaving: Host,
    hosts: Sequence[Host],
    cluster_map: ClusterMap,
    statuses: Statuses,
    members: Sequence[EtcdMember],
) -> list[str]:
    """Return why a host cannot leave now, and what to do; empty if it can.

    Args:
        hosts: all hosts of the cluster.
    """
    if leaving.nodes and set(cluster_map.nodes) <= set(leaving.nodes):
        return [
            "it is the last host that keeps data, and the cluster would be gone with it. Let"
            " another one join first (sheepctl cluster token)"
        ]
    return [
        *(data_objections(leaving.nodes, cluster_map, statuses) if leaving.nodes else ()),
        *(_about_metadata(leaving, hosts, cluster_map, members) if leaving.keeps_metadata else ()),
    ]


def data_objections(
    nodes: Sequence[int], cluster_map: ClusterMap, statuses: Statuses
) -> Iterator[str]:
    """Yield the reasons why other nodes cannot take the data of these."""
    if sum(holding(cluster_map, node).total for node in nodes) == 0:
        return
    if problem := nowhere_to_go(cluster_map, nodes):
        yield problem
    known = answering(statuses)
    rooms = {node: status.room for node, status in known.items()}
    # Data stays in its class if there is a hot class, or if disks have chosen that class.
    sets = [set(peers) for peers in rooms_by_class(cluster_map, rooms)]
    if not cluster_map.hot_class:
        chosen = {n for name in cluster_map.chosen_classes for n in cluster_map.of_class(name)}
        sets = [*(peers for peers in sets if peers <= chosen), set(known)]
    for peers in sets:
        for whose, heirs in _heirs(nodes, peers, cluster_map):
            if reasons := list(_about_room(nodes, {node: known[node] for node in heirs}, whose)):
                yield from reasons
                return


def _heirs(
    nodes: Sequence[int], peers: set[int], cluster_map: ClusterMap
) -> Iterator[tuple[str, set[int]]]:
    """Yield each set of `peers` that must have room for its own leaving nodes, after its name."""
    yield "the others' drives", peers
    zone_of = {n: node.zone for n, node in cluster_map.nodes.items() if n in peers}
    zones = {zone for n, zone in zone_of.items() if n not in nodes}
    pools = (
        pool
        for pool, groups in cluster_map.used_pools.items()
        if any(node in group.sync for group in groups for node in peers.intersection(nodes))
    )
    # With no more zones than copies, every other zone has a copy of each group already.
    if len(zones) <= max(map(copies_in, pools), default=0):
        for zone in sorted(zones):
            yield f"the other drives of {zone}", {n for n in zone_of if zone_of[n] == zone}


def _about_room(nodes: Sequence[int], known: Reports, whose: str) -> Iterator[str]:
    data = sum(known[node].used for node in nodes if node in known)
    left = together(portions_of({n: s for n, s in known.items() if n not in nodes}).values())
    if data and left._replace(free=left.free - data).used > NEARLY_FULL:
        yield (
            f"its {format_size(data)} of data would fill {whose} to more than"
            f" {NEARLY_FULL:.0%}: {format_size(left.free)} are free there. Add drives, or delete"
            " what is not needed"
        )


def _about_metadata(
    leaving: Host, hosts: Sequence[Host], cluster_map: ClusterMap, members: Sequence[EtcdMember]
) -> Iterator[str]:
    left = [member for member in members if not is_at(member, leaving)]
    answering = sum(member.is_usable for member in left)
    needed = len(left) // 2 + 1
    up = {node.id for node in cluster_map.nodes.values() if node.state is not NodeState.DOWN}
    heirs = [host.name for host in hosts if up & {*host.nodes} and not host.keeps_metadata]
    address = next((m.hosts[0] for m in members if m not in left and m.hosts), leaving.address)
    if not left:
        yield (
            "it alone keeps the metadata: it is the only host that runs etcd. Copy the disks to"
            " another cluster (sheepctl vdi backup)"
        )
    elif answering < needed:
        yield (
            f"etcd would go on with {len(left)} members, of which {answering} answer, and needs"
            f" {needed}: start etcd there first; or, if they are new, let this host learn where"
            " they are, by `sheepctl host upkeep`"
        )
    elif len(left) < SAFE <= len(members) and heirs:
        yield (
            "it runs etcd, which could not survive another host's failure without it. Hand etcd"
            " over first: print a join command with `sheepctl cluster token`, and type it on"
            f" {' or '.join(heirs)} with --replaces {address}"
        )
