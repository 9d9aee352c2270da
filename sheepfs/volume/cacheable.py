"""Which writes of a batch go to the write cache.

Always holds:
- A write does only if the replicas of the object that it builds on are known to be equal.
- A write to a part of a block fails if no member can read the rest. So it is cached only if at
  least two members have verified that block under the current cluster map.
- No copy of a frozen object does. Only the attempt shows whether any node can make it, and a write
  that fails after its acknowledgement fails every later flush.
"""

from __future__ import annotations

from collections.abc import Sequence

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.geometry import BLOCK_SIZE, MAP_ENTRIES_PER_BLOCK, OBJECT_SIZE, data_object
from sheepfs.core.wire import Buffer
from sheepfs.replication.object_writes import EQUAL, ObjectState, edges_of
from sheepfs.volume.first_writes import FirstWrites

LARGEST = 128 << 10
"""The most bytes that one such write may have: larger ones gain nothing by it."""


def cacheable(
    first_writes: FirstWrites,
    layer: int,
    end: int,
    offsets: Sequence[int],
    data: Sequence[Buffer],
) -> tuple[list[ObjectState], set[int]]:
    """Admit the writes at the front of a batch, up to one that cannot be cached or passes `end`.

    Returns:
        Their objects in `layer`, and the positions in the batch of those that go to a hole.
    """
    states: list[ObjectState] = []
    firsts: set[int] = set()
    replicator, vdi_map = first_writes.replicator, first_writes.map
    objects, pages, creating = replicator.objects, vdi_map.pages, vdi_map.creating
    first_oid = data_object(layer, 0)
    for offset, length in zip(offsets, map(len, data), strict=True):
        index = offset // OBJECT_SIZE
        page = pages.get(index // MAP_ENTRIES_PER_BLOCK)
        if (
            page is None or index in creating or not 0 < length <= LARGEST
            or offset + length > end or offset % OBJECT_SIZE + length > OBJECT_SIZE
        ):  # fmt: skip
            break
        owner = page[index % MAP_ENTRIES_PER_BLOCK]
        if (offset | length) % BLOCK_SIZE:
            state = objects.get(first_oid + index) if owner == layer else None
            if state is None or not _has_good_edges(replicator.router.map, state, offset, length):
                break
        elif owner == layer:
            state = objects.get(first_oid + index)
            if state is None or state.replicas is not EQUAL:
                state = replicator.table.recall(first_oid + index)
                if state is None:
                    break
        else:
            state = None if owner else first_writes.admit(index, data_object(layer, index))
            if state is None or state in states:
                break
            firsts.add(len(states))
        states.append(state)
    return states, firsts


def _has_good_edges(cluster_map: ClusterMap, state: ObjectState, offset: int, length: int) -> bool:
    pool, pg = state.group
    return (
        not edges_of(offset % OBJECT_SIZE, length) & ~state.verified
        and state.verified_in == cluster_map.epoch
        and state.replicas is EQUAL
        and len(cluster_map.pools[pool][pg].sync) > 1
    )
