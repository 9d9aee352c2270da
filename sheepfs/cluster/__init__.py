"""All VDIs and snapshots of a cluster, for one program."""

from sheepfs.aliases import redirect

redirect({"sheepfs.cluster.space_used:PAGES_AT_ONCE": "sheepfs.core.stored_map"})
