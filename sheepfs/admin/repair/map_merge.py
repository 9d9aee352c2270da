"""Giving a disk that has been written since a loss the entries of the map that it lost.

Always holds:
- No entry is replaced that names an object written after the lost map was.
- If both maps were written, the merge is a guess: an entry that a copy or a truncation has changed
  since looks like a stale one. So the operator has to name the disk.
- The holder changes the map, and only once every member has the data (I3).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from sheepfs.cluster.cluster import Cluster
from sheepfs.core.geometry import (
    OBJECT_SIZE,
    data_object,
    index_of,
    layer_of,
    pool_of_layer,
    serial_of,
)
from sheepfs.runtime.callbacks import completion
from sheepfs.volume.attached import Attached
from sheepfs.volume.mapping import drop, share
from sheepfs.volume.volume import Volume


def lost_entries(
    current: Mapping[int, int],
    lost: Collection[int],
    is_written_since: Callable[[int], bool],
    own_layer: int | None,
) -> dict[int, int]:
    """Return index -> layer (0: a hole) wherever the lost map knows better than the current one.

    Args:
        current: index -> layer, of one map object.
        lost: the data objects that its lost copy names.
        is_written_since: whether an object was written after that copy.
        own_layer: the disk's open layer, if the current map was written after that copy too.
    """

    def is_later(index: int, layer: int) -> bool:
        ours = current.get(index, 0)
        if ours and pool_of_layer(ours) != pool_of_layer(layer):
            # A move also takes objects from a side layer to an open layer that is older.
            return not is_written_since(data_object(ours, index))
        # Copy-on-write moves an entry to a younger layer.
        return serial_of(layer) > serial_of(ours)

    theirs = {index_of(oid): layer_of(oid) for oid in lost}
    entries = {index: layer for index, layer in theirs.items() if is_later(index, layer)}
    for index, layer in current.items():
        # An object of another layer may have been shared since, which leaves its version old.
        may_be_shared = own_layer not in (None, layer)
        if index in entries or theirs.get(index) == layer or may_be_shared:
            continue
        if not is_written_since(data_object(layer, index)):
            entries[index] = theirs.get(index, 0)
    return entries


async def adopt(
    cluster: Cluster, vdi: int, current: Mapping[int, int], entries: Mapping[int, int]
) -> None:
    """Store entries in a disk's map, except where that no longer is as in `current`.

    Raises SheepError, such as HeldElsewhereError if the disk is in use.
    """

    async def change(held: Attached) -> dict[int, int]:
        await held.map.load_all()
        due = {
            index: layer
            for index, layer in entries.items()
            if index * OBJECT_SIZE < held.live.size and held.map.get(index) == current.get(index, 0)
        }
        return await share(held, due, held.live.size)

    async with cluster.opened(vdi) as volume:
        assert isinstance(volume, Volume)
        await volume.attach()
        replaced = await volume.as_holder(change)
        await completion(volume.flush)
        await volume.as_holder(lambda held: drop(held, replaced))
