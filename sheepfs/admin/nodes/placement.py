"""Operations on placement: the racks of nodes, and how many groups the pools have."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.features import require_level
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.nodes import all_wishes, known_nodes
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import UsageError
from sheepfs.core.group_counts import SETTING, GroupsRecord, advised, doubled, wanted, weights_of
from sheepfs.core.pools import ANY, class_of_pool, copies_in
from sheepfs.core.racks import AUTO, check_rack
from sheepfs.core.records import AliveRecord
from sheepfs.core.splitting import MAX_GROUPS
from sheepfs.metadata.node_racks import change_racks
from sheepfs.metadata.transactions import Draft

MOST_PER_NODE = 2048
"""A split cannot be undone, so a count far beyond any use is taken for a typing error."""


@dataclass(frozen=True, slots=True)
class PoolGroups:
    """The placement groups of the pool of `copies`.

    Attributes:
        per_node: copies of groups on the average node.
        advised: the count that suits the nodes.
        target: the count that it is going to split into; `groups` if it is not.
    """

    copies: int
    groups: int
    per_node: float
    advised: int
    target: int
    device_class: str = ANY


@dataclass(frozen=True, slots=True)
class GroupCounts:
    """The pools in use. `auto`: they split as the cluster grows."""

    auto: bool
    pools: tuple[PoolGroups, ...]


@with_session
async def set_rack(session: Session, nodes: Iterable[int], rack: str) -> dict[int, str]:
    """Put the nodes' zones into a rack; with `auto`, their daemons decide. Return node -> rack.

    Raises:
        UsageError: a bad name, or there is no such node.
        TerminalError: a daemon is too old, and as the leader would ignore racks.
    """
    name = "" if rack == AUTO else check_rack(rack)
    ids, found = await known_nodes(session, nodes)
    if name:
        await require_level(session)
    # A trial on one machine has racks within its only zone.
    if len({node.zone for node in found.nodes.values()}) > 1:
        zones = {found.nodes[n].zone for n in ids}
        ids = [n for n, node in found.nodes.items() if node.zone in zones]
    return await change_racks(session.catalog.records, ids, wanted=name)


@with_session
async def get_groups(session: Session) -> GroupCounts:
    """Return how many placement groups the pools have, and should have."""
    found, _ = await session.known_map()
    setting = await session.setting(SETTING, GroupsRecord())
    wishes, records = await all_wishes(session), session.catalog.records
    alive = await records.read_all(session.keys.alive, lambda kv: AliveRecord.decode(kv.value))
    pools = (
        PoolGroups(
            *(copies_in(copies), len(groups), round(_per_node(found, copies, len(groups)), 1)),
            advised(found, copies, len(groups)),
            wanted(found, setting, copies, len(groups), wishes, alive),
            class_of_pool(copies) or ANY,
        )
        for copies, groups in found.used_pools.items()
    )
    return GroupCounts(setting.auto, tuple(pools))


@with_session
async def set_groups(
    session: Session, count: int | None = None, copies: int | None = None, auto: bool | None = None
) -> GroupCounts:
    """Ask for more placement groups, or switch automatic splitting. It does not wait.

    Args:
        count: pools double until they have at least so many.
        copies: only the pools with so many copies; None: all that are in use.

    Raises:
        UsageError: there is no such pool, or it cannot get that count.
        TerminalError: a daemon is too old.
    """
    asked = {}
    if auto not in (None, True, False):
        raise UsageError("auto is True or False")
    if count is not None:
        asked = _counts((await session.known_map())[0], count, copies)
        await require_level(session)
    elif copies is not None:
        raise UsageError(f"say how many groups the pool of {copies} copies is to have")
    key = session.keys.setting(SETTING)

    async def decide(draft: Draft) -> None:
        old = await draft.get(key, GroupsRecord) or GroupsRecord()
        is_auto = old.auto if auto is None else bool(auto)
        if (new := replace(old, auto=is_auto, at_least=old.at_least | asked)) != old:
            draft.put(key, new)

    await session.catalog.records.commit(decide)
    return await get_groups(session)


def _counts(found: ClusterMap, count: int, copies: int | None) -> dict[str, str]:
    """Return the changes to `GroupsRecord.at_least`. Raises UsageError."""
    have = {
        n: len(groups) for n, groups in found.used_pools.items() if copies in (None, copies_in(n))
    }
    if not have:
        which = "" if copies is None else f" with {copies} copies"
        raise UsageError(f"there is no disk{which}, and so no pool to split")
    if count < min(have.values()):
        raise UsageError(f"there are {min(have.values())} groups already, and groups never merge")
    for pool, groups in have.items():
        target = doubled(groups, count)
        if target < count:
            raise UsageError(f"groups double, up to {MAX_GROUPS}: ask for at most {target}")
        if target > groups and _per_node(found, pool, target) > MOST_PER_NODE:
            raise UsageError(
                f"{target} groups would be over {MOST_PER_NODE} on each node, and groups never"
                " merge: ask for fewer"
            )
    return {str(pool): str(doubled(groups, count)) for pool, groups in have.items()}


def _per_node(found: ClusterMap, pool: int, count: int) -> float:
    copies = copies_in(pool)
    return count * copies / max(copies, len(weights_of(found, pool)))
