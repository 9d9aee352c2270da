"""Finding out what is really lost of an object or a pack. Nothing is repaired here.

Always holds: what is out of reach is not lost (C6); then RetryableError is raised.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress

from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Op
from sheepfs.core.withheld import is_intact
from sheepfs.metadata.roots import Roots
from sheepfs.net.damage_queries import ALL_BLOCKS, BadBlocks
from sheepfs.runtime.turns import Turn
from storaged.replica import comparison
from storaged.replica.damage import DAMAGED, LOST_PACK, Group
from storaged.replica.replica import Replica
from storaged.scrub.mapreading import MapReading
from storaged.store.entry import Place
from storaged.store.format import block_sum
from storaged.store.tables import places_of


async def bad_blocks(replica: Replica, oid: int) -> BadBlocks:
    """Read an object, with its packs, and note any damage. Raises ObjectNotFoundError."""
    local, group = replica.local, replica.gate.place_of(oid)
    try:
        places = places_of(await replica.store.table(oid))
        checked = await local.store.check(oid)
    except CorruptError:
        local.damage.examine_soon(oid, DAMAGED)
        return BadBlocks(ALL_BLOCKS)
    if not checked.is_good:
        local.damage.examine_soon(oid, DAMAGED)
    packed: set[int] = set()
    for pack in sorted({place.base for place in places.values() if is_pack(place.base)}):
        if lost := await _undecodable(replica, group, pack, places):
            local.damage.examine_soon(pack, LOST_PACK, group)
            packed |= lost
    may_have_tags = local.directory.superblock.has_withheld
    tagged = await local.packs.read(comparison.tagged, oid) if may_have_tags else {}
    # A hole reads as zeros, whatever the file has there.
    return BadBlocks(_mask(places.keys() & checked.blocks), _mask(packed), _mask(tagged))


async def pack_users(replica: Replica, group: Group) -> dict[int, list[int]]:
    """Return each pack of a group, with the objects here that name it."""
    users, turn = defaultdict(list), Turn()
    for info in await replica.local.list_group(*group):
        await turn.give_way()
        for pack in replica.store.packs_of(info.oid):
            users[pack].append(info.oid)
    return dict(users)


async def lost_blocks(replica: Replica, group: Group, pack: int, users: list[int]) -> set[int]:
    """Return the blocks of a pack that its users need, and that cannot be decoded."""
    used: dict[int, Place] = {}
    for oid in users:
        with suppress(ObjectNotFoundError):
            used |= {
                i: at
                for i, at in (places_of(await replica.store.table(oid))).items()
                if at.base == pack
            }
    return await _undecodable(replica, group, pack, used)


async def is_missing(replica: Replica, families: Mapping[int, Roots], oid: int) -> bool:
    """Return whether a map names an object that no `sync` member has."""
    # Twice: an object is made before a map names it, and deleted only afterwards.
    return (
        not await _exists(replica, oid)
        and await MapReading(replica).owner(families, oid) is not None
        and not await _exists(replica, oid)
    )


async def _exists(replica: Replica, oid: int) -> bool:
    for node in replica.gate.group_of(oid).sync:
        if node != replica.gate.node:
            with suppress(ObjectNotFoundError, CorruptError):
                await replica.peers.ask(replica.peers.link(node), Op.STAT, oid)
                return True
    return replica.store.has(oid)


async def _undecodable(
    replica: Replica, group: Group, pack: int, places: Mapping[int, Place]
) -> set[int]:
    blocks = sorted(i for i, place in places.items() if place.base == pack)
    if not blocks:
        return set()
    (fetched,) = await replica.local.packs.fetch(group[1], {pack: blocks})
    found = ((i, fetched.blocks.get(i)) for i in blocks)
    return {
        i for i, data in found if data is None or not is_intact(places[i].checksum, block_sum(data))
    }


def _mask(blocks: Collection[int]) -> int:
    return sum(1 << block for block in blocks)
