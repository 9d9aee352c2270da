"""Layers that nodes have and restored metadata lacks. Reclaim sees a layer only by its record.

Always holds: a layer gets no record while it may be a holder's open one, or while a map that could
name it cannot be read.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from functools import partial

from sheepfs.cluster.cluster import Cluster
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import layer_of, tag_of
from sheepfs.core.records import FencingRecord, LayerRecord
from sheepfs.core.stored_map import stored_entries
from sheepfs.core.wire import FLAG_UNCHARGED, USAGE
from sheepfs.metadata.roots import RootMap
from sheepfs.metadata.transactions import Draft
from sheepfs.replication.inventory import usage_of
from sheepfs.replication.object_reader import ObjectReader

log = logging.getLogger(__name__)


async def record_unknown_layers(cluster: Cluster, *, unnamed: bool) -> None:
    """Add each such layer to the family that names it. Raises SheepError; safe to repeat.

    Args:
        unnamed: give the others a family without maps, so that reclaim frees them.
    """
    catalog = cluster.catalog
    fencing = await catalog.records.get(catalog.keys.fencing, FencingRecord)
    if fencing is None:
        return
    unknown = await _stored_layers(cluster)
    families = await catalog.roots.all()
    unknown = unknown.difference(*(roots.layers for roots in families.values()))
    tags = set(map(tag_of, unknown)) - {
        tag_of(vdi.family)
        for _, vdi, _ in await catalog.vdis.all_alive()
        if not vdi.clean and vdi.generation < fencing.generation
    }
    records = {layer: LayerRecord(0, layer) for layer in unknown if unnamed}
    for family in families:
        try:
            records |= await _named(cluster, family, unknown) if tag_of(family) in tags else {}
        except (CorruptError, ObjectNotFoundError) as error:
            log.warning("layers that family %#x may name stay as they are: %s", family, error)
            tags.discard(tag_of(family))

    async def add(layer: int, draft: Draft) -> None:
        if await draft.read(key := catalog.keys.layer(layer)) is None:
            draft.put(key, records[layer])

    for layer in sorted(records):
        if tag_of(layer) in tags:
            await catalog.records.commit(partial(add, layer))


async def _stored_layers(cluster: Cluster) -> set[int]:
    layers: set[int] = set()
    for node in cluster.router.map.nodes.values():
        if node.state is not NodeState.DOWN:
            async for rows in usage_of(cluster.router, node.id, (), FLAG_UNCHARGED):
                layers.update(layer_of(row[0]) for row in USAGE.iter_unpack(rows))
    return layers


async def _named(cluster: Cluster, family: int, among: Collection[int]) -> dict[int, LayerRecord]:
    """Return records for the layers that a family uses; each follows the policy of a user."""
    catalog, reader, found = cluster.catalog, ObjectReader(cluster.router, 0), {}

    async def read(root: RootMap) -> None:
        owner = await catalog.records.get(catalog.keys.layer(root.map), LayerRecord)
        layers = {layer async for _, layer in stored_entries(reader, root.map, root.maps)}
        record = LayerRecord(owner.vdi if owner else 0, family)
        found.update(dict.fromkeys({*layers, root.map}, record))

    roots = await catalog.roots.read_maps(family, read)
    used = dict.fromkeys(roots.open, LayerRecord(0, family)) | found
    return {layer: record for layer, record in used.items() if layer in among}
