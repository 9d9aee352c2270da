"""Detecting stalled operations, and reporting the reason (I12)."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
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
_LASTING_S = 0.5
"""After a stall, a disk that works again also has pending operations, but each only briefly. One
that stays for this long shows that the disk still waits."""
_QUICK_STEPS_S = 2.5
"""For this long after a stalled operation has ended, even brief ones continue the stall. Its
request may be passing through them on the way to another long wait."""


class Waits(Protocol):
    """A holder's pending operations of one kind."""

    @property
    def oldest(self) -> object:
        """Return what has waited longest; None if nothing waits."""
        ...

    def why_stalled(self) -> str:
        """Return why the oldest operation is stalled."""
        ...


class _SingleWait:
    """One operation that is pending for as long as it is watched; implements `Waits`."""

    def __init__(self, why: str) -> None:
        self.oldest = self._why = why

    def why_stalled(self) -> str:
        return self._why


class StallWatch:
    """Watches the oldest pending operation of each kind, for one disk.

    A program's request may wait for one thing after another, such as an attach and then a group.
    So a stall goes on while an operation waits that was already pending when its cause ended.

    Attributes:
        reason: why the disk is stalled, or empty.
    """

    def __init__(self, vdi: int, *kinds: Waits) -> None:
        self.reason = ""
        self.kinds = list(kinds)
        self._vdi = vdi
        self._pending: dict[Waits, tuple[object, float]] = {}
        """For each kind, its oldest operation and when that was first seen."""
        self._cause_ended_at = inf
        self._last_stalled_at = -inf

    def look(self) -> str:
        """Poll the oldest operations, log a change, and return `reason`."""
        oldest = [(kind, found) for kind in self.kinds if (found := kind.oldest) is not None]
        if not (oldest or self._pending or self.reason):
            return ""
        now, before = trio.current_time(), self._pending
        self._pending = {}
        for kind, operation in oldest:
            is_same = kind in before and before[kind][0] == operation
            self._pending[kind] = before[kind] if is_same else (operation, now)
        for kind, (_, since) in self._pending.items():
            if now - since >= STALL_LOG_S:
                self._report(kind.why_stalled())
                return self.reason
        if self.reason and not self._is_continued(now):
            log.warning("disk %d goes on", self._vdi, extra=fields(event="goes-on", vdi=self._vdi))
            self.reason = ""
        return self.reason

    @contextmanager
    def waiting(self, why: str) -> Iterator[None]:
        """Count the block as a pending operation, so that it is a stall if it takes long."""
        self.kinds.append(wait := _SingleWait(why))
        try:
            yield
        finally:
            self.kinds.remove(wait)

    def take_over(self, reason: str) -> None:
        """Continue a stall that was noticed elsewhere, if operations wait at the next look."""
        self.reason, self._cause_ended_at = reason, inf
        self._last_stalled_at = trio.current_time()

    def _report(self, reason: str) -> None:
        if reason != self.reason:
            log.warning(
                "disk %d is stalled: %s", self._vdi, reason,
                extra=fields(event="stalled", vdi=self._vdi),
            )  # fmt: skip
        self.take_over(reason)

    def _is_continued(self, now: float) -> bool:
        if self._pending and now - self._last_stalled_at < _QUICK_STEPS_S:
            return True
        self._cause_ended_at = min(self._cause_ended_at, now)
        since = min([since for _, since in self._pending.values()], default=inf)
        if since > self._cause_ended_at:
            return False
        if now - since >= _LASTING_S:
            self._cause_ended_at = inf  # This operation is the cause now, and may have a successor.
        return True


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
