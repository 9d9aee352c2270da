"""Outlier detection: what one program has measured of a node, compared with its peers. Pure.

Always holds:
- A node is slow only in comparison: if its peers are slow too, it is no outlier.
- Its upper quartile is compared with the *mean* of its *slowest* peer. So an observer whose own
  link loses packets, and which sees every node stall now and then, blames none of them.
- Once a pool has a device class, what involves a disk is compared only within a class.
- What comes from another process is checked before it is used.
"""

from __future__ import annotations

import json
import math
from bisect import bisect
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.quoting import cause
from sheepfs.core.votes import count_votes

SLOW_S = 0.05
SLOW_FACTOR = 5.0
"""A node is slow if it takes `SLOW_S` more than this multiple of its peers' time."""
MIN_SAMPLES = 4
LATE_S = 0.15
"""No sound link takes so long for an echo. TCP stalls for 0.2 s to repeat a lost last packet."""
LAG_S = 1.9
"""A link lags if echoes stay late for so long. A disk may have a slow spell; a link has none."""
SILENT_S = 1.9
"""Links are pinged each second, so a longer silence is suspicious."""
CUT_S = 2.9
CUT_FACTOR = 20.0
"""A silence counts as a cut link if it lasts this multiple of what probes of the peers take."""
PROBERS = 3
BUSY_WORK_PER_S = 50.0
"""A node that does this much more than twice its peers' work is busy, not sick."""
SATURATED, LOADED = 0.9, 0.5
"""Shares of the time in which a drive is busy."""
SATURATED_FACTOR = 20.0
"""In place of `SLOW_FACTOR`, for a saturated drive beside a loaded one."""
LONGEST_QUEUE_S = 1.5
"""No load excuses more. Probes time out soon after, so they could not tell how slow a drive is."""
MAX_NAME = 200


class Comparison(NamedTuple):
    """Latencies of a node and of its peers. A timeout counts with the time that was waited.

    Attributes:
        upper_s: the upper quartile of the node's samples.
        peer_samples: of the peer that has the fewest.
        peers_s: the mean of the slowest peer.
    """

    samples: int = 0
    upper_s: float = 0.0
    peer_samples: int = 0
    peers_s: float = 0.0

    @property
    def is_known(self) -> bool:
        """Whether there are enough samples to compare."""
        return min(self.samples, self.peer_samples) >= MIN_SAMPLES

    def is_slow(self, slow_s: float = SLOW_S) -> bool:
        """Return whether the node is an outlier."""
        return self.is_known and self.upper_s > slow_s + SLOW_FACTOR * self.peers_s


def compare(samples: Collection[float], peers: Sequence[Collection[float]]) -> Comparison:
    """Summarize a node's latencies and those of each of its peers, in seconds."""
    return Comparison(
        len(samples),
        sorted(samples)[3 * (len(samples) - 1) // 4] if samples else 0.0,
        min(map(len, peers), default=0),
        max((sum(peer) / len(peer) for peer in peers if peer), default=0.0),
    )


def holds_up(samples: Sequence[float], peers: Sequence[Collection[float]]) -> bool:
    """Return whether a node's requests are outliers: often, or one of the last two by far.

    A late request counts for two looks: the first starts the probes, and the second reads them.
    """
    found = compare(samples, peers)
    is_late = max(list(samples)[-2:], default=0.0) > LATE_S + SLOW_FACTOR * found.peers_s
    return is_late or found.is_slow()


def is_busy(work_per_s: float, peers: Collection[float]) -> bool:
    """Return whether a node's load explains its latency, as during its recovery."""
    return work_per_s > 2 * max(peers, default=0.0) + BUSY_WORK_PER_S


def is_saturated(probes: Comparison, utilization: float, peers: Collection[float]) -> bool:
    """Return whether a load that a peer shares may explain a drive's latency.

    Under equal load, the slowest of several sound drives gets the whole queue.

    Args:
        utilization: the share of the time in which the drive is busy.
        peers: the same for each of its peers.
    """
    are_loaded = utilization >= SATURATED and max(peers, default=0.0) >= LOADED
    return are_loaded and probes.upper_s < min(SATURATED_FACTOR * probes.peers_s, LONGEST_QUEUE_S)


@dataclass(frozen=True, slots=True)
class Observation:
    """One program's report about one run of a node.

    Attributes:
        observer: its name, for people; no two that run have the same.
        observer_node: 0 for a mount.
        writes: the observer holds disks, or is attaching one.
        silent_s: for how long nothing has come from the node.
        hears_others: see the function of this name.
        requests: how long real requests wait.
        is_busy: load explains its latency; see `is_busy` and `is_saturated`.
        lag_s: for how long every probe has had a late echo, which involves no disk.
    """

    observer: str
    observer_node: int
    node: int
    incarnation: int
    writes: bool = False
    silent_s: float = 0.0
    hears_others: bool = True
    requests: Comparison = Comparison()  # noqa: RUF009 (immutable)
    probes: Comparison = Comparison()  # noqa: RUF009
    is_busy: bool = False
    lag_s: float = 0.0

    @property
    def is_suspicious(self) -> bool:
        """Whether the node should be probed."""
        is_slow = self.requests.is_slow() or self.probes.is_slow()
        return self.silent_s > SILENT_S or is_slow or self.lag_s > 0

    @property
    def wait_s(self) -> float:
        """How long the node holds the observer up, to rank suspects."""
        silent_s = self.silent_s if self.silent_s > SILENT_S else 0.0
        return max(self.requests.upper_s, self.probes.upper_s, self.lag_s, silent_s)

    @property
    def is_lagging(self) -> bool:
        """Whether the node keeps answering late; one pause of its process is no lag."""
        return self.lag_s > max(LAG_S, self.silent_s + LATE_S)

    @property
    def is_unreachable(self) -> bool:
        """Whether the observer has lost this node, and only this one or its zone."""
        return self.silent_s > CUT_S and self.hears_others

    @property
    def is_cut(self) -> bool:
        """Like `is_unreachable`, and probes show that the observer's own network is sound."""
        probes = self.probes
        is_sound = probes.peer_samples >= 2 and CUT_FACTOR * probes.peers_s < self.silent_s
        return self.is_unreachable and is_sound

    def encode(self, *, relayed: bool = False) -> bytes:
        """Return the payload of a REPORT. `relayed`: the receiver does not pass it on."""
        return json.dumps({"observation": asdict(self), "relayed": relayed}).encode()

    @classmethod
    def decode(cls, content: object) -> Observation:
        """Parse what `encode` puts under "observation". Raises ProtocolError."""
        if not isinstance(content, Mapping):
            raise ProtocolError("an observation is a JSON object")
        try:
            return cls(
                "".join(filter(str.isprintable, str(content["observer"])[:MAX_NAME])),
                observer_node=int(content["observer_node"]),
                node=int(content["node"]),
                incarnation=int(content["incarnation"]),
                writes=bool(content["writes"]),
                silent_s=_seconds(content["silent_s"]),
                hears_others=bool(content["hears_others"]),
                requests=_comparison(content["requests"]),
                probes=_comparison(content["probes"]),
                is_busy=bool(content["is_busy"]),
                lag_s=_seconds(content.get("lag_s", 0.0)),
            )
        except MALFORMED as error:
            raise ProtocolError(f"not an observation: {cause(error)}") from error


def _seconds(value: float) -> float:
    if not 0 <= float(value) < math.inf:
        raise ValueError(f"{value} is no duration")
    return float(value)


def _comparison(row: Sequence[float]) -> Comparison:
    return Comparison(int(row[0]), _seconds(row[1]), int(row[2]), _seconds(row[3]))


def probers(cluster_map: ClusterMap, suspect: int, device_class: str = "") -> list[int]:
    """Return the nodes that probe a suspect; they are also the peers its link is compared with.

    A bad link affects all nodes of a host, so each prober is in a different zone. The suspect's own
    zone has one only if a second prober is lacking. Probers share a zone only if there is no other.
    """
    zone = cluster_map.nodes[suspect].zone
    ids = sorted(cluster_map.nodes)
    at = bisect(ids, suspect)
    by_zone: dict[str, list[int]] = {}
    for node in map(cluster_map.nodes.__getitem__, ids[at:] + ids[: at - 1]):
        is_out = node.state is NodeState.DOWN or cluster_map.sickness(node.id)
        if is_out or not node.is_of(device_class):
            continue
        by_zone.setdefault(node.zone, []).append(node.id)
        if len(by_zone) - (zone in by_zone) == PROBERS:
            break
    if len(by_zone) == 1:
        return next(iter(by_zone.values()))[:PROBERS]
    far = [nodes[0] for other, nodes in by_zone.items() if other != zone]
    return [*far, by_zone[zone][0]] if len(far) == 1 else far


def disk_peers(cluster_map: ClusterMap, suspect: int) -> list[int]:
    """Return the nodes that a suspect's disk is compared with; if none, it is never slow.

    Until classes are used they are its probers: nobody has checked the classes that drives claim.
    """
    own = cluster_map.nodes[suspect].device_class if cluster_map.uses_classes else ""
    return probers(cluster_map, suspect, own)


def hears_others(
    cluster_map: ClusterMap, silent: Collection[int], among: Collection[int] | None = None
) -> bool:
    """Return whether an observer has lost nodes of only one zone, and hears most hosts.

    Otherwise the observer is the more likely cause. `among`: those it talks to, if not all.
    """
    nodes = cluster_map.nodes
    votes = count_votes(
        (node.zone, node.id not in silent)
        for node in map(nodes.get, nodes if among is None else {*among, *silent})
        if node is not None and (node.state is not NodeState.DOWN or node.id in silent)
    )
    return len({nodes[node].zone for node in silent}) <= 1 and votes.is_majority
