"""Which former members of a group keep a claim to it, and when one takes over. Pure.

Always holds:
- A member that leaves keeps its claim until the group is written or flushed without it, or is whole
  again. The group's mark (sheepfs.core.unwritten) names such nodes. It ends when a member asks for
  that, which it does before the first write or flush. Reclaim may ask too.
- A former member takes over only if it is current, and the group may then resume
  (sheepfs.core.outage). Holders are then told that their unflushed writes may be lost.
- One exception: a member that left, and comes back for the first time from a clean stop, has those
  writes too. If no `sync` member has them, it takes over at once, as if it had never left.
- Older mounts flush without asking. While one may be at work, only an outage leaves claims: holders
  are then told that their unflushed writes may be lost, so no flush can cover these.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap, NodeState, PlacementGroup
from sheepfs.core.features import CLAIMS
from sheepfs.core.outage import may_resume
from sheepfs.core.pools import copies_in
from sheepfs.core.unwritten import Marks, Unwritten

Group = tuple[int, int]


class Runs(NamedTuple):
    """The nodes that are up in the next map, and those of them that have not restarted."""

    live: AbstractSet[int]
    same: AbstractSet[int]
    aside: AbstractSet[int]
    """Sick ones, which are up only for single copies."""
    behind: AbstractSet[int]
    intact: AbstractSet[int]
    """Those that have not restarted, and those that have restarted after a clean stop."""


def successors(
    current: ClusterMap, runs: Runs, late: Collection[int], given_up: Collection[Group]
) -> dict[Group, int]:
    """Return group -> the former member that becomes its only `sync` member.

    Args:
        current: the map, with the nodes of the next one.
        late: nodes that have been down for the whole peer wait.
        given_up: groups for whose members an operator does not want to wait.
    """
    found, gone = {}, set(late) - runs.live
    usable, unguarded = runs.live - runs.aside - runs.behind, _unguarded(current)
    for (pool, pg), mark in current.unwritten.items():
        sync = current.pools[pool][pg].sync
        cannot_peer = mark.is_resumed and len(sync) == 1 and sync[0] in runs.behind
        if complete := with_every_write(current, (pool, pg), runs):
            found[pool, pg] = complete[0]
        elif cannot_peer or gone.issuperset(sync) or (pool, pg) in given_up:
            valid = _without_unguarded(mark, sync, unguarded)
            back = [n for n in valid.claimants if n in usable]
            if back and _can_resume(valid, sync, runs):
                found[pool, pg] = back[0]
    return found


def with_every_write(current: ClusterMap, group: Group, runs: Runs) -> list[int]:
    """Return the former members that can take a group over without a loss, if it needs one."""
    pool, pg = group
    sync, mark = current.pools[pool][pg].sync, current.mark(pool, pg)
    restarted = runs.intact - runs.same - runs.aside - runs.behind
    if restarted.isdisjoint(mark.unflushed) or not runs.intact.isdisjoint(sync):
        return []
    valid = _without_unguarded(mark, sync, _unguarded(current))
    return [n for n in valid.unflushed if n in restarted]


def _can_resume(mark: Unwritten, sync: Collection[int], runs: Runs) -> bool:
    """Return whether enough of a group's last members are up, once the peer wait is over."""
    last, earlier = {*sync, *mark.claimants}, set(mark.earlier)
    return may_resume(last, last & runs.live, runs.behind, has_waited=True, earlier=earlier)


def next_marks(
    current: ClusterMap,
    following: ClusterMap,
    runs: Runs,
    chosen: Mapping[Group, int],
    activated: Collection[tuple[int, int, int]],
    overdue: Collection[int] = (),
) -> Marks:
    """Return the marks of the map that follows.

    Args:
        chosen: group -> the node that replaces all its `sync` members.
        activated: pool, number and `changed` of groups that a member wants to take writes for.
        overdue: nodes that have been down for so long that they are given up.
    """
    marks, is_any_down = {}, not runs.live >= following.nodes.keys()
    unguarded = _unguarded(current) | _unguarded(following)
    for pool, groups in following.used_pools.items():
        marked = {pg for each, pg in current.unwritten if each == pool}
        asked = {pg for each, pg, _ in activated if each == pool and pg in marked}
        is_in_use = any((pool, pg, groups[pg].changed) in activated for pg in asked)
        for pg, (old, new) in enumerate(zip(current.pools.get(pool, ()), groups, strict=False)):
            if old is new and pg not in marked:
                continue
            mark = _without_unguarded(current.mark(pool, pg), old.sync, unguarded)
            is_writable = following.writable(pool, pg)
            if (pool, pg) in chosen and new.lost == old.lost:
                # The successor has every write. The others may lack unflushed ones, so they must
                # not become standbys. `taken_over` makes the successor read the fences from etcd.
                mark = mark._replace(taken_over=current.epoch + 1)
            elif (pool, pg) in chosen:
                if chosen[pool, pg] not in mark.claimants or not _can_resume(mark, old.sync, runs):
                    continue  # An operator has accepted a loss, so no other node counts.
                if chosen[pool, pg] in mark.earlier:
                    # The successor relies on the others that left earlier, so all count alike.
                    mark = Unwritten(standby=mark.claimants)
                mark = mark._replace(is_resumed=True, taken_over=current.epoch + 1)
            elif (pool, pg, new.changed) in activated:
                continue
            elif is_in_use and is_writable and old is new and not mark.is_resumed:
                # Nobody has asked for this group yet. But VMs write all over a pool, and each
                # further request would cost an epoch.
                continue
            mark = _with_leavers(mark, old, new, runs, following.nodes)
            if len(new.sync) > 1 and is_writable:
                mark = _with_two_serving(mark, runs, overdue)
            mark = _with_behind(_without_unguarded(mark, new.sync, unguarded), new, runs)
            if _is_needed(mark, new, copies_in(pool), is_any_down):
                marks[pool, pg] = mark
    return marks


def _with_leavers(
    mark: Unwritten, old: PlacementGroup, new: PlacementGroup, runs: Runs, known: Collection[int]
) -> Unwritten:
    """Add the nodes that leave `sync`, and drop those that enter it or the cluster has removed."""
    if mark.is_resumed or new.lost != old.lost:
        # No later flush can promise a write that these nodes lack. After an outage nothing is left
        # to flush, or else the holders are told that their unflushed writes are lost.
        mark = mark._replace(standby=mark.standby + old.sync)
    else:
        # A node whose copy has moved elsewhere is free to delete it.
        leavers = tuple(n for n in old.sync if n not in runs.same or n in new.members)
        mark = mark._replace(earlier=mark.earlier + leavers, unflushed=mark.unflushed + leavers)
    has_restarted = runs.same.isdisjoint(new.sync) and not runs.live.isdisjoint(new.sync)
    return mark._replace(
        is_resumed=mark.is_resumed or has_restarted,
        standby=tuple(n for n in mark.standby if n in known and n not in new.sync),
        earlier=tuple(n for n in mark.earlier if n in known and n not in new.sync),
        # A node that is back leaves this list. If it stops cleanly later, that does not show
        # whether it had stopped cleanly or crashed when it left the group.
        unflushed=tuple(n for n in mark.unflushed if n not in runs.live),
    )


def _with_two_serving(mark: Unwritten, runs: Runs, overdue: Collection[int]) -> Unwritten:
    """Update the claims in a group that has several `sync` members and takes writes.

    Its outage is over, so the standbys that are still down count as having left earlier. A node
    that is given up loses its claim: the members can resume without it, and a mark that stays would
    slow down reads, and keep cold data from being freed.
    """
    absent = tuple(n for n in mark.standby if n not in runs.live)
    return mark._replace(
        standby=tuple(n for n in mark.standby if n in runs.live),
        earlier=tuple(n for n in mark.earlier + absent if n not in overdue),
    )


def _unguarded(cluster_map: ClusterMap) -> set[int]:
    """Return the nodes whose groups a mount may flush without ending the claims.

    A node shows that by leaving out a word (storaged.recovery.older_programs). If such a node is
    up, this holds for all nodes: it may be an older daemon, which passes maps on without claims.
    """
    older = [node for node in cluster_map.nodes.values() if not node.supports(CLAIMS)]
    if any(node.state is not NodeState.DOWN for node in older):
        return set(cluster_map.nodes)
    return {node.id for node in older}


def _without_unguarded(mark: Unwritten, sync: Collection[int], unguarded: set[int]) -> Unwritten:
    """Drop the claims that an older program may have ignored."""
    is_guarded = unguarded.isdisjoint((*sync, *mark.claimants))
    earlier = mark.earlier if is_guarded else ()
    unflushed = tuple(n for n in mark.unflushed if n in earlier)
    return mark._replace(unflushed=unflushed, earlier=earlier)


def _with_behind(mark: Unwritten, group: PlacementGroup, runs: Runs) -> Unwritten:
    """Name the last members that are behind. One that is down counts as it did before."""
    last = sorted((*group.sync, *mark.claimants))
    behind = (n for n in last if n in (runs.behind if n in runs.live else mark.behind))
    return mark._replace(behind=tuple(behind))


def _is_needed(mark: Unwritten, group: PlacementGroup, copies: int, is_any_down: bool) -> bool:
    if not mark.is_resumed:
        return bool(mark.claimants) and len(group.sync) < copies
    # The only member must learn that it is a successor, and health that it is behind.
    is_telling = bool(mark.taken_over or mark.behind) and len(group.sync) == 1
    may_grow = bool(mark.claimants or group.joining or group.away) or is_any_down
    return is_telling or (may_grow and len(group.sync) < copies)
