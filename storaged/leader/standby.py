"""Which former members of a group have missed no write, and when one takes over. Pure.

Always holds:
- A group has a mark (sheepfs.core.unwritten) only if no write was acknowledged since it got it.
- A group that has enough members for writes gets one only when all of them have restarted. It ends
  when a member asks for that, before the first use. So a single failure costs no extra epoch.
- A standby takes over only if it is current, and the group may then resume (sheepfs.core.outage).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap, PlacementGroup
from sheepfs.core.outage import may_resume
from sheepfs.core.pools import copies_in
from sheepfs.core.unwritten import Marks, Unwritten

Group = tuple[int, int]


class Runs(NamedTuple):
    """The nodes that are up in the next map; those that have not restarted; or did so cleanly."""

    live: AbstractSet[int]
    same: AbstractSet[int]
    intact: AbstractSet[int]
    aside: AbstractSet[int]
    """Sick ones, which are up only for single copies."""
    behind: AbstractSet[int]


def can_resume(current: ClusterMap, group: Group, runs: Runs) -> bool:
    """Return whether enough of a group's last members are up, once the peer wait is over."""
    standby = _after_restarts(current.mark(*group), runs).standby
    last = {*current.pools[group[0]][group[1]].sync, *standby}
    return may_resume(last, last & runs.live, runs.behind, has_waited=True)


def successors(
    current: ClusterMap, runs: Runs, late: Collection[int], given_up: Collection[Group]
) -> dict[Group, int]:
    """Return group -> the standby that becomes its only `sync` member.

    Args:
        late: nodes that have been down for the whole peer wait.
        given_up: groups for whose members an operator does not want to wait.
    """
    found, gone = {}, set(late) - runs.live
    usable = runs.live - runs.aside - runs.behind
    for (pool, pg), mark in current.unwritten.items():
        sync = current.pools[pool][pg].sync
        cannot_peer = mark.is_resumed and len(sync) == 1 and sync[0] in runs.behind
        if cannot_peer or gone.issuperset(sync) or (pool, pg) in given_up:
            back = [n for n in _after_restarts(mark, runs).standby if n in usable]
            if back and can_resume(current, (pool, pg), runs):
                found[pool, pg] = back[0]
    return found


def next_marks(
    current: ClusterMap,
    following: ClusterMap,
    runs: Runs,
    chosen: Mapping[Group, int],
    activated: Collection[tuple[int, int, int]],
) -> Marks:
    """Return the marks of the map that follows.

    Args:
        chosen: group -> the node that replaces all its `sync` members.
        activated: pool, number and `changed` of groups that a member wants to take writes for.
    """
    marks, is_any_down = {}, not runs.live >= following.nodes.keys()
    for pool, groups in following.used_pools.items():
        marked = {pg for each, pg in current.unwritten if each == pool}
        for pg, (old, new) in enumerate(zip(current.pools.get(pool, ()), groups, strict=False)):
            if old is new and pg not in marked:
                continue
            mark = _after_restarts(current.mark(pool, pg), runs)
            if (pool, pg) in chosen:
                if chosen[pool, pg] not in mark.standby or not can_resume(
                    current, (pool, pg), runs
                ):
                    continue  # An operator has accepted a loss, so no other node counts.
                mark = mark._replace(is_resumed=True, taken_over=current.epoch + 1)
            elif (pool, pg, new.changed) in activated:
                continue
            mark = _with_leavers(mark, old, new, runs, following.nodes)
            if len(new.sync) > 1 and following.writable(pool, pg):
                # The group has resumed, so the standbys that are still down no longer count.
                mark = mark._replace(standby=tuple(n for n in mark.standby if n in runs.live))
            mark = _with_behind(mark, new, runs)
            if mark.is_resumed:
                # The only member must learn that it is a successor, and health that it is behind.
                is_telling = bool(mark.taken_over or mark.behind) and len(new.sync) == 1
                may_grow = bool(mark.nodes or new.joining or new.away) or is_any_down
                is_needed = is_telling or (may_grow and len(new.sync) < copies_in(pool))
            else:
                is_needed = bool(mark.nodes) and not following.writable(pool, pg)
            if is_needed:
                marks[pool, pg] = mark
    return marks


def _with_behind(mark: Unwritten, group: PlacementGroup, runs: Runs) -> Unwritten:
    """Name the last members that are behind. One that is down counts as it did before."""
    last = sorted((*group.sync, *mark.standby))
    behind = (n for n in last if n in (runs.behind if n in runs.live else mark.behind))
    return mark._replace(behind=tuple(behind))


def _after_restarts(mark: Unwritten, runs: Runs) -> Unwritten:
    """Decide about the `unflushed` nodes that are back in a new run."""
    back = [n for n in mark.unflushed if n in runs.live and n not in runs.same]
    return mark._replace(
        standby=(*mark.standby, *(n for n in back if n in runs.intact)),
        unflushed=tuple(n for n in mark.unflushed if n not in back),
    )


def _with_leavers(
    mark: Unwritten, old: PlacementGroup, new: PlacementGroup, runs: Runs, known: Collection[int]
) -> Unwritten:
    """Add the nodes that leave `sync`, and drop those that enter it."""
    # Either nothing is unflushed, or holders are told that it is lost: no flush can cover it.
    if mark.is_resumed or new.lost != old.lost:
        mark = mark._replace(standby=mark.standby + old.sync)
    else:
        mark = _after_restarts(mark._replace(unflushed=mark.unflushed + old.sync), runs)
    has_restarted = runs.same.isdisjoint(new.sync) and not runs.live.isdisjoint(new.sync)
    return mark._replace(
        is_resumed=mark.is_resumed or has_restarted,
        standby=tuple(n for n in mark.standby if n in known and n not in new.sync),
        unflushed=tuple(n for n in mark.unflushed if n in known and n not in new.sync),
    )
