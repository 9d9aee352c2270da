"""Whether the placement groups serve, from the map and the nodes' status. Pure.

The map alone cannot tell. After a blackout it still shows the former runs of all nodes as up, and
it never shows that a member is peering.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from sheepfs.admin.nodes.node_groups import groups_of
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.node_status import NOT_ASKED, Reports, Statuses, answering
from sheepfs.core.outage import awaited, will_resume
from sheepfs.core.pools import describe_pool
from sheepfs.core.stripe_placement import unreadable


@dataclass(frozen=True, slots=True)
class Readiness:
    """Why a VM that starts now would have to wait.

    Attributes:
        resuming: a sentence for each wait that the running nodes will end by themselves.
        lacking: a sentence for each pool that needs another node, or an operator.
        has_sound_pool: some replicated pool lacks nothing.
    """

    resuming: tuple[str, ...] = ()
    lacking: tuple[str, ...] = ()
    has_sound_pool: bool = False

    @property
    def reasons(self) -> tuple[str, ...]:
        """All of them; none if every group takes reads and writes."""
        return (*self.lacking, *self.resuming)


def readiness(cluster_map: ClusterMap, statuses: Statuses) -> Readiness:
    """Judge every group and stripe of the pools that are in use."""
    answers = answering(statuses)
    up = {n for n, node in cluster_map.nodes.items() if node.state is not NodeState.DOWN}
    running = (up & answers.keys()) - _restarted(cluster_map, answers)
    absent: dict[int, set[int]] = {}
    joining = replacing = 0
    for pool, pg, group in groups_of(cluster_map):
        nodes = awaited(cluster_map, pool, pg) | (set(group.members) - running)
        if up.isdisjoint(group.sync) and will_resume(cluster_map, pool, pg):
            replacing += 1
        elif nodes or len(group.members) < cluster_map.needed(pool):
            absent.setdefault(pool, set()).update(nodes or group.away)
        else:
            joining += not cluster_map.writable(pool, pg)
    lacking = [
        f"groups of the pool of {describe_pool(pool)} wait for"
        f" {'node ' + ', '.join(map(str, sorted(nodes))) if nodes else 'more nodes'}"
        for pool, nodes in absent.items()
    ]
    if any(unreadable(cluster_map, running)):
        lacking.append("too few nodes are up to read all cold data")
    resuming = peering_reasons(cluster_map, answers)
    if replacing:
        resuming.append(f"{replacing} groups wait for an absent node until the peer wait is over")
    if joining:
        resuming.append(f"{joining} groups take no writes until another node has resynced them")
    return Readiness(tuple(resuming), tuple(lacking), len(absent) < len(cluster_map.used_pools))


def unadmitted_groups(cluster_map: ClusterMap, answers: Reports) -> int:
    """Count the groups whose members have all restarted, although the map shows them as up."""
    if not (restarted := _restarted(cluster_map, answers)):
        return 0
    return sum(
        restarted.issuperset(group.sync) for _, _, group in groups_of(cluster_map) if group.sync
    )


def _restarted(cluster_map: ClusterMap, answers: Reports) -> set[int]:
    """Return the nodes of which the map shows a former run as up."""
    return {
        n
        for n, node in cluster_map.nodes.items()
        if node.state is not NodeState.DOWN
        and answers.get(n, NOT_ASKED).incarnation not in (node.incarnation, None)
    }


def peering_reasons(cluster_map: ClusterMap, answers: Reports) -> list[str]:
    """Describe the groups that are peering, except those that cannot finish without other nodes."""
    peering = Counter({n: answer.peering for n, answer in answers.items()})
    if peering.total():
        peering -= Counter(
            group.sync[0]
            for pool, pg, group in groups_of(cluster_map)
            if len(group.sync) == 1 and awaited(cluster_map, pool, pg)
        )
    if not (count := peering.total()):
        return []
    return [f"{count} groups serve nothing until their nodes have compared them after an outage"]
