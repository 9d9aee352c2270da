"""The metrics of a storage daemon (docs/reference/monitoring.md lists them)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.pools import class_of_pool, copies_in
from sheepfs.core.traffic import Traffic
from sheepfs.monitoring.exposition import family, labels, traffic_metrics

_COUNTERS = {
    "corrupt_blocks": "Blocks of this drive whose checksum did not match.",
    "unreadable_blocks": "Blocks that this drive could not read, counted each time.",
    "repaired_blocks": "Blocks repaired from a peer.",
    "restored_objects": "Objects that were missing here and came back from a peer.",
    "unverified_objects": "Objects accepted after an unclean stop that no peer could verify.",
    "pulled_objects": "Objects resynced from a peer.",
    "pulled_bytes": "Bytes resynced from a peer.",
}
_GAUGES = {
    "leader": ("leader", "1 on the daemon that leads the cluster."),
    "epoch": ("epoch", "Epoch of the newest cluster map that this daemon has."),
    "objects": ("objects", "Objects on this drive."),
    "used": ("used_bytes", "Bytes that objects take."),
    "free": ("free_bytes", "Bytes free on the drive."),
    "full": ("full", "1 when the drive has no room for writes, or is about to."),
    "total": ("size_bytes", "Bytes of the drive's file system."),
    "disk_hangs_s": ("disk_hangs_seconds", "For how long the drive has hung; 0 while it does not."),
    "quarantined": ("quarantined_objects", "Objects in quarantine."),
    "diverged": ("diverged_objects", "Copies that an earlier release has kept as diverged."),
    "suspects": ("suspect_objects", "All objects of this drive while it is behind; else 0."),
    "behind": (
        "behind",
        "1 while this drive lacks writes that it acknowledged, so its copies are not trusted.",
    ),
    "joining": ("joining_groups", "Placement groups that this node is resyncing."),
    "export_age_s": ("export_age_seconds", "Age of the newest metadata export; 0: none is due."),
    "export_overdue": ("export_overdue", "1 while the regular metadata export is overdue."),
    "connections": ("connections", "Open connections of mounts, tools and peers."),
    "held_bytes": ("held_bytes", "Memory held for replies and waiting requests."),
}
"""STATUS field -> metric, what it is."""
_PACKING = {
    "packs": ("packs_made_total", "Packs that this node has made."),
    "packed_bytes": ("packed_bytes_total", "Bytes put into those packs."),
    "stored_bytes": ("pack_stored_bytes_total", "Bytes of their shards, on all nodes."),
    "repacked": ("packs_repacked_total", "Packs whose blocks were packed anew."),
    "unpacked": ("packs_unpacked_total", "Packs whose blocks were replicated again."),
    "dropped": ("packs_dropped_total", "Unused packs that were removed."),
    "degraded_reads": ("degraded_reads_total", "Reads of packs that had to be decoded."),
    "damaged_shards": ("damaged_shards_total", "Shards of this drive that were found damaged."),
    "repaired_shards": ("repaired_shards_total", "Damaged shards that were rebuilt."),
    "unrepaired_shards": ("unrepaired_shards", "Damaged shards that are not rebuilt yet."),
    "missing_shards": ("missing_shards", "Shards that this drive should have, and has to rebuild."),
    "lost_packs": ("lost_packs", "Packs in use that have too few shards to be read."),
    "groups_due": ("packing_due_groups", "Placement groups that await a packing pass."),
    "shard_bytes": ("shard_bytes", "Bytes that shards take on this drive."),
}
"""The same for the fields of `packing`. Counters are those that end in `_total`."""


def node_metrics(
    status: Mapping[str, Any], traffic: Traffic, stalled: int, cluster_map: ClusterMap
) -> Iterator[str]:
    """Yield a daemon's metrics in pieces.

    `stalled`: how many VDIs connected mounts report as stalled.
    """
    info = labels(node=status["node"], zone=status["zone"], version=status["version"])
    yield from family(
        "sheepfs_node_info", "gauge", "Always 1; its labels identify the node.", [(info, 1)]
    )
    yield from traffic_metrics("sheepfs_node", "this node", [("", traffic)])
    for field, about in _COUNTERS.items():
        yield from family(f"sheepfs_node_{field}_total", "counter", about, [("", status[field])])
    yield from family(
        "sheepfs_node_laundered_objects_total", "counter",
        "The former name of sheepfs_node_unverified_objects_total.",
        [("", status["unverified_objects"])],
    )  # fmt: skip
    for field, (name, about) in _GAUGES.items():
        yield from family(f"sheepfs_node_{name}", "gauge", about, [("", int(status.get(field, 0)))])
    yield from family(
        "sheepfs_node_refused_total", "counter", "What others sent and this daemon refused.",
        [(labels(what=what), count) for what, count in status["refused"].items()],
    )  # fmt: skip
    yield from family(
        "sheepfs_node_stalled_vdis", "gauge", "Disks that connected mounts report as stalled.",
        [("", stalled)],
    )  # fmt: skip
    yield from family(
        "sheepfs_cluster_counter_used_ratio", "gauge", "Used share of a counter; on the leader.",
        [(labels(counter=name), used) for name, used in status.get("counters_used", {}).items()],
    )  # fmt: skip
    passes = status.get("scrub", {}).get("passes", {})
    yield from family(
        "sheepfs_node_scrub_late_seconds", "gauge", "How overdue a scrub pass is; 0: it is not.",
        [(labels(kind=str(kind)), round(each["late_s"])) for kind, each in passes.items()],
    )  # fmt: skip
    yield from packing_metrics(status.get("packing", {}))
    yield from cluster_metrics(cluster_map)


def packing_metrics(packing: Mapping[str, Any]) -> Iterator[str]:
    """Yield the metrics of cold data. Without a pool they are 0, so that a first increase shows."""
    for field, (name, about) in _PACKING.items():
        kind = "counter" if name.endswith("_total") else "gauge"
        yield from family(f"sheepfs_node_{name}", kind, about, [("", packing.get(field, 0))])
    for work, about in (("packing", "packing"), ("removal", "the removal of unused packs")):
        yield from family(
            f"sheepfs_node_{work}_waits", "gauge", f"1 while {about} waits.",
            [("", int(bool(packing.get(f"{work}_waits"))))],
        )  # fmt: skip


def cluster_metrics(cluster_map: ClusterMap) -> Iterator[str]:
    """Yield the metrics of the cluster map; they are the same on every up-to-date daemon."""
    states = Counter(node.state for node in cluster_map.nodes.values())
    yield from family(
        "sheepfs_cluster_nodes", "gauge", "Nodes of the cluster by state.",
        [(labels(state=state.value), states[state]) for state in NodeState],
    )  # fmt: skip
    yield from family(
        "sheepfs_cluster_nodes_sick", "gauge", "Nodes that are slow, or that a mount cannot reach.",
        [("", sum(bool(cluster_map.sickness(node)) for node in cluster_map.sick))],
    )  # fmt: skip
    down = {n.id for n in cluster_map.nodes.values() if n.state is NodeState.DOWN}
    good: Counter[tuple[int, int]] = Counter()
    stopped: Counter[int] = Counter()
    joining: Counter[int] = Counter()
    for copies, groups in cluster_map.used_pools.items():
        needed = cluster_map.needed(copies)
        for group in groups:
            up = sum(node not in down for node in group.sync)
            good[copies, up] += 1
            stopped[copies] += up < needed
            joining[copies] += bool(group.joining)
    yield from family(
        "sheepfs_cluster_groups", "gauge", "Placement groups by pool and number of good copies.",
        [
            (_pool_labels(copies, good=up), good[copies, up])
            for copies in sorted(cluster_map.used_pools)
            for up in sorted({*range(copies_in(copies) + 1), *(u for c, u in good if c == copies)})
        ],
    )  # fmt: skip
    for name, about, counts in (
        ("stopped", "Placement groups that take no writes.", stopped),
        ("joining", "Placement groups in which a member is resyncing.", joining),
    ):
        yield from family(
            f"sheepfs_cluster_groups_{name}", "gauge", about,
            [(_pool_labels(copies), counts[copies]) for copies in sorted(cluster_map.used_pools)],
        )  # fmt: skip


def _pool_labels(pool: int, **more: int) -> str:
    chosen = {"device_class": name} if (name := class_of_pool(pool)) else {}
    return labels(copies=copies_in(pool), **chosen, **more)
