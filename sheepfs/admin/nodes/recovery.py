"""The progress of recovery, summarized from the nodes' status. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from sheepfs.core.node_status import Statuses, answering
from sheepfs.runtime.units import format_duration


@dataclass(frozen=True, slots=True)
class NodeRecovery:
    """What one node has left to copy. Sizes in bytes, times in seconds."""

    node: int
    groups_left: int
    objects_left: int
    bytes_left: int
    objects_done: int
    bytes_done: int
    bytes_per_s: int
    for_s: float
    waits: str
    """Why it is blocked; empty if it is not."""

    @property
    def left_s(self) -> float | None:
        """Estimated time left; None if unknown."""
        if not self.bytes_left:
            return 0.0 if not self.waits else None
        return self.bytes_left / self.bytes_per_s if self.bytes_per_s and not self.waits else None


def node_recoveries(statuses: Statuses, *, with_shards: bool = False) -> list[NodeRecovery]:
    """Return the progress of each node that answers, by id. A shard counts as an object."""
    found = []
    for node, report in sorted(answering(statuses).items()):
        progress = report.recovery
        if with_shards:
            progress = _both(progress, (report.packing or {}).get("recovery") or {})
        if progress:
            fields = {
                name: progress.get(name, 0)
                for name in NodeRecovery.__dataclass_fields__
                if name not in ("node", "waits")
            }
            found.append(NodeRecovery(node, waits=str(progress.get("waits") or ""), **fields))
    return found


def _both(copies: Mapping[str, Any], shards: Mapping[str, Any]) -> Mapping[str, Any]:
    if not (shards.get("groups_left") and copies.get("groups_left")):
        return shards if shards.get("groups_left") else copies
    return {name: copies[name] + shards[name] for name in copies.keys() & shards.keys()} | {
        "for_s": max(copies["for_s"], shards["for_s"]),
        "waits": "; ".join(filter(None, (copies["waits"], shards["waits"]))),
    }


@dataclass(frozen=True, slots=True)
class Recovery:
    """Recovery as a whole."""

    objects_left: int
    bytes_left: int
    bytes_per_s: int
    percent: int
    """Of what this recovery had to copy."""
    left_s: float | None
    """Until the last node is done; None if unknown."""
    waits: tuple[str, ...]


def whole_recovery(nodes: list[NodeRecovery]) -> Recovery | None:
    """Put the nodes' answers together; None if nothing is being recovered."""
    busy = [node for node in nodes if node.groups_left]
    if not busy:
        return None
    left = sum(node.bytes_left for node in busy)
    done = sum(node.bytes_done for node in busy)
    times = [node.left_s for node in busy]
    return Recovery(
        sum(node.objects_left for node in busy),
        left,
        sum(node.bytes_per_s for node in busy),
        # Nodes report no bytes at all until they have listed what they lack.
        min(99, 100 * done // max(1, done + left)),
        None if None in times else max(time for time in times if time is not None),
        tuple(f"node {node.node}: {node.waits}" for node in busy if node.waits),
    )


def sentence(recovery: Recovery) -> str:
    """Describe the progress in a few words."""
    text = f"recovery is at {recovery.percent} %"
    if recovery.left_s is not None and recovery.bytes_left:
        text += f", {format_duration(recovery.left_s)} left"
    if recovery.waits:
        text += f", and waits ({'; '.join(recovery.waits)})"
    return text
