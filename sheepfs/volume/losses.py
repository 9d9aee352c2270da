"""Repairing a holder's map after every copy of some unflushed data was lost.

Always holds:
- The map names nothing that is gone. If no replica has an object, its entry goes back to what the
  stored map says. So does the entry of an object that had been deleted, and that the crash brought
  back as it was then. All other objects read as they were at the last flush, or later.
- A new copy that replaced a stored object is dropped, since its bytes may be neither the old nor
  the new ones. This applies even if a snapshot has begun since: frozen data is durable only once
  the map that names it is stored.
- Other objects that survived stay. Nodes that merely restarted at the same time have lost nothing.
- Groups that lost nothing keep all that they have, new copies too.
- Writes in flight in a group that lost something fail at once: they build on what may be gone.
  Later ones wait until the map is repaired, or they would be dropped as well.
- No flush runs before the map is repaired, so no stored map ever names what is gone. From then on
  every flush reports the loss, until the VDI is released (sheepfs.volume.flusher).
"""

from __future__ import annotations

import logging

from sheepfs.core.errors import ObjectNotFoundError
from sheepfs.core.geometry import data_object
from sheepfs.replication.replicator import Replicator
from sheepfs.volume.vdimap import VdiMap

log = logging.getLogger(__name__)


async def repair_map(name: str, vdi_map: VdiMap, stored_maps: int, replicator: Replicator) -> int:
    """Remove lost objects from the map. No change may be in flight or begin meanwhile.

    Args:
        stored_maps: bit i is set when map object i was made durable.

    Returns:
        How many indexes are holes now.

    Durability: with the next flush. Cancellation: safe at any point; call it again.

    Raises:
        SheepError: some objects could not be checked.
    """
    replicator.distrust_all()
    gone = holes = 0
    for index, (layer, stored) in (await vdi_map.lost(stored_maps)).items():
        if not layer:
            continue  # It stays a hole.
        if replicator.state(data_object(layer, index)).group not in replicator.unflushed.lost:
            continue
        if stored or not await _is_there(replicator, index, layer, vdi_map.born_after(index)):
            vdi_map.replace(index, stored)
            gone += 1
            holes += not stored
    log.warning("%s: %d objects made since the last flush are gone", name, gone)
    return holes


async def _is_there(replicator: Replicator, index: int, layer: int, born_after: int) -> bool:
    state = replicator.state(data_object(layer, index))
    try:
        await replicator.open(state)
    except ObjectNotFoundError:
        return False
    return state.version > born_after
