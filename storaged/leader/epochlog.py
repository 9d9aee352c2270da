"""The leader's log of what changed in a new epoch: one line for each event."""

from __future__ import annotations

import logging
from collections import Counter

from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.outage import awaited
from sheepfs.core.pools import class_of_pool, copies_in, describe_pool
from sheepfs.monitoring.logs import fields
from storaged.leader.observation import EtcdState

log = logging.getLogger(__name__)


def log_changes(before: ClusterMap, after: ClusterMap) -> None:
    """Log a new epoch: a line for each node that changed, one for the groups if they did."""
    epoch = after.epoch
    for node in after.nodes.values():
        known = before.nodes.get(node.id)
        if known is None or (known.state, known.incarnation) != (node.state, node.incarnation):
            log.info(
                "epoch %d: node %d at %s is %s%s", epoch, node.id, node.address, node.state.value,
                _held_out(node),
                extra=fields(event="node", epoch=epoch, node=node.id, state=node.state.value),
            )  # fmt: skip
        if known is not None and known.is_full != node.is_full:
            log.warning(
                "epoch %d: node %d at %s %s", epoch, node.id, node.address,
                "is full: writes go on without it" if node.is_full else "has room for writes again",
                extra=fields(event="full", epoch=epoch, node=node.id, full=node.is_full),
            )  # fmt: skip
        if known is not None and known.share != node.share:
            log.warning(
                "epoch %d: node %d at %s %s", epoch, node.id, node.address,
                "is nearly full, so some of its data moves away" if node.share < known.share
                else "has room again, so data moves back to it",
                extra=fields(event="share", epoch=epoch, node=node.id, share=round(node.share, 2)),
            )  # fmt: skip
    _log_sickness(before, after)
    _log_classes(before, after)
    for gone in before.nodes.keys() - after.nodes.keys():
        log.info(
            "epoch %d: node %d is removed", epoch, gone,
            extra=fields(event="node", epoch=epoch, node=gone, state="removed"),
        )  # fmt: skip
    for copies in sorted(before.retired ^ after.retired):
        state = "retired: nothing uses it" if copies in after.retired else "in use again"
        log.info("epoch %d: the pool of %s is %s", epoch, describe_pool(copies), state)
    for number in sorted(after.deleted_cold - before.deleted_cold):
        log.info("epoch %d: cold pool %d is deleted", epoch, number)
    for copies, groups in after.used_pools.items():
        about: dict[str, int | str] = {"copies": copies_in(copies)}
        if device_class := class_of_pool(copies):
            about["device_class"] = device_class
        if len(before.pools.get(copies, groups)) < len(groups):
            log.info(
                "epoch %d: the pool of %s splits into %d groups",
                epoch, describe_pool(copies), len(groups),
                extra=fields(event="split", epoch=epoch, groups=len(groups), **about),
            )  # fmt: skip
        counts = _count_groups(after, copies)
        if copies not in before.pools or counts != _count_groups(before, copies):
            log.info(
                "epoch %d: groups of %s", epoch, describe_pool(copies),
                extra=fields(event="groups", epoch=epoch, **about, **counts),
            )  # fmt: skip


def _log_classes(before: ClusterMap, after: ClusterMap) -> None:
    epoch = after.epoch
    for n, node in after.nodes.items():
        if n in before.nodes and before.nodes[n].device_class != node.device_class:
            log.info(
                "epoch %d: node %d has class %s", epoch, n, node.device_class,
                extra=fields(event="class", epoch=epoch, node=n, device_class=node.device_class),
            )  # fmt: skip
    if before.hot_class != after.hot_class:
        name = after.hot_class or "any"
        log.info(
            "epoch %d: the hot class is %s", epoch, name,
            extra=fields(event="class", epoch=epoch, device_class=name),
        )  # fmt: skip


def _log_sickness(before: ClusterMap, after: ClusterMap) -> None:
    for node in sorted(before.sick.keys() ^ after.sick.keys()):
        reason = after.sickness(node)
        log.warning(
            "epoch %d: node %d %s", after.epoch, node,
            f"is sick: {reason}" if reason else "no longer counts as sick",
            extra=fields(event="sick", epoch=after.epoch, node=node, sick=bool(reason)),
        )  # fmt: skip


def has_applied_loss(seen: EtcdState, after: ClusterMap | None) -> bool:
    """Return whether, in the next map, any group goes on with the node that an operator chose."""
    if seen.accepted is None or after is None:
        return False
    return any(
        group.lost == after.epoch and group.sync == (node,)
        for (pool, pg), (node, _) in seen.accepted.chosen().items()
        for group in after.pools.get(pool, ())[pg : pg + 1]
    )


def log_losses(seen: EtcdState, after: ClusterMap) -> None:
    """Log the groups that continue without their last copies because an operator accepted it."""
    for (pool, pg), (node, _) in (seen.accepted.chosen() if seen.accepted else {}).items():
        groups = seen.map.pools.get(pool, ())
        is_cut = pg < len(groups) and after.pools[pool][pg].lost == after.epoch
        if is_cut and node in after.pools[pool][pg].sync:
            lacking = sorted(awaited(seen.map, pool, pg) or groups[pg].sync)
            log.warning(
                "group %d of pool %d goes on with what node %d has, by operator request:"
                " nodes %s are not waited for",
                pg, pool, node, ", ".join(map(str, lacking)),
                extra=fields(event="accepted-loss", epoch=after.epoch, node=node),
            )  # fmt: skip


def _held_out(node: Node) -> str:
    if node.held_until <= node.down_since:
        return ""
    return (
        f", and held out for {node.held_until - node.down_since:.0f} s:"
        f" it came back {node.returns} times within a short time"
    )


def _count_groups(cluster_map: ClusterMap, copies: int) -> dict[str, int]:
    """Count groups that take no writes, that have fewer good copies than asked for, and so on."""
    down = {n.id for n in cluster_map.nodes.values() if n.state is NodeState.DOWN}
    groups = cluster_map.pools[copies]
    good = Counter(
        len(g.sync) if down.isdisjoint(g.sync) else len(set(g.sync) - down) for g in groups
    )
    stopped = sum(n for count, n in good.items() if count < cluster_map.needed(copies))
    whole = sum(n for count, n in good.items() if count >= copies_in(copies))
    return {
        "whole": whole,
        "degraded": len(groups) - whole - stopped,
        "stopped": stopped,
        "joining": sum(bool(group.joining) for group in groups),
    }
