"""When the checksums in a joining node's index may stand in for a read of its data.

A block that has rotted unnoticed then stays, as it would on a node that never left. It still fails
its checksum, so it is never served, and a read or a scrub repairs it (I11).
"""

from __future__ import annotations

from sheepfs.core.pools import copies_in
from storaged.replica.damage import DAMAGED
from storaged.replica.local import Local
from storaged.store.rows import SHELF


def trusts_group(local: Local, pool: int, pg: int) -> bool:
    """Return whether the index counts for those objects of a group that are not damaged."""
    directory = local.directory
    if directory.is_behind or directory.lost_segments or directory.superblock.has_withheld:
        return False
    if (DAMAGED, (pool, pg)) in local.damage.overflow:
        return False
    # A member that this node replaces will delete its copy, perhaps the only good one (I4).
    group = local.gate.map.pools[pool][pg]
    return len(group.members + group.away) <= copies_in(pool)


def trusts_object(local: Local, name: int) -> bool:
    """Return whether an object is here, and the index counts for it."""
    is_in_quarantine = name >= SHELF
    if is_in_quarantine or (entry := local.store.get(name)) is None or entry.damaged:
        return False
    return not local.damage.get(name, DAMAGED) and trusts_group(local, *local.gate.place_of(name))
