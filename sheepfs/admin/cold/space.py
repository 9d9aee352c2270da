"""How much of a disk is packed, what that saves, and what it survives."""

from __future__ import annotations

from collections import Counter

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import ColdSpace, Protection
from sheepfs.admin.cold.protection import protection, stripe_protection, weakest
from sheepfs.admin.cold.survey import Survey, stored_bytes, take_survey
from sheepfs.admin.nodes.shard_gaps import ShardGaps
from sheepfs.core.errors import UnreachableError
from sheepfs.core.geometry import BLOCK_SIZE, data_object, map_object, pool_of
from sheepfs.core.pools import copies_in
from sheepfs.core.records import VdiRecord
from sheepfs.core.runs import set_bits
from sheepfs.core.splitting import stripe_of
from sheepfs.core.stored_map import stored_entries
from sheepfs.core.stripes import POOL_SHIFT
from sheepfs.replication.object_reader import ObjectReader


async def measure(client: Client, vdi: VdiRecord) -> tuple[ColdSpace, int]:
    """Return a disk's figures, and the packed bytes that nothing else of its family reads.

    Raises:
        SheepError: a map cannot be read, or no member of some group answers.
    """
    survey = await take_survey(client.session, vdi)
    if not survey.is_complete:
        raise UnreachableError("too few storage daemons answer, or they are still comparing copies")
    mine, others = await _named(client, vdi)
    packed: Counter[int] = Counter()
    hot = hot_stored = replicated = 0
    for oid in mine & survey.copies.keys():
        copy = survey.copies[oid][0]
        packed.update(copy.packed)
        blocks = max(0, copy.data - sum(copy.packed.values()))
        hot += blocks * BLOCK_SIZE
        hot_stored += blocks * BLOCK_SIZE * copies_in(pool_of(oid))
        replicated += copy.data * BLOCK_SIZE * copies_in(pool_of(oid))
    stored = hot_stored + await stored_bytes(client.session, survey, packed)
    inherited = sum(blocks for pack, blocks in packed.items() if not survey.is_own_pack(pack))
    shared = {
        pack for oid in others & survey.copies.keys() for pack in survey.copies[oid][0].packed
    }
    exclusive = sum(blocks for pack, blocks in packed.items() if pack not in shared)
    maps = {map_object(vdi.map, number) for number in set_bits(vdi.maps)}
    gaps = ShardGaps.of(await client.session.reports(survey.map) if packed else {})
    space = ColdSpace(
        hot, packed.total() * BLOCK_SIZE, inherited * BLOCK_SIZE, stored, replicated - stored,
        _survives(survey, mine | maps, set(packed), gaps),
    )  # fmt: skip
    return space, exclusive * BLOCK_SIZE


async def _named(client: Client, vdi: VdiRecord) -> tuple[set[int], set[int]]:
    """Return the data objects that a VDI's map names, and those that its relatives' maps name."""
    mine: set[int] = set()
    others: set[int] = set()
    async with client.connect() as cluster:
        reader = ObjectReader(cluster.router, 0)
        for root in (await cluster.catalog.roots.of(vdi.family)).maps:
            async for index, layer in stored_entries(reader, root.map, root.maps):
                (mine if root.map == vdi.map else others).add(data_object(layer, index))
    return mine, others


def _survives(
    survey: Survey, objects: set[int], packs: set[int], gaps: ShardGaps
) -> Protection | None:
    """A packed object counts too: its header and checksums stay replicated."""
    found = gaps.applied_to(survey.map)
    groups = {found.group(oid).sync for oid in objects}
    stripes = {
        (pack >> POOL_SHIFT, stripe_of(found, found.place(survey.deciders[pack])[1], pack))
        for pack in packs
    }
    return weakest(
        [protection(found, members, 1) for members in groups]
        + [stripe_protection(found, *stripe) for stripe in stripes]
    )
