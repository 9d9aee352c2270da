"""Detect, before an import, that a metadata export is older than the data directories."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.core.errors import UsageError
from sheepfs.core.fence_table import ids_of
from sheepfs.core.geometry import OBJECT_SIZE, layer_of, serial_of
from sheepfs.core.metadata_export import Export, named_maps
from storaged.cold.pack_format import pool_of_pack
from storaged.offline.salvage import Salvage
from storaged.offline.storedmap import map_layers, read_map


def refuse_older(export: Export, salvage: Salvage) -> None:
    """Raise UsageError, with reasons, if the directories are newer than the export.

    Passing proves nothing: a node that was voted out since, for example, leaves no trace.
    """
    if reasons := reasons_for_older(export, salvage):
        raise UsageError(
            "the export is older than the data: " + "; ".join(reasons) + ". Rescue what came"
            " later (sheepctl rescue --list --metadata); then import without --data"
        )


def reasons_for_older(export: Export, salvage: Salvage) -> list[str]:
    """Describe the changes that the directories have and the export lacks.

    Raises:
        UsageError: they belong to another cluster.
    """
    for directory in salvage.directories:
        if directory.superblock.cluster != export.cluster:
            raise UsageError(
                f"{directory.path} belongs to cluster {directory.superblock.cluster}, not"
                f" {export.cluster}"
            )
    return list(_newer(export, salvage))


def _newer(export: Export, salvage: Salvage) -> Iterator[str]:
    known = export.fencing().base + export.revision
    attached = {
        ids_of(key)
        for directory in salvage.directories
        for key, token in directory.tokens.items()
        if token > known
    }
    if attached:
        ids = (str(low) if low == high else f"{low} to {high}" for low, high in sorted(attached))
        yield f"disks were attached later (id {', '.join(ids)})"
    last = export.counter("layer")
    if any(serial_of(layer_of(oid)) > last for oid in salvage.oids()):
        yield "disks or snapshots were made later"
    pools = {pool_of_pack(name.pack) for one in salvage.directories for name in one.shards.names()}
    if unknown := sorted(pools - export.cold_pools()):
        yield f"cold pools were created later (id {', '.join(map(str, unknown))})"
    there = map_layers(salvage)
    for one in named_maps(export):
        numbers = there.get(one.map, [])
        if any(not one.maps >> number & 1 for number in numbers):
            yield f"{one.name} was written to for the first time later"
        elif (read_map(salvage, one.map, numbers).end - 1) * OBJECT_SIZE >= max(one.size, 1):
            yield f"{one.name} grew later"
