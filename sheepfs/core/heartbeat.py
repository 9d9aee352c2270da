"""Heartbeat peers: the few nodes that a daemon or a client pings all the time. Pure.

Nodes lie on a ring, by a hash of their ids. A program's peers are the nodes that follow its own
place: half of them directly, the others from a short window, in zones that it lacks.

Always holds:
- A node that is up is watched by at least `PEERS` / 2 other nodes, and by at most 2 * `PEERS`.
- A node that joins or fails changes only the peers of the 2 * `PEERS` nodes before it.
- Whoever has the map and a client's name knows which nodes hear that client.
Source: Ceph's heartbeat peers.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import islice
from zlib import crc32

from sheepfs.core.clustermap import ClusterMap, Node, NodeState

PEERS = 8


def is_full_mesh(cluster_map: ClusterMap, node: int = 0) -> bool:
    """Return whether a node, or a client (0), watches all nodes, even those that are down.

    While the map has level 0, other clients ask any node whether a holder is alive, and take its
    disk if that node does not know it (I6).
    """
    if not node and cluster_map.level == 0:
        return True
    return len(cluster_map.nodes) <= PEERS + 1


def of_node(cluster_map: ClusterMap, node: int) -> list[int]:
    """Return the peers of a daemon."""
    if is_full_mesh(cluster_map, node):
        return [other for other in cluster_map.nodes if other != node]
    return _pick(each for each in _up(_after(cluster_map, _place(node))) if each.id != node)


def of_client(cluster_map: ClusterMap, client: str) -> list[int]:
    """Return the peers of a client: its witnesses, and substitutes for those that are down."""
    if is_full_mesh(cluster_map):
        return list(cluster_map.nodes)
    own = _up(cluster_map.nodes[node] for node in witnesses(cluster_map, client))
    substitutes = _pick(_up(_after(cluster_map, crc32(client.encode()))))
    return list(dict.fromkeys((*(node.id for node in own), *substitutes)))[:PEERS]


def witnesses(cluster_map: ClusterMap, client: str) -> list[int]:
    """Return the nodes whose word counts on whether a client is alive.

    Failures do not change them: a substitute may never have heard a client that is cut off.
    """
    if is_full_mesh(cluster_map):
        return list(cluster_map.nodes)
    return _pick(_after(cluster_map, crc32(client.encode())))


def _pick(following: Iterable[Node]) -> list[int]:
    window = list(islice(following, 2 * PEERS))
    chosen = window[: PEERS // 2]
    for node in window:
        if all(node.zone != other.zone for other in chosen):
            chosen.append(node)
    return list(dict.fromkeys(node.id for node in (*chosen, *window)))[:PEERS]


def _up(nodes: Iterable[Node]) -> Iterator[Node]:
    return (node for node in nodes if node.state is not NodeState.DOWN)


def _after(cluster_map: ClusterMap, place: int) -> Iterator[Node]:
    ring = _ring(tuple(cluster_map.nodes))
    first = bisect(ring, place, key=_place)
    return (cluster_map.nodes[ring[(first + step) % len(ring)]] for step in range(len(ring)))


@lru_cache(maxsize=2)
def _ring(nodes: tuple[int, ...]) -> list[int]:
    return sorted(nodes, key=_place)


def _place(node: int) -> int:
    """Fibonacci hashing: the consecutive ids of a host or a rack spread evenly."""
    return node * 0x9E3779B9 & 0xFFFFFFFF
