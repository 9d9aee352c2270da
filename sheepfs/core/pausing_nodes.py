"""Which nodes keep pausing, judged from all nodes' reports. Health and the leader share it. Pure.

Always holds:
- A node is an outlier only in comparison with its peers. A drive is compared only with drives of
  its class that have a similar load, because idle drives never pause.
- A node's silences are those that most hosts see. So a host whose own port flaps, and which sees
  every node fall silent, gets none of them blamed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import islice
from operator import attrgetter
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.node_status import Reports
from sheepfs.core.outliers import PROBERS, SLOW_FACTOR, is_busy, probers
from sheepfs.core.pauses import WINDOW_S, Pauses

OUTLIER_FACTOR = 3.0
SEVERE_COUNT, SEVERE_S = 6, 30.0
"""Pauses that take a tenth of the window do more harm than the lack of one copy."""
_seconds = attrgetter("seconds")


class PausingNode(NamedTuple):
    """A node whose pauses recur.

    Attributes:
        is_drive: its drive stands still. Otherwise the whole node falls silent.
        peers_s: for how long each of its peers has paused, in ascending order.
        is_certain: False if only one host sees the silences, which may itself be the cause.
    """

    node: int
    is_drive: bool
    pauses: Pauses
    peers_s: tuple[float, ...]
    is_certain: bool = True

    @property
    def is_outlier(self) -> bool:
        """Whether it pauses far more than half of its peers. Two bad drives do not hide."""
        if not self.is_certain or not self.peers_s:
            return False
        return self.pauses.seconds > OUTLIER_FACTOR * self.peers_s[(len(self.peers_s) - 1) // 2]

    @property
    def is_severe(self) -> bool:
        """Whether VMs would be much better off without it, since none of its peers is as bad."""
        if not self.is_certain or len(self.peers_s) < 2 or self.pauses.times < SEVERE_COUNT:
            return False
        return self.pauses.seconds > SEVERE_S + SLOW_FACTOR * self.peers_s[-1]

    @property
    def reason(self) -> str:
        """What it does, for people."""
        what = "its drive keeps pausing" if self.is_drive else "it keeps falling silent"
        return (
            f"{what} ({self.pauses.times} times in {WINDOW_S / 60:.0f} minutes,"
            f" {self.pauses.seconds:.0f} s in all)"
        )


def find_pausing(cluster_map: ClusterMap, reports: Reports) -> Iterator[PausingNode]:
    """Yield the nodes whose drives keep pausing, and then those that keep falling silent."""
    # A new node may answer at the address of the node that it replaces.
    reports = {n: each for n, each in reports.items() if n in cluster_map.nodes and each.node == n}
    drives = {n: each.drive_pauses for n, each in reports.items() if each.drive_pauses is not None}
    for node, pauses in drives.items():
        if pauses.recur:
            peers = _drive_peers(cluster_map, reports, node)
            yield PausingNode(node, True, pauses, _seconds_of(peers, drives))
    if not any(pauses.recur for each in reports.values() for pauses in each.silences.values()):
        return
    views = _views_of_hosts(cluster_map, reports)
    agreed = {n: sorted(seen, key=_seconds)[(len(seen) - 1) // 2] for n, seen in views.items()}
    for node, pauses in agreed.items():
        if pauses.recur:
            peers_s = _seconds_of(probers(cluster_map, node), agreed)
            yield PausingNode(node, False, pauses, peers_s, is_certain=len(views[node]) > 1)


def _drive_peers(cluster_map: ClusterMap, reports: Reports, node: int) -> list[int]:
    """Return a few drives of its class that have work enough, those of other hosts first."""
    nodes, own = cluster_map.nodes, cluster_map.nodes[node].device_class
    peers = (
        n
        for n in dict.fromkeys((*probers(cluster_map, node, own), *reports))
        if n != node and n in reports and nodes[n].is_of(own)
        if nodes[n].state is NodeState.ACTIVE and not cluster_map.sickness(n)
        if not is_busy(reports[node].work_per_s, [reports[n].work_per_s])
    )
    return list(islice(peers, PROBERS))


def _seconds_of(nodes: list[int], found: Mapping[int, Pauses]) -> tuple[float, ...]:
    return tuple(sorted(found[node].seconds for node in nodes if node in found))


def _views_of_hosts(cluster_map: ClusterMap, reports: Reports) -> dict[int, list[Pauses]]:
    """Return each node's silences, once for every other host that pings it."""
    hosts = {n: node.zone for n, node in cluster_map.nodes.items()}
    if len(set(hosts.values())) == 1:
        hosts = {n: str(n) for n in hosts}
    views: dict[int, dict[str, Pauses]] = defaultdict(dict)
    for witness, report in reports.items():
        host = hosts[witness]
        for node in report.pinged:
            if node in hosts and hosts[node] != host:
                seen = report.silences.get(node, Pauses())
                views[node][host] = max(seen, views[node].get(host, seen), key=_seconds)
    return {node: list(by_host.values()) for node, by_host in views.items()}
