"""What a process remembers about a cluster map besides its content. Pure.

Each map inherits it from the one before, so that an epoch costs only as much as it changes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

GroupIndex = Mapping[int, tuple[int, ...]]
"""Node -> its placement groups in one pool, ascending."""


class Delta(NamedTuple):
    """An encoded change (sheepfs.core.map_delta), and the digest of the map that it applies to."""

    base: int
    encoded: bytes


@dataclass(slots=True)
class MapMemo:
    """Filled on demand.

    Attributes:
        digest: identifies the map; 0: not computed yet. The epoch is not enough, since an etcd that
            was restored issues epochs again.
        deltas: the latest changes that led to it, oldest first.
        indexes: by pool.
    """

    digest: int = 0
    deltas: tuple[Delta, ...] = ()
    indexes: dict[int, GroupIndex] = field(default_factory=dict)
    last_outage: int | None = None


def build_index(nodes_by_group: Iterable[Collection[int]]) -> GroupIndex:
    """Index a whole pool."""
    groups = defaultdict(list)
    for pg, nodes in enumerate(nodes_by_group):
        for node in set(nodes):
            groups[node].append(pg)
    return {node: tuple(found) for node, found in groups.items()}


def updated_index(
    index: GroupIndex, changes: Iterable[tuple[int, Collection[int], Collection[int]]]
) -> GroupIndex:
    """Return an index after changes: (group, its former nodes, its new ones)."""
    toggled = defaultdict(set)
    for pg, before, after in changes:
        for node in set(before).symmetric_difference(after):
            toggled[node].add(pg)
    changed = {
        node: tuple(sorted(groups.symmetric_difference(index.get(node, ()))))
        for node, groups in toggled.items()
    }
    return {**index, **changed} if changed else index
