"""Finding the copies that differ although version and lineage are equal.

A lineage is an epoch, and two nodes may accept their suspects in the same one: a peering member
turns to a second node if the first fails to hand its copy over. So a lineage proves nothing until
the node has been in sync with it.
"""

from __future__ import annotations

from collections.abc import Iterable

from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.wire import Op
from sheepfs.net.object_lists import Listed
from storaged.replica.joining import Join
from storaged.replica.local import Local


async def with_other_tables(local: Local, join: Join, theirs: Iterable[Listed]) -> list[int]:
    """Return the objects of a recent lineage whose checksums differ here. Raises SheepError."""
    group, found = join.group[:2], []
    since = max(local.joins.served_epoch(group), 1)
    for copy in theirs:
        if copy.lineage < since or copy.suspect or copy.oid in join.in_sync:
            continue
        own = local.store.get(copy.oid)
        if own is None or own.suspect or (own.version, own.lineage) != (copy.version, copy.lineage):
            continue
        try:
            _, table = await local.peers.ask(local.peers.source(*group), Op.SUMS, copy.oid)
        except (CorruptError, ObjectNotFoundError):
            continue  # The copy here may be the only good one.
        ballot = await local.engine.ballot(copy.oid)
        if ballot is None or ballot.table != table:
            found.append(copy.oid)
    return found
