"""Ending the claims of a group's former members before the group is flushed without them.

A member that crashed may lack writes that were acknowledged but not flushed. It may still take the
group over (sheepfs.core.unwritten), so a flush must not promise those writes until the cluster map
has dropped that claim. A flush names no groups, so the nodes cannot enforce this for the holder.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import Status
from sheepfs.core.wire import Header, Op
from sheepfs.net.link import Link, describe, next_request
from sheepfs.net.router import Router
from sheepfs.replication.object_writes import Group

ASK_AGAIN_S = 0.2


def claimed(cluster_map: ClusterMap, groups: Collection[Group]) -> list[Group]:
    """Return those of the groups that may not be flushed yet."""
    if not cluster_map.unwritten:
        return []
    return sorted(group for group in groups if cluster_map.mark(*group).earlier)


async def ask_to_end_claims(
    router: Router, groups: list[Group], vdi: int, token: int, on_fenced: Callable[[str], None]
) -> None:
    """Have a member of each group ask the leader, and wait a short while for the next map."""
    cluster_map = router.map

    def answer(link: Link, header: Header | None, payload: memoryview | None) -> None:
        if header is None or header.status == Status.BUSY:
            return
        if header.status == Status.FENCED:
            on_fenced(describe(bytes(payload or b"")))
        else:
            # The member has a newer map, whose push may have been lost.
            router.feed.take(link, b"", cluster_map.epoch + 1)

    for pool, pg in groups:
        group = cluster_map.pools[pool][pg]
        fields = {"epoch": group.changed, "pool": pool, "pg": pg, "vdi": vdi, "token": token}
        if link := next(filter(None, map(router.link, group.sync)), None):
            link.request(Op.STAT, next_request(), answer, b"", **fields)
    with trio.move_on_after(ASK_AGAIN_S):
        await router.wait_map()
