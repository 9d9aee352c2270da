"""All disks of a cluster as one program sees them: names, attaching, snapshots, clones, moves.

These are the mechanisms that mounts and `sheepfs.admin` share. A mount's metrics are here too.
"""

from sheepfs.aliases import redirect

redirect(
    {
        "sheepfs.cluster:CAPACITY_TIMEOUT_S": "sheepfs.cluster.space_used",
        "sheepfs.cluster:Cluster": "sheepfs.cluster.cluster",
        "sheepfs.cluster:STALL_REPORT_S": "sheepfs.cluster.open_volumes",
        "sheepfs.cluster:START_TIMEOUT_S": "sheepfs.cluster.connecting",
        "sheepfs.cluster.space_used:PAGES_AT_ONCE": "sheepfs.core.stored_map",
    }
)
