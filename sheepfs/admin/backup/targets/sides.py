"""Which points are of a side that was given up, after a recovery has split a cluster in two.

Both sides have the cluster's id, and may back up to one target. Only the cluster that remains
knows which side was kept. The target shows at most that there were two.
Source: docs/internals/backup-targets.md.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from sheepfs.admin.backup.targets.points import Point, Recovery, Side
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.base.client import Client
from sheepfs.core import timeline
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.metadata_export import beyond
from sheepfs.metadata.stored_map import read_map

GIVEN_UP = "is of a side of the cluster that was given up after a recovery"
UNDECIDED = (
    "is of one of two sides into which a recovery has split the cluster, and the target does not"
    " show which side was kept"
)
PROTECTED_S = 30 * 86400.0
"""For this long after a side's last backup, retention applies its rules to that side by itself."""


def side_of(cluster_map: ClusterMap) -> Side:
    """Return the side that a cluster is on."""

    def first_after(last: int) -> int:
        return beyond(timeline.Numbers(vdi=last), cluster_map).vdi

    def recovery(own: timeline.Timeline) -> Recovery:
        # A timeline records only where its ids begin, which follows from the last one before.
        known = bisect_left(range(own.first.vdi), own.first.vdi, key=first_after)
        return Recovery(own.id, known, own.first.vdi, own.began, own.origin.kind == timeline.MEMBER)

    return tuple(map(recovery, cluster_map.chain))


async def learn(client: Client, repository: Repository) -> None:
    """Let this cluster's side count as the kept one for all that reads `repository`."""
    session = client.session
    stored = await read_map(session.store, session.keys)
    repository.kept_sides[session.config.cluster] = side_of(stored.map) if stored else ()


def _begins_with(side: Side, start: Side) -> bool:
    return [each.id for each in side[: len(start)]] == [each.id for each in start]


def is_in_past(point: Point, side: Side) -> bool:
    """Return whether a point was made on a side, or before that side parted from the others."""
    if point.side is None:
        return True
    if not _begins_with(side, point.side):
        return False
    if len(side) == len(point.side):
        return True
    recovery = side[len(point.side)]
    if point.snapshot <= recovery.known:
        return True
    # Older metadata lacks some snapshots too, but the disks have gone on from them.
    return not recovery.is_of_member and point.created <= recovery.began


def _last_points(points: Iterable[Point]) -> dict[Side, Point]:
    """Return the last point of each side of one cluster, without sides that merely led to one."""
    by_side: dict[Side, list[Point]] = defaultdict(list)
    for point in points:
        if point.side is not None:
            by_side[point.side].append(point)
    found = {}
    for side, own in by_side.items():
        others = by_side.keys() - {side}
        if apart := [p for p in own if not any(is_in_past(p, other) for other in others)]:
            found[side] = max(apart, key=lambda point: point.id)
    return found


def _by_cluster(points: Iterable[Point]) -> dict[str, list[Point]]:
    groups = defaultdict(list)
    for point in points:
        groups[point.cluster].append(point)
    return groups


def _has_gone_on(side: Side, others: dict[Side, Point], points: Sequence[Point]) -> bool:
    """Return whether the side that has backed up last can be taken for the kept one.

    A recovered side may be a mistake that ends soon, so its first backup does not suffice.
    """
    if all(_begins_with(other, side) for other in others):
        return True
    since = max(point.id for point in others.values())
    later = Counter(point.vdi for point in points if point.id > since and point.side == side)
    return max(later.values()) > 1


@dataclass(frozen=True, slots=True)
class Verdict:
    """Which sides count, for some points of a target."""

    kept: dict[str, Side]
    """By the cluster's id."""
    undecided: dict[str, Collection[Side]]
    presumed: set[str]
    """The clusters for which `kept` is only the side that has backed up last."""

    @classmethod
    def of(cls, points: Iterable[Point], known: dict[str, Side], *, trust: bool = False) -> Verdict:
        """Judge by the `known` sides of clusters, or else by the points.

        Args:
            trust: the side that has backed up last counts in any case.
        """
        verdict = cls(dict(known), {}, set())
        for cluster, own in _by_cluster(p for p in points if p.cluster not in known).items():
            last = _last_points(own)
            if len(last) < 2:
                continue
            side = max(last, key=lambda each: last[each].id)
            others = {other: point for other, point in last.items() if other != side}
            if trust or _has_gone_on(side, others, own):
                verdict.kept[cluster] = side
                verdict.presumed.add(cluster)
            else:
                verdict.undecided[cluster] = list(last)
        return verdict

    def objection(self, point: Point) -> str:
        """Return `GIVEN_UP` or `UNDECIDED`; empty if the point counts."""
        if point.cluster in self.kept:
            return "" if is_in_past(point, self.kept[point.cluster]) else GIVEN_UP
        sides = self.undecided.get(point.cluster, ())
        return "" if all(is_in_past(point, side) for side in sides) else UNDECIDED

    def warnings(self, chosen: Iterable[Point]) -> list[str]:
        """Say so if these points were chosen without knowing the kept side."""
        return [
            "the target has backups of two sides into which a recovery has split the cluster."
            f" The side that has backed up last counts ({_describe(self.kept[cluster])}). If that"
            " one was given up, name the other side's points, which sheepctl backup list marks"
            for cluster in sorted(self.presumed.intersection(p.cluster for p in chosen))
        ]


def _describe(side: Side) -> str:
    return timeline.describe(side[-1].id if side else "")


def histories(points: Sequence[Point], known: dict[str, Side]) -> list[list[Point]]:
    """Return a split cluster's points as each side sees them, for retention to keep all of them.

    A side that prunes cannot know whether it will be the kept one.
    """
    found = []
    for cluster, own in _by_cluster(points).items():
        newest = max(point.created for point in own)
        last = _last_points(own)
        sides = {side for side, point in last.items() if point.created > newest - PROTECTED_S}
        for side in sides | ({known[cluster]} if cluster in known else set()):
            past = [point for point in own if is_in_past(point, side)]
            if len(past) < len(own):
                found.append(past)
    return found
