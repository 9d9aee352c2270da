"""Which writes of a batch go straight to the write cache.

Always holds:
- `Attached.write` would cache each of these too, given room, and do nothing else for it.
"""

from __future__ import annotations

from collections.abc import Iterable

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object
from sheepfs.core.wire import Buffer
from sheepfs.replication.object_writes import EQUAL, ObjectState
from sheepfs.volume.attached import Attached
from sheepfs.volume.write_back import LARGEST
from sheepfs.volume.write_gate import OPEN


def cacheable(
    attached: Attached, offsets: Iterable[int], data: Iterable[Buffer]
) -> list[ObjectState]:
    """Return the objects of the first writes, up to one that is not a plain overwrite."""
    states: list[ObjectState] = []
    replicator = attached.replicator
    if attached.gate.state is not OPEN or replicator.is_over:
        return states
    layer, size_bytes, objects = attached.open_layer, attached.live.size, replicator.objects
    owner, creating = attached.map.get, attached.map.creating
    first_oid = data_object(layer, 0)
    for offset, length in zip(offsets, map(len, data), strict=True):
        index = offset // OBJECT_SIZE
        state = objects.get(first_oid + index)
        if (
            state is None or state.replicas is not EQUAL or state.postponed
            or (offset | length) % BLOCK_SIZE or not 0 < length <= LARGEST
            or offset + length > size_bytes or offset % OBJECT_SIZE + length > OBJECT_SIZE
            or index in creating or owner(index) != layer
        ):  # fmt: skip
            break
        states.append(state)
    return states
