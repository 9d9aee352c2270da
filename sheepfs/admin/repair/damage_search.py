"""Which objects may be damaged, by the nodes' records, and which of their blocks really are.

Always holds: a block counts as lost only if no `sync` member can read it now. The records only
say where to look.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import trio

from sheepfs.admin.nodes.loss_assessment import GroupId, waiting_groups, waiting_stripes
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import ObjectNotFoundError, RetryableError, SheepError, UsageError
from sheepfs.core.outage import awaited
from sheepfs.core.splitting import groups_of_pack, groups_of_stripe, regrouped, stripe_of
from sheepfs.core.stripes import POOL_SHIFT, is_pack
from sheepfs.net.damage_queries import ALL_BLOCKS, WHOLE_GROUP, Entry, bad_blocks, entries_of
from sheepfs.net.router import Router
from sheepfs.replication.inventory import list_group
from sheepfs.runtime.tasks import for_each

AT_ONCE = 8
LINKS_S = 5.0
TRIES = 4
RETRY_S = 0.5
OLDER = "it runs an older version"

CORRUPT = "corrupt"
MISSING = "missing"
LOST_PACK = "lost-pack"
LOST_MAP = "lost-map"
UNEQUAL = "unequal"
OUTDATED = "outdated"
UNAVAILABLE = "unavailable"
ACCEPTED_LOSS = "accepted-loss"
READABLE = (UNEQUAL,)

Causes = dict[str, int]
"""Cause -> bit mask of an object's blocks."""


@dataclass(slots=True)
class Suspects:
    """Where to look for damage.

    Attributes:
        objects: they, their packs or their groups are on record.
        waiting, unavailable: groups, and objects with packs in stripes, whose nodes are down.
        present: all objects of the groups that were listed.
    """

    objects: set[int] = field(default_factory=set)
    unequal: set[int] = field(default_factory=set)
    outdated: set[int] = field(default_factory=set)
    waiting: set[GroupId] = field(default_factory=set)
    unavailable: set[int] = field(default_factory=set)
    present: set[int] = field(default_factory=set)
    unanswered: dict[int, str] = field(default_factory=dict)


async def find_suspects(router: Router, also: Iterable[GroupId] = ()) -> Suspects:
    """Collect the records, and list the groups that they concern and some more.

    Raises SheepError: no member lists a group.
    """
    began_with, also = router.map, list(also)
    found = Suspects(waiting=set(waiting_groups(router.map)))
    entries = await _entries(router, found.unanswered)
    ids = {entry.id for entry in entries}
    whole = {(entry.pool, entry.pg) for entry in entries if entry.id == WHOLE_GROUP}
    stripes = {(stripe.pool, stripe.pg) for stripe in waiting_stripes(router.map)}
    found.objects |= ids
    found.unequal = {entry.id for entry in entries if entry.what == UNEQUAL}
    found.outdated = {entry.id for entry in entries if entry.what == OUTDATED}

    async def look(group: GroupId) -> None:
        is_outdated = Entry(OUTDATED, WHOLE_GROUP, *group) in entries
        for row in await list_group(router, *group):
            found.present.add(row.oid)
            if is_outdated:
                found.outdated.add(row.oid)
            if stripes & {(p >> POOL_SHIFT, stripe_of(router.map, group[1], p)) for p in row.packs}:
                found.unavailable.add(row.oid)
            elif row.damaged or group in whole or not ids.isdisjoint(row.packs):
                found.objects.add(row.oid)

    pools = router.map.used_pools
    groups = {group for _, pg in stripes for group in groups_of_stripe(router.map, pg)}
    for _, subject, pool, pg in entries:
        groups.update(groups_of_pack(router.map, pg, subject) if is_pack(subject) else [(pool, pg)])
    # A node may know of a split before this client does.
    groups = {*also, *((pool, pg) for pool, pg in groups if pg < len(pools.get(pool, ())))}
    await for_each(look, sorted(groups - found.waiting), AT_ONCE)
    if router.map.splits != began_with.splits:
        return await find_suspects(router, regrouped(also, began_with, router.map))
    return found


async def _entries(router: Router, unanswered: dict[int, str]) -> set[Entry]:
    entries: set[Entry] = set()

    async def ask(node: int) -> None:
        if (link := router.link(node)) is None:
            unanswered[node] = "no connection"
            return
        try:
            entries.update(await entries_of(link))
        except SheepError as error:
            unanswered[node] = OLDER if isinstance(error, UsageError) else str(error)

    await router.wait_links(LINKS_S)
    up = [node.id for node in router.map.nodes.values() if node.state is not NodeState.DOWN]
    await for_each(ask, up, AT_ONCE)
    return entries


async def examine(router: Router, suspects: Suspects, oid: int) -> Causes:
    """Return the blocks of an object that cannot be read or trusted, and why."""
    if oid in suspects.unavailable or router.map.place(oid) in suspects.waiting:
        pool, pg = router.map.place(oid)
        lacking = awaited(router.map, pool, pg)
        is_behind = lacking and lacking.issubset(router.map.mark(pool, pg).behind)
        return {OUTDATED if is_behind else UNAVAILABLE: ALL_BLOCKS}
    for _ in range(TRIES):
        causes = await _ask_members(router, oid, oid in suspects.outdated)
        if UNAVAILABLE not in causes:
            break
        await trio.sleep(RETRY_S)
    return causes or ({UNEQUAL: ALL_BLOCKS} if oid in suspects.unequal else {})


async def _ask_members(router: Router, oid: int, asks_all: bool) -> Causes:
    """`asks_all`: one that missed an acceptance may withhold what the others serve."""
    bad, packed, outdated, exists, is_sure = ALL_BLOCKS, 0, 0, False, True
    for node in router.map.group(oid).sync:
        try:
            if (link := router.link(node)) is None:
                raise RetryableError("no connection")
            found = await bad_blocks(link, router.map.address(oid))
        except ObjectNotFoundError:
            continue
        except UsageError:
            return {}  # An older version may have a good copy; it counts as unanswered.
        except SheepError:
            is_sure = False
            continue
        bad &= found.corrupt | found.packed | found.outdated
        packed, outdated, exists = packed | found.packed, outdated | found.outdated, True
        if not (bad or asks_all):
            return {}
    if bad and not (is_sure and exists):
        return {MISSING if is_sure else UNAVAILABLE: bad}
    lost = bad & ~outdated
    causes = {CORRUPT: lost & ~packed, LOST_PACK: lost & packed, OUTDATED: outdated}
    return {cause: blocks for cause, blocks in causes.items() if blocks}
