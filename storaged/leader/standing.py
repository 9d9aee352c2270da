"""Whether a daemon reaches enough hosts to lead. Pure.

A daemon whose own network is cut sees all others silent, as if they had died. It must not vote them
out, nor keep others from leading.

Always holds:
- In a network partition, a side with fewer than half of the hosts never votes the others out,
  however many drives it has (sheepfs.core.votes).
- Nodes known to be gone do not count: those that refuse connections, have no lease, or were voted
  out. So a lone survivor continues once the leases of the others have expired.
- Of two equal halves, the one that a program on another host still talks to continues. Without such
  a tie-breaker, the leader's half yields once, and the other continues.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from fractions import Fraction

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.records import AliveRecord
from storaged.leader.reachability import Run


def voters(
    current: ClusterMap, alive: Mapping[int, AliveRecord], over: Collection[Run], me: int
) -> set[Run]:
    """Return the runs whose reachability decides who may lead, except this node's (`me`).

    `over`: runs that are known to have ended though their lease lives on.
    """
    return {
        (node, record.incarnation)
        for node, record in alive.items()
        if node != me
        and node in current.nodes
        and current.nodes[node].state is not NodeState.DOWN
        and (node, record.incarnation) not in over
    }


def may_lead(others: int, reached: Fraction | int, has_company: bool) -> bool:
    """Return whether a daemon may lead if it reaches `reached` of the `others` that run.

    Both count hosts. `others` is the number of running hosts less one, and `reached` is the votes
    of all nodes that the daemon reaches, its own included, less one.
    `has_company`: there is other evidence that it is not the one that is cut off.
    """
    mine, all_hosts = 1 + reached, 1 + others
    return 2 * mine > all_hosts or (2 * mine == all_hosts and has_company)
