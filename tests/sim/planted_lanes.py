"""Bugs planted in the read lane's leases, and in how Python adopts its reads."""

from __future__ import annotations

from collections.abc import Callable

from sheepfs.kernels import node_commits
from sheepfs.mount.read_lane import ReadLane as MountLane
from sheepfs.replication.object_reader import ObjectReader
from sim.planted_packs import Put, edit
from storaged.replica.read_lane import ReadLane as NodeLane

IN_LANES: dict[str, Callable[[Put], None]] = {}


def bug(plant: Callable[[Put], None]) -> Callable[[Put], None]:
    IN_LANES[plant.__name__] = plant
    return plant


@bug
def lease_objects_with_cached_writes(put: Put) -> None:
    """A mount's lane asks a node for a block whose newest data is only in the mount's cache."""
    edit(put, ObjectReader, "lease", "holder.objects", "{}")


@bug
def drop_adopted_reads_with_their_link(put: Put) -> None:
    """Nobody repeats the reads that a mount's lane had in flight when their link was lost."""
    edit(put, MountLane, "_take_over", "ReadsFrame.", "header and ReadsFrame.")


@bug
def lease_to_any_token(put: Put) -> None:
    """A node's lane serves a client that has been fenced."""
    edit(put, NodeLane, "lease_disk", "replica.fences.tokens.get(vdi, 0)", "0")


@bug
def adopt_without_pinning(put: Put) -> None:
    """A node overwrites or reuses a block that its lane has asked the drive for."""
    edit(put, NodeLane, "_settle", "self._replica.store.fast.pin()", "lambda: None")


@bug
def answer_flushes_before_their_append(put: Put) -> None:
    """A node's lane acknowledges a flush whose rows are only in memory."""
    edit(put, node_commits.Commits, "_answer_flushes", "end > log.durable", "False")
