"""Freezing an attached VDI: a copy of its map that names what was written so far.

Always holds:
- Changes are held up only until those in flight are complete (one round trip); not for a flush and
  not for etcd. Only those that need a side layer wait for the next one (side_layer.py).
- What the copy names is durable before anybody learns of it.
- When it fails at any point nothing is lost: the holder goes on with the next open layer.
Source: docs/internals/snapshots.md.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from sheepfs.core.geometry import index_of, is_map_object, map_object
from sheepfs.core.runs import set_bits
from sheepfs.core.wire import Op
from sheepfs.replication.object_writes import Housekeeping, ObjectState
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.callbacks import completion
from sheepfs.runtime.tasks import plain_errors
from sheepfs.volume.attached import Attached
from sheepfs.volume.copyonwrite import COPY_TRIES as COPY_TRIES
from sheepfs.volume.copyonwrite import copy_in_place
from sheepfs.volume.together import ALONE, Together


@dataclass(frozen=True, slots=True)
class Captured:
    """A VDI at one moment. Sizes in bytes."""

    size: int
    map: int
    """The layer id of the map's copy; 0: none was asked for."""
    maps: int
    """Bit i is set when map object i exists."""
    allocated: int
    layer: int
    """The VDI's open layer from then on."""


Begin = Callable[[int], Awaitable[tuple[int, int]]]
"""`await begin(open layer)`: (next open layer, layer id for the map's copy; 0: no copy)."""
Commit = Callable[[Captured], Awaitable[None]]


async def capture(held: Attached, begin: Begin, commit: Commit, together: Together = ALONE) -> None:
    """Freeze what is written so far under a map of its own (docs/internals/snapshots.md).

    Args:
        begin: returns the ids of two new layers: the next open one, and that of the map.
        commit: publishes the result in etcd.
        together: with the other VDIs that are to be frozen as of the same moment.

    Durability: what was complete before the call is durable when `commit` is called.
    Ordering: if one write completed before another was issued, the capture has both, only the
    first, or neither.

    Raises:
        SheepError: what `begin` or `commit` raised; or the data could not be made durable.
    """
    async with held.whole_map(after=held.crash_resync.ended):
        if held.copies.is_drafting:
            await _keep_drafts(held)
        # Flushing now shortens the pause below. Also, `begin` exposes to reclaim what a failed
        # snapshot had frozen, so the stored map must name that first.
        await completion(held.flush)
        await held.live.measure_briefly()  # A snapshot keeps its figure for good.
        # Some writes wait while the side layer is closed, so first wait for the slowest VDI.
        await together.meet()
        async with held.side.closed() as side_layer:
            if side_layer:
                await completion(held.flush)  # `begin` exposes this layer to reclaim, too.
            await _freeze(held, begin, commit, together)


async def _freeze(held: Attached, begin: Begin, commit: Commit, together: Together) -> None:
    held.has_unused_next = True
    frozen = held.open_layer
    upcoming, target = await begin(frozen)
    # Wait for the slowest VDI here, where that blocks no writes.
    await together.meet()
    async with held.flusher.paused():
        async with held.gate.held():
            # No VDI of the group has a change in flight, and none resumes before it is frozen.
            await together.meet()
            held.open_layer, held.has_unused_next = upcoming, False
            size, allocated = held.live.size, held.live.allocated
            pages = held.flusher.begin()
        await held.flusher.store(pages)
        # Storing the pages may have made map objects.
        maps = held.map.existing
        if target:
            await copy_maps(held.replicator, held.map.layer, target, maps)
    await commit(Captured(size, target, maps, allocated, upcoming))
    _forget_replaced(held, frozen)


def _forget_replaced(held: Attached, frozen: int) -> None:
    """Forget the objects of earlier layers that the disk no longer has.

    Each snapshot leaves more of them, so even a small disk would fill its table.
    """

    def is_replaced(state: ObjectState) -> bool:
        is_gone = state.layer < frozen and held.map.get(index_of(state.oid)) != state.layer
        return is_gone and not is_map_object(state.oid)

    held.replicator.table.forget(is_replaced)


async def _keep_drafts(held: Attached) -> None:
    """Have the map name a rewrite's copies, which a new open layer would make useless.

    Otherwise a rewrite never ends under frequent snapshots. It begins no copy while the caller has
    the map's lock, and the guest's writes go on. One unfinished copy is enough for progress, and
    on a slow drive each takes seconds.
    """
    held.copier.interrupt_all(keeps_oldest=True)
    for index in list(held.copies.waiting):
        await held.copies.wait(index, interrupts=False)
    if drafts := list(held.copies.drafts.values()):
        await held.flusher.flush_data()
        await held.adopt_drafts(drafts)


async def copy_maps(replicator: Replicator, source: int, target: int, maps: int) -> None:
    """Copy all map objects of one layer id to another of the same family and pool.

    Durability: on return. Ordering: no other flush may run. Raises: SheepError.
    """
    unflushed, losses = replicator.unflushed, None
    # The copies are housekeeping, so the flush succeeds even if an outage has taken them.
    while losses != unflushed.housekeeping_losses:
        losses = unflushed.housekeeping_losses
        with plain_errors():
            async with trio.open_nursery() as nursery:
                for index in set_bits(maps):
                    nursery.start_soon(_copy_map, replicator, source, target, index)
        await unflushed.make_durable()


async def _copy_map(replicator: Replicator, source: int, target: int, index: int) -> None:
    state = replicator.state(map_object(target, index))
    base = map_object(source, index)
    await copy_in_place(replicator, state, base, Op.WRITE, 0, 0, b"", Housekeeping)
    replicator.objects.pop(state.oid, None)
