"""Removing orphans: objects that a previous holder created but died before adding to the map.

Always holds:
- Only objects of this VDI's open layer and of its map, made before this attach, are removed; in
  those layers nobody else writes, and this holder knows the whole map.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

import trio

from sheepfs.core.errors import ObjectNotFoundError, ProtocolError, SheepError
from sheepfs.core.geometry import index_of, is_map_object, layer_of, pool_of_layer
from sheepfs.core.wire import USAGE
from sheepfs.net.router import Router
from sheepfs.replication.inventory import usage_of
from sheepfs.replication.replicator import SEQUENCE_BITS, Replicator
from sheepfs.runtime.tasks import for_each
from sheepfs.volume.vdimap import VdiMap

log = logging.getLogger(__name__)

PARALLEL_LISTS = 8
PARALLEL_OPENS = 32
"""A detach right after a large trim leaves thousands of orphans."""
SILENT_S = 5.0
"""How long silent nodes are waited for once a member of each group has listed its objects.

Snapshots wait for the search. Until then nodes get longer, since a list may need many reads.
"""


async def find_orphans(replicator: Replicator, vdi_map: VdiMap, layer: int) -> dict[int, int]:
    """Return object id -> version of objects that the fully loaded map does not name.

    Their replicas are resynced, since a deletion targets one version: not all members may have got
    the object, or all that was written to it.

    Raises:
        SheepError: a group's members cannot be asked or resynced.
    """
    if replicator.router.map.restore:
        return {}  # The record may lack a part of the map.

    def is_orphan(oid: int, version: int) -> bool:
        return version >> SEQUENCE_BITS < replicator.generation and not _is_named(
            vdi_map, oid, layer
        )

    found = await _list(replicator.router, {layer, vdi_map.layer}, is_orphan)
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

    await for_each(confirm, found, min(PARALLEL_OPENS, len(found)))
    return orphans


def _is_named(vdi_map: VdiMap, oid: int, layer: int) -> bool:
    if is_map_object(oid):
        return layer_of(oid) != vdi_map.layer or bool(vdi_map.existing >> index_of(oid) & 1)
    return layer_of(oid) != layer or vdi_map.names(oid)


async def _list(
    router: Router, layers: set[int], is_wanted: Callable[[int, int], bool]
) -> dict[int, int]:
    """Return id -> version of the wanted objects of some layers, from all their sync members.

    What the former holder was about to make may be on one of them alone. Each node lists all its
    groups at once, because a request for each group would take a nearly empty disk thousands.

    Raises:
        SheepError: no member of some group answers.
    """
    cluster_map = router.map
    pools = set(map(pool_of_layer, layers))
    member_sets = {group.sync for pool in pools for group in cluster_map.pools[pool]}
    unlisted = set(filter(None, member_sets))
    found: dict[int, int] = {}
    problems: dict[int, SheepError] = {}
    patience = trio.CancelScope()

    def note_progress() -> None:
        if not unlisted:
            patience.deadline = trio.current_time() + SILENT_S

    async def ask(node: int) -> None:
        try:
            async for records in usage_of(router, node, layers):
                note_progress()
                for oid, version, _, _ in USAGE.iter_unpack(records):
                    if is_wanted(oid, version) and node in cluster_map.group(oid).sync:
                        found[oid] = max(version, found.get(oid, 0))
        except ProtocolError:
            raise
        except SheepError as error:
            problems[node] = error
        else:
            unlisted.difference_update([members for members in unlisted if node in members])
            note_progress()

    nodes = sorted(set[int]().union(*member_sets))
    with patience:
        await for_each(ask, nodes, min(PARALLEL_LISTS, len(nodes)))
    if unlisted:
        raise problems[min(unlisted)[0]]
    return found
