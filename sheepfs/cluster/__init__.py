"""All disks of a cluster as one program sees them: names, attaching, snapshots, clones, moves.

These are the mechanisms that mounts and `sheepfs.admin` share. A mount's metrics are here too.
"""

from sheepfs.aliases import redirect

redirect({"sheepfs.cluster.space_used:PAGES_AT_ONCE": "sheepfs.core.stored_map"})
