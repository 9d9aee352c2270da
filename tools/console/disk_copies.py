"""Which hosts and drives hold a disk's copies. Pure.

The cluster map places each object by its id, so no node is asked, and the answer is known even
while nodes are down. Objects that have not been written yet count where they will go.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from sheepfs.admin.nodes.drive_states import Drive
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.geometry import data_object, object_count

MOST_OBJECTS = 4096
"""Of a larger disk only the first objects are counted. The others are spread in the same way."""


class Share(NamedTuple):
    """The fractions of a disk of which a drive has a current copy, and an outdated or new one."""

    drive: Drive
    current: float
    behind: float


def shares_of(
    layer: int, size: int, cluster_map: ClusterMap, drives: Mapping[int, Drive]
) -> Sequence[Share]:
    """Return the drives of a disk with this open layer, by host; those in trouble come first."""
    count = min(object_count(size), MOST_OBJECTS)
    groups = [cluster_map.group(data_object(layer, index)) for index in range(count)]
    current = Counter(node for group in groups for node in group.sync)
    behind = Counter(node for group in groups for node in {*group.joining, *group.away})
    shares = [
        Share(drives[node], current[node] / count, behind[node] / count)
        for node in sorted((current | behind).keys() & drives.keys())
    ]
    return sorted(shares, key=lambda share: (share.drive.state == "ok", share.drive.host))
