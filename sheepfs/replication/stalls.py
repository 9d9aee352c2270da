"""Detecting stalled operations, and reporting the reason (I12)."""

from __future__ import annotations

import logging
from typing import Protocol

import trio

from sheepfs.core.clustermap import NodeState
from sheepfs.core.splitting import ancestors
from sheepfs.core.stripe_placement import unreadable
from sheepfs.monitoring.logs import fields
from sheepfs.net.router import Router
from sheepfs.replication.object_writes import Group

log = logging.getLogger(__name__)

STALL_LOG_S = 5.0


class Waits(Protocol):
    """A holder's pending operations of one kind."""

    @property
    def oldest(self) -> object:
        """Return what has waited longest; None if nothing waits."""
        ...

    def why_stalled(self) -> str:
        """Return why the oldest operation is stalled."""
        ...


class StallWatch:
    """Watches the oldest of a holder's pending operations of one kind.

    Attributes:
        reason: why it is stalled, or empty.
    """

    def __init__(self, vdi: int, waits: Waits) -> None:
        self.reason = ""
        self._vdi = vdi
        self._waits = waits
        self._oldest: object = None
        self._since = 0.0

    def look(self) -> None:
        """Poll the oldest operation, and log a stall if it has waited too long."""
        oldest = self._waits.oldest
        if oldest is None and self._oldest is None:
            return
        now = trio.current_time()
        if oldest != self._oldest:
            self._oldest, self._since = oldest, now
        if oldest is None or now - self._since < STALL_LOG_S:
            if self.reason:
                log.warning(
                    "disk %d goes on", self._vdi, extra=fields(event="goes-on", vdi=self._vdi)
                )
                self.reason = ""
            return
        reason = self._waits.why_stalled()
        if reason != self.reason:
            log.warning(
                "disk %d is stalled: %s", self._vdi, reason,
                extra=fields(event="stalled", vdi=self._vdi),
            )  # fmt: skip
        self.reason = reason


def why_silent(router: Router, group: Group) -> str:
    """Return why a group's members are not completing a request."""
    pool, pg = group
    cluster_map = router.map
    found = cluster_map.pools[pool][pg]
    needed = cluster_map.needed(pool)
    if len(found.sync) < needed:
        return f"group {pg} has {len(found.sync)} of {needed} needed members in sync"
    away = [n for n in found.members if router.link(n) is None]
    if away:
        return f"no connection to node {', '.join(map(str, away))}"
    if not cluster_map.mark(pool, pg).is_final:
        return (
            f"group {pg} is still comparing its copies after an outage, or needs etcd to record"
            " its first use"
        )
    if cluster_map.mark(pool, pg).earlier:
        return f"group {pg} has lost a node, and needs etcd to record its next write"
    why = f"group {pg}: members {', '.join(map(str, found.members))} have not answered"
    up = [n for n, node in cluster_map.nodes.items() if node.state is not NodeState.DOWN]
    # Only the members know whether the request needs a pack.
    stripes = [
        c.stripes[n] for c in cluster_map.cold.values() for _, n in ancestors(cluster_map, group)
    ]
    if any(stripe in stripes for _, stripe in unreadable(cluster_map, up)):
        return f"{why}, and too few shards of its cold data are up"
    return why
