"""What a restore of metadata adds to the cluster's health. Pure."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from typing import Any

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.restore import RELEASE
from sheepfs.metadata.restore_hold import awaited, reasons_to_hold

FORGOTTEN_S = 3600.0
"""A hold that is a mere precaution is advice for so long. Then it degrades: it fills the drives."""


def etcd_refusals(statuses: Mapping[int, Mapping[str, Any] | str]) -> list[str]:
    """Return a line if any node has found etcd restored from older data."""
    count = sum(not isinstance(s, str) and bool(s.get("refuses_etcd")) for s in statuses.values())
    if not count:
        return []
    return [
        f"etcd was restored from older data, and is refused by {count} of {len(statuses)} nodes."
        " If a node stops now, writes to it wait, and it cannot start again. Stop all mounts and"
        " nodes, then bring newer data back or run: sheepctl metadata accept"
    ]


def restore_stops(cluster_map: ClusterMap, answering: Collection[int]) -> list[str]:
    """Return why nothing is served yet, if that is so."""
    if not cluster_map.awaits_saved_maps:
        return []
    if not (absent := awaited(cluster_map, answering)):
        return ["the metadata was restored, and the nodes are starting"]
    return [
        f"the metadata was restored, and node {', '.join(map(str, absent))} may have a newer"
        " cluster map: start it. If it is lost: sheepctl metadata resume"
    ]


def hold_lines(cluster_map: ClusterMap) -> tuple[list[str], list[str]]:
    """Return the reasons and the advice about held collection."""
    restore, nodes = cluster_map.restore, cluster_map.nodes.values()
    if restore is None or not (why := reasons_to_hold(cluster_map)):
        return [], []
    line = (
        f"no space is freed, because the metadata was restored: {'; '.join(why)}. Bring back what"
        f" is missing with `sheepctl metadata adopt`, then: {RELEASE}"
    )
    is_urgent = restore.seen.layer > restore.known.layer or any(
        node.state is NodeState.DOWN or node.up_since < time.time() - FORGOTTEN_S for node in nodes
    )
    return ([line], []) if is_urgent else ([], [line])
