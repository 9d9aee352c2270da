"""The replicated pools' part of the leader's decision, whose rules are in `decision.py`.

Always holds: a group whose members are all well and in place costs a glance, and stays the same
object. So does a pool in which no group changes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace

from sheepfs.core.clustermap import ClusterMap, PlacementGroup
from sheepfs.core.placement import Candidate, Plan, Rows
from sheepfs.core.pools import copies_in
from sheepfs.core.spread import Places
from storaged.leader.absence import next_former, with_returned
from storaged.leader.moves import Move, to_begin
from storaged.leader.planner import Plans
from storaged.leader.room_check import Forecast, RoomCheck
from storaged.leader.view import Inputs, Joined, View

Groups = tuple[PlacementGroup, ...]
Chosen = Mapping[tuple[int, int], int]
"""(pool, pg) -> the node that replaces all its `sync` members."""


@dataclass(frozen=True, slots=True)
class _Standing:
    """A group as it stands, before it is decided who joins it."""

    group: PlacementGroup
    stay: Sequence[int]
    """Nodes that have everything and remain `sync`."""
    row: Sequence[int]
    """The group's nodes if no new move begins, in order of preference."""
    kept: Sequence[int]
    """The same with its full nodes, for as long as there is no plan."""
    is_cut: bool = False
    """It continues, but no member is left that had every write in memory."""
    is_report_void: bool = False
    """A node has finished joining, but is too full to be promoted. It has to begin again, since a
    finished node needs room for every change."""


def next_pools(
    current: ClusterMap,
    view: View,
    inputs: Inputs,
    chosen: Chosen,
    plans: Plans,
    lossless: Collection[tuple[int, int]] = (),
) -> dict[int, Groups]:
    """Return the next groups of all existing pools.

    Args:
        lossless: the groups whose chosen node has every acknowledged write.
    """
    renewed = _renewed(current, view, plans)
    forecast = None if inputs.usage is None else Forecast(current, inputs.usage, view)
    drafts = {}
    for pool, groups in current.pools.items():
        if pool not in renewed:
            own = view.of_pool(pool)
            own, places = own.in_class(pool), own.places(pool)
            complete = _complete(current, pool, own, inputs.joined)
            needed = current.needed(pool)
            standings = _standings(groups, pool, needed, own, complete, chosen, places)
            for pg in [pg for pg in standings if (pool, pg) in lossless]:
                standings[pg] = replace(standings[pg], is_cut=False)
            drafts[pool] = _Draft(current, pool, own, standings, plans(pool), places, forecast)
    pending = [move for draft in drafts.values() for move in draft.pending()]
    under_way = [nodes for draft in drafts.values() for nodes in draft.under_way()]
    for pool, pg in to_begin(pending, under_way, len(view.live), inputs.speed):
        drafts[pool].begin(pg)
    return {pool: draft.groups() for pool, draft in drafts.items()} | renewed


def new_groups(pool: int, pg_count: int, view: View, plans: Plans) -> Groups:
    """Make a pool, once it has a plan. It has no objects yet, so members start with everything."""
    view = view.of_pool(pool)
    view = view.without(view.candidates.keys() - view.live)
    usable, copies = view.in_class(pool).candidates, view.places(pool).members
    # With nothing but draining nodes a VDI can still be made; it moves when others come.
    usable = usable or {n: Candidate("", 1.0) for n in view.live}
    rows = plans(("new", pool))(usable, copies, pg_count, lambda: [()] * pg_count)
    return tuple(PlacementGroup(view.epoch, tuple(members)) for members in rows or ())


def _renewed(current: ClusterMap, view: View, plans: Plans) -> dict[int, Groups]:
    """Return new groups for the retired pools that wait for dead nodes, or keep removed ones."""

    def is_stuck(groups: Groups) -> bool:
        return any(view.live.isdisjoint(g.sync) or view.removed & {*g.sync} for g in groups)

    fresh = {
        pool: new_groups(pool, len(groups), view, plans)
        for pool, groups in current.pools.items()
        if pool in current.retired and view.live and is_stuck(groups)
    }
    return {pool: groups for pool, groups in fresh.items() if groups and not is_stuck(groups)}


class _Draft:
    """One pool's next groups. Those without a standing stay as they are, unless a move begins."""

    def __init__(
        self,
        current: ClusterMap,
        pool: int,
        view: View,
        standings: dict[int, _Standing],
        plan: Plan,
        places: Places,
        forecast: Forecast | None,
    ) -> None:
        groups = current.pools[pool]
        self._groups, self._pool, self._view, self._standings = groups, pool, view, standings
        self._copies, self._places = copies_in(pool), places
        self._targets = plan(view.candidates, places.members, len(groups), self._previous) or ()
        if self._targets and forecast is not None:
            check = RoomCheck(current, pool, view, places.in_one_zone, forecast, self._row)
            self._targets = check.corrected(self._targets)
        self._aims = {pg: self._aims_of(pg, standing) for pg, standing in standings.items()}
        """Each group's targets for this epoch."""

    def _row(self, pg: int) -> Sequence[int]:
        return self._standings[pg].row if pg in self._standings else self._groups[pg].sync

    def _previous(self) -> Rows:
        """Return each group's nodes, and then its former ones, to which placement moves first."""
        rows = [self._row(pg) for pg in range(len(self._groups))]
        for pg, group in enumerate(self._groups):
            if back := [n for n in group.former if n in self._view.candidates]:
                rows[pg] = list(dict.fromkeys((*rows[pg], *back)))
        return rows

    def _aims_of(self, pg: int, standing: _Standing) -> Sequence[int]:
        if not self._targets:
            return standing.kept[: self._copies]
        target = self._targets[pg]
        return standing.row[: self._copies] if _is_to_move(standing.row, target) else target

    def pending(self) -> Iterator[Move]:
        """Yield the moves that could begin: no member has to resync, or is expected back."""
        view = self._view
        for pg, (group, target) in enumerate(zip(self._groups, self._targets, strict=False)):
            if not view.live >= set(target):
                continue
            if (one := self._standings.get(pg)) is None:
                if len(nodes := frozenset((*group.sync, *target))) > len(group.sync):
                    yield Move(self._pool, pg, nodes, empties=False)
            elif _is_to_move(one.row, target) and view.live >= set(one.stay) >= set(one.row):
                empties = not view.candidates.keys() >= set(one.stay)
                yield Move(self._pool, pg, frozenset((*one.stay, *target)), empties)

    def under_way(self) -> Iterator[set[int]]:
        """Yield the nodes of each group in which one resyncs."""
        for pg, aims in self._aims.items():
            stay = self._standings[pg].stay
            if any(n in self._view.live and n not in stay for n in aims):
                yield {*stay, *aims}

    def begin(self, pg: int) -> None:
        """Begin a pending move."""
        group = self._groups[pg]
        self._standings.setdefault(pg, _Standing(group, group.sync, group.sync, group.sync))
        self._aims[pg] = self._targets[pg]

    def groups(self) -> Groups:
        """Return the result."""
        groups = list(self._groups)
        for pg, standing in self._standings.items():
            aims = self._aims[pg]
            group = _next_group(
                standing, aims, self._extra(standing, aims), self._copies, self._view
            )
            target = self._targets[pg] if self._targets else None
            former = next_former(standing.group, group, target, self._copies, self._view)
            groups[pg] = group if former == group.former else replace(group, former=former)
        return self._groups if (following := tuple(groups)) == self._groups else following

    def _extra(self, standing: _Standing, placed: Sequence[int]) -> list[int]:
        """Return the members that keep a group if it has too few places (draining, weight 0)."""
        view, stay = self._view, standing.stay
        extra = [n for n in stay if n not in placed and not (placed and n in view.removed)]
        # One that shares a zone must leave, except if it is needed and no move has replaced it.
        is_spare = standing.group.joining or len(placed) > max(1, (self._copies - 1) // 2)
        if extra and is_spare and view.live >= set(stay):
            zones = [view.zones[n] for n in placed]
            return [n for n in extra if zones.count(view.zones[n]) < self._places.in_one_zone]
        return extra


def _is_to_move(row: Sequence[int], target: Sequence[int]) -> bool:
    """Return whether a group lacks no copy, but some should move."""
    return len(row) >= len(target) and not set(target) <= set(row)


def _complete(
    current: ClusterMap, pool: int, view: View, joined: Collection[Joined]
) -> dict[int, set[int]]:
    """Return pg -> the members whose reports make them `sync`."""
    groups = current.pools[pool]
    complete: dict[int, set[int]] = {}
    for report in joined:
        if (
            report.pool == pool
            and 0 <= report.pg < len(groups)
            and report.changed == groups[report.pg].changed
            and report.node in view.same
            and report.incarnation == current.nodes[report.node].incarnation
        ):
            complete.setdefault(report.pg, set()).add(report.node)
    return complete


def _standings(
    groups: Groups,
    pool: int,
    needed: int,
    view: View,
    complete: Mapping[int, AbstractSet[int]],
    words: Chosen,
    places: Places,
) -> dict[int, _Standing]:
    """Return the standings of the groups that are not simply whole and well."""
    well = (view.candidates.keys() & view.same).difference(view.full)
    return {
        pg: _standing(g, needed, view, complete.get(pg, ()), words.get((pool, pg)), places)
        for pg, g in enumerate(groups)
        if g.joining
        or g.away
        or len(g.sync) != places.members
        or (g.former and not all(n in view.absent for n in g.former))
        or not well.issuperset(g.sync)
        or (words and (pool, pg) in words)
    }


def _standing(
    group: PlacementGroup,
    needed: int,
    view: View,
    done: Collection[int],
    chosen: int | None,
    places: Places,
) -> _Standing:
    whole = [*group.sync, *(n for n in group.joining if n in done)]
    unbroken = [n for n in whole if n in view.intact]
    with_room = [n for n in unbroken if n not in view.full]
    if len(with_room) >= needed:
        unbroken = with_room
    stay = unbroken or _last_stand(whole, view)
    is_cut = not unbroken and not view.live.isdisjoint(stay)
    if chosen is not None:
        stay, is_cut = [chosen], True
    known = dict.fromkeys((*group.joining, *group.away, *group.sync, *stay))
    # The last members may have been given up long ago: a node that the group only waits for
    # does not count as a copy.
    kept = [n for n in known if n in view.candidates or (n in stay and n in view.live)]
    # A stalled node gives up only groups that it was taking over, not those that it returns to.
    is_taken_over = group.former or len(stay) >= places.members
    stuck = {*view.full, *view.stalled} if is_taken_over else view.full
    row = [n for n in kept if n in stay or n not in stuck]
    is_report_void = any(n in done and n in view.full and n not in stay for n in group.joining)
    whole_row = with_returned(row, stay, group, places, view)
    return _Standing(group, stay, whole_row, kept, is_cut, is_report_void)


def _last_stand(whole: Sequence[int], view: View) -> list[int]:
    """All that hold the PG failed at once: keep one that is already back, or all until one is.

    Choosing one that is down would mean waiting for a node that may never return.
    """
    back = [n for n in whole if n in view.live]
    return back[:1] or list(whole)


def _next_group(
    standing: _Standing, placed: Sequence[int], extra: Sequence[int], copies: int, view: View
) -> PlacementGroup:
    group, stay = standing.group, standing.stay
    targets = [*placed, *extra][: max(copies, len(placed))]
    joining = tuple(n for n in targets if n in view.live and n not in stay)
    away = tuple(n for n in targets if n not in view.live and n not in stay)
    leavers = [n for n in stay if n not in targets]
    if not joining and not away:
        leavers = []
    sync = (*(n for n in targets if n in stay), *leavers)
    following = replace(group, sync=sync, joining=joining, away=away)
    if _roles(following) == _roles(group):
        following = group
    members = following.members
    has_stepped_back = not set(group.sync).isdisjoint(following.joining)
    if (
        has_stepped_back
        or standing.is_report_void
        or set(members) != set(group.members)
        or not view.renewed.isdisjoint(members)
    ):
        following = replace(following, changed=view.epoch)
    if standing.is_cut:
        following = replace(following, lost=view.epoch)
    return following


def _roles(group: PlacementGroup) -> tuple[set[int], set[int], set[int]]:
    return set(group.sync), set(group.joining), set(group.away)
