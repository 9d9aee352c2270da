"""When the commit lane may write to a held disk, and flush it.

Always holds: while a lease is granted, completing a cached write wakes nobody, and a flush has
nothing to do but make the data of the open layer durable.
Source: docs/internals/commit-lane.md.
"""

from __future__ import annotations

import time

from sheepfs.core.geometry import data_object
from sheepfs.core.records import Purpose
from sheepfs.kernels.mount_commits import DiskLease
from sheepfs.replication.object_writes import EQUAL
from sheepfs.volume.attached import Attached
from sheepfs.volume.write_gate import OPEN


def lease(held: Attached) -> DiskLease | None:
    """Return what one run may rely on; None on any doubt."""
    replicator, layer = held.replicator, held.open_layer
    if held.purpose is not Purpose.USE or held.gate.state is not OPEN or replicator.is_over:
        return None
    if held.first_writes.pending or replicator.is_awaited() or held.write_back.is_awaited():
        return None
    unflushed, sender, cluster_map = replicator.unflushed, replicator.sender, replicator.router.map
    if not (held.flusher.has_only_data() and unflushed.has_only_writes_of(layer)):
        return None
    stamp = cluster_map.epoch + unflushed.additions  # Both only grow.
    return DiskLease(
        cluster_map.epoch, replicator.vdi, sender.token, layer, data_object(layer, 0),
        held.live.size, stamp, held.map.pages, held.map.creating,
        replicator.objects, EQUAL, replicator.table.recall, sender.routes, cluster_map.unwritten,
        replicator, sender, held.write_back.under_way, held.attachment.journal.writes, unflushed,
    )  # fmt: skip


def note_written(held: Attached) -> None:
    """Do once for all writes of a run what the ordinary path does for each batch."""
    held.live.modified = time.time()
    if held.replicator.table.newcomers:
        held.replicator.table.evict()
