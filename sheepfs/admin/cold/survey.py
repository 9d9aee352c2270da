"""Asking all nodes which objects of a family lie in which packs, and how large these are.

Always holds: nothing is changed. Objects come and go while they are counted.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from sheepfs.admin.base.session import Session
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE, is_map_object, layer_of, pool_of_layer
from sheepfs.core.records import VdiRecord
from sheepfs.core.splitting import stripe_of
from sheepfs.core.stripes import POOL_SHIFT
from sheepfs.net.link import Link
from sheepfs.net.pack_usage import ObjectUse, objects_of, pack_sizes
from sheepfs.runtime.tasks import gather, plain_errors

MEASURED_PACKS = 1000
"""Of more packs than this, a sample is measured: each costs a read on its node."""

_T = TypeVar("_T")


async def ask_running(
    session: Session, cluster_map: ClusterMap, question: Callable[[int, Link], Awaitable[_T]]
) -> dict[int, _T]:
    """Return the answers of the nodes that are up and give one, however long that takes."""
    answers: dict[int, _T] = {}

    async def ask(node: int) -> None:
        with suppress(SheepError), plain_errors():
            address = cluster_map.nodes[node].address
            async with session.connect(address, session.config.cluster) as link:
                answers[node] = await question(node, link)

    await gather(ask, [n.id for n in cluster_map.nodes.values() if n.state is not NodeState.DOWN])
    return answers


@dataclass(frozen=True, slots=True)
class Survey:
    """The data objects of a VDI's family.

    Attributes:
        own_layers: those that the VDI has written.
        copies: object -> what its `sync` members have, in their order, the counted ones first.
        deciders: pack -> the oldest object that names it, whose policy it follows.
        is_complete: a member of each group has answered, and no count waits for a comparison.
    """

    map: ClusterMap
    own_layers: Collection[int]
    copies: Mapping[int, list[ObjectUse]]
    deciders: Mapping[int, int]
    is_complete: bool

    def is_own(self, oid: int) -> bool:
        """Return whether an object follows the VDI's policy."""
        return layer_of(oid) in self.own_layers

    def is_own_pack(self, pack: int) -> bool:
        """Return whether a pack follows the VDI's policy."""
        return self.is_own(self.deciders[pack])


async def take_survey(session: Session, vdi: VdiRecord) -> Survey:
    """Ask all nodes about a VDI's family."""
    cluster_map, catalog = await session.cluster_map(), session.catalog
    layers = (await catalog.roots.of(vdi.family)).layers
    answers = await ask_running(session, cluster_map, lambda _, link: objects_of(link, layers))
    by_node: dict[int, dict[int, ObjectUse]] = defaultdict(dict)
    for node, rows in answers.items():
        for row in rows:
            if not is_map_object(row.oid):
                by_node[row.oid][node] = row
    copies: dict[int, list[ObjectUse]] = {}
    deciders: dict[int, int] = {}
    for oid, there in sorted(by_node.items()):
        if found := [there[node] for node in cluster_map.group(oid).sync if node in there]:
            copies[oid] = sorted(found, key=lambda copy: (not copy.is_counted, not copy.in_doubt))
            for pack in (pack for copy in found for pack in copy.packed):
                deciders.setdefault(pack, oid)
    is_complete = not any(found[0].in_doubt for found in copies.values()) and all(
        not answers.keys().isdisjoint(group.sync)
        for pool in set(map(pool_of_layer, layers))
        for group in cluster_map.pools.get(pool, ())
    )
    return Survey(cluster_map, await catalog.layers.of_vdi(vdi.id), copies, deciders, is_complete)


async def stored_bytes(session: Session, survey: Survey, blocks: Mapping[int, int]) -> int:
    """Return what so many blocks of each pack take in shards, on all nodes together."""
    pools, shards = survey.map.cold, defaultdict(list)
    known = [pack for pack in blocks if pack >> POOL_SHIFT in pools]
    # The low bits of an id are random.
    for pack in sorted(known, key=lambda pack: pack & 0xFFFF)[:MEASURED_PACKS]:
        pg = stripe_of(survey.map, survey.map.place(survey.deciders[pack])[1], pack)
        for index, slot in enumerate(pools[pack >> POOL_SHIFT].stripes[pg].slots):
            node = survey.map.nodes.get(slot.holder or 0)
            if node is not None and node.state is not NodeState.DOWN:
                shards[node.id].append((pg, pack, index))
                break
    answers = await ask_running(session, survey.map, lambda n, link: pack_sizes(link, shards[n]))
    sizes = {size.pack: size for found in answers.values() for size in found if size.blocks}
    total = 0.0
    for number, pool in pools.items():
        sample = [size for pack, size in sizes.items() if pack >> POOL_SHIFT == number]
        usual = BLOCK_SIZE * pool.code.shards / pool.code.data
        if sample:
            usual = sum(size.size for size in sample) / sum(size.blocks for size in sample)
        for pack in (pack for pack in known if pack >> POOL_SHIFT == number):
            size = sizes.get(pack)
            total += blocks[pack] * (size.size / size.blocks if size else usual)
    return round(total)
