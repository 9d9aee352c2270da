"""Removing orphans: objects that a previous holder created but died before adding to the map.

Always holds:
- Only objects of this VDI's open layer and of its map, made before this attach, are removed; in
  those layers nobody else writes, and this holder knows the whole map.
"""

from __future__ import annotations

import logging
from contextlib import suppress

from sheepfs.core.errors import (
    ObjectNotFoundError,
    ProtocolError,
    SheepError,
    UnreachableError,
)
from sheepfs.core.geometry import index_of, is_map_object, layer_of, pool_of_layer
from sheepfs.net.object_lists import list_objects
from sheepfs.replication.replicator import SEQUENCE_BITS, Replicator
from sheepfs.tasks import for_each
from sheepfs.volume.vdimap import VdiMap

log = logging.getLogger(__name__)

PARALLEL_LISTS = 8
PARALLEL_OPENS = 32
"""A detach right after a large trim leaves thousands of orphans."""


async def find_orphans(replicator: Replicator, vdi_map: VdiMap, layer: int) -> dict[int, int]:
    """Return object id -> version of objects that the fully loaded map does not name.

    Their replicas are resynced, since a deletion targets one version: not all members may have got
    the object, or all that was written to it.

    Raises:
        SheepError: a group's members cannot be asked or resynced.
    """
    if replicator.router.map.restore:
        return {}  # The record may lack a part of the map.
    found: dict[int, int] = {}
    pools, splits = replicator.router.map.pools, replicator.router.map.splits
    groups = [
        (wanted, pool_of_layer(wanted), pg)
        for wanted in {layer, vdi_map.layer}
        for pg in range(len(pools[pool_of_layer(wanted)]))
    ]

    async def list_group(place: tuple[int, int, int]) -> None:
        found.update(await _list(replicator, *place))

    await for_each(list_group, groups, PARALLEL_LISTS)
    if replicator.router.map.splits != splits:
        return await find_orphans(replicator, vdi_map, layer)

    def is_orphan(oid: int, version: int) -> bool:
        return version >> SEQUENCE_BITS < replicator.generation and not _is_named(
            vdi_map, oid, layer
        )

    orphans: dict[int, int] = {}

    async def confirm(oid: int) -> None:
        if not is_orphan(oid, found[oid]):
            return
        state = replicator.state(oid)
        with suppress(ObjectNotFoundError):
            await replicator.open(state)
            # A client may have made it anew meanwhile.
            if is_orphan(oid, state.version):
                orphans[oid] = state.version

    await for_each(confirm, [each[0] for each in found.items() if is_orphan(*each)], PARALLEL_OPENS)
    return orphans


def _is_named(vdi_map: VdiMap, oid: int, layer: int) -> bool:
    if is_map_object(oid):
        return layer_of(oid) != vdi_map.layer or bool(vdi_map.existing >> index_of(oid) & 1)
    return layer_of(oid) != layer or vdi_map.names(oid)


async def _list(replicator: Replicator, layer: int, pool: int, pg: int) -> dict[int, int]:
    """List a layer's objects of one group, as (id, version), at all its sync members.

    What the former holder was about to make may be on one of them alone.

    Raises:
        SheepError: none of them answers (the last one's reason).
    """
    found: dict[int, int] = {}
    told = 0
    problem: SheepError = UnreachableError(f"no member of group {pg} of pool {pool} can be asked")
    for node in replicator.router.map.pools[pool][pg].sync:
        link = replicator.router.link(node)
        if link is None:
            continue
        try:
            epoch = replicator.router.map.epoch
            objects = await list_objects(link, pool, pg, epoch, layer=layer)
        except ProtocolError:
            raise
        except SheepError as error:
            problem = error
            continue
        told += 1
        for one in objects:
            found[one.oid] = max(one.version, found.get(one.oid, 0))
    if not told:
        raise problem
    return found
