"""Operations on the whole map of an attached VDI: sharing, replacing, rewriting.

Always holds:
- Only entries of frozen layers are shared; what they replace is freed after the map is stored.

All run through `Volume.as_holder`, and raise LetGoError if the VDI was released before they began.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from functools import partial

import trio

from sheepfs.core.errors import (
    CorruptError,
    ObjectNotFoundError,
    OutcomeUnknownError,
    RetryableError,
)
from sheepfs.core.geometry import data_object
from sheepfs.core.map_page import format_pages
from sheepfs.core.records import VdiRecord
from sheepfs.core.wire import Op
from sheepfs.replication.object_writes import Housekeeping
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.callbacks import Completed, completion
from sheepfs.runtime.tasks import for_each
from sheepfs.volume.attached import Attached
from sheepfs.volume.capture import Captured
from sheepfs.volume.copyonwrite import can_copy_in_place
from sheepfs.volume.crash_resync import resync_all
from sheepfs.volume.flusher import store_pages
from sheepfs.volume.vdimap import VdiMap
from sheepfs.volume.write_gate import OPEN

Make = Callable[[Replicator], Awaitable[None]]
CommitMap = Callable[[], Awaitable[VdiRecord]]
Progress = Callable[[int, int], None]
"""Called periodically with (objects done, total objects)."""

PARALLEL_COPIES = 8
COPIES_PER_FLUSH = 64
CLEAR_END_S = 10.0
RESYNC_S = 5.0


async def replace_map(held: Attached, make: Make, commit: CommitMap) -> None:
    """Switch to another map; what only the former one names is gone.

    Args:
        make: stores the map, durably.
        commit: makes it the VDI's in etcd; returns the record.

    Raises:
        OutcomeUnknownError: of `commit`; the VDI's I/O fails until it is released.
        SheepError: of `make` or `commit`; the VDI is as it was.
    """
    async with _between_changes(held):
        await make(held.replicator)
        record = await _surely(held, commit)
        held.live.take(record)
        held.open_layer, held.granted = record.layer, 0
        held.map.restart(record.map, record.maps)
        held.unstored.begin(record.map)
        held.flusher.discarded = {}
        # Frozen objects were equal on all members when they were frozen.
        held.replicator.is_resynced = True
        held.crash_resync.stop()


async def prepare_seal(held: Attached) -> None:
    """Wait until what a dead holder wrote beyond the VDI's end is gone, before `replace_map`.

    Damage can prevent that for good, and must not hold up the rollback that repairs it.
    """
    with trio.move_on_after(CLEAR_END_S), suppress(CorruptError):
        await held.crash_resync.wait(held.crash_resync.end_is_clear)


async def give_resync_time(held: Attached) -> None:
    """Wait a moment for the resync after a crash; a small VDI needs no longer."""
    with trio.move_on_after(RESYNC_S):
        await held.crash_resync.ended.wait()


async def seal_map(held: Attached, *, resyncs: bool = True) -> Captured:
    """Make the stored map fit for a snapshot, within `replace_map`. Raises SheepError.

    Unlike `capture` it copies nothing and waits for no repair, so what is lost just stays lost.
    Without `resyncs`, replicas may still differ after a crash: then it suits only an unclean VDI.
    """
    if resyncs and not held.replicator.is_resynced:
        await resync_all(held.map, held.replicator)
    with suppress(CorruptError, ObjectNotFoundError):
        await held.flusher.store(held.flusher.begin())
    await held.live.measure_briefly()
    allocated = held.live.allocated
    return Captured(held.live.size, held.map.layer, held.map.existing, allocated, held.open_layer)


async def move_map(
    held: Attached, layer: int, commit: Callable[[int], Awaitable[VdiRecord]]
) -> None:
    """Store the map under another layer id; the VDI's content is the same.

    Args:
        commit: makes it the VDI's in etcd, given which map objects exist; returns the record.

    Raises: as `replace_map`.
    """
    async with _between_changes(held):
        vdi_map = held.map
        await vdi_map.load_all()
        pages = {n: format_pages(page) for n, page in vdi_map.filled_pages() if any(page)}
        moved = VdiMap(layer, 0, held.objects)
        await store_pages(held.replicator, moved, pages)
        # Anything not saved yet, such as the size, is saved by the next flush.
        record = await _surely(held, lambda: commit(moved.existing))
        vdi_map.layer, vdi_map.existing = record.map, record.maps
        held.unstored.moved(record.map)


@asynccontextmanager
async def _between_changes(held: Attached) -> AsyncIterator[None]:
    """Let nothing be changed or flushed in the block."""
    async with held.whole_map(), held.side.closed(), held.flusher.paused(), held.gate.held():
        yield


async def _surely(held: Attached, commit: CommitMap) -> VdiRecord:
    """Commit a switch of maps, and fence this holder if the outcome is unknown.

    With the wrong map it would write data that no stored map names, and report it as durable.
    """
    waiting = held.replicator.stalls.waiting("it waits for etcd to record a new map")
    try:
        with waiting, trio.CancelScope(shield=True):
            record = await commit()
    except OutcomeUnknownError as error:
        held.replicator.fence(f"cannot determine its current map ({error})")
        raise
    return record


async def rewrite(
    held: Attached,
    chosen: Callable[[int], bool],
    progress: Progress,
    before_copy: Callable[[int], Awaitable[None]] | None = None,
) -> None:
    """Copy to the open layer every object whose layer is chosen.

    The copies are drafts (copyonwrite.py), and are made again after an outage or an interruption.

    Args:
        before_copy: gets an object's index, and may raise to stop the rewrite.

    Raises:
        OperationError: an object could not be copied; those that `progress` has counted stay so.
        SheepError: the copies could not be flushed.
        LetGoError: the VDI was released in the middle.
    """
    await held.map.load_all()
    indexes = [index for index, layer in held.map.named() if chosen(layer)]
    done = 0
    # A snapshot freezes the open layer, but what was copied to it needs no second copy.
    targets: set[int] = set()

    def is_left(index: int) -> bool:
        layer = held.map.get(index)
        return bool(layer and layer not in targets and chosen(layer))

    async def let_detach_pass() -> None:
        """A detach waits for a moment without changes, which would come only at the end."""
        async with held.whole_map():
            pass

    async def copy_up(index: int) -> None:
        if before_copy:
            await before_copy(index)
        # A copy between pools takes a turn for each of its pieces instead.
        is_in_place = can_copy_in_place(held.map.get(index) or 0, held.open_layer)
        async with held.copier.turn_in_place() if is_in_place else nullcontext():
            await let_detach_pass()
            async with held.gate.passing():
                targets.add(held.open_layer)
                await completion(partial(_copy_up, held, index))

    while done < len(indexes):
        # Batches begin small, so that there is progress soon.
        end = min(done + max(done, PARALLEL_COPIES), done + COPIES_PER_FLUSH, len(indexes))
        batch = indexes[done:end]
        while batch:
            with held.copies.drafting():
                await for_each(copy_up, batch, PARALLEL_COPIES)
                await _adopt_drafts(held)
            batch = list(filter(is_left, batch))
        done = end
        progress(done, len(indexes))
    await held.freeze_side_layer()


async def _adopt_drafts(held: Attached) -> None:
    if drafts := list(held.copies.drafts.values()):
        # Not under the map's lock: the running flush may wait for etcd, and only a detach, which
        # needs that lock, ends the wait.
        await held.flusher.flush_data()
        async with held.whole_map():
            await held.adopt_drafts(drafts)


def _copy_up(held: Attached, index: int, done: Completed) -> None:
    layer = held.map.get(index)
    has_draft = data_object(held.open_layer, index) in held.copies.drafts
    if index in held.first_writes.pending:
        held.first_writes.wait_for(index, partial(_copy_up, held, index, done), done)
    elif not layer or layer == held.open_layer or has_draft:
        done(0)
    elif index in held.copies.waiting:
        # Two rewrites must not interrupt each other. If that copy fails, the batch is repeated.
        held.copies.waiting[index].append(partial(done, 0))
    elif changing := held.copies.changing.get(index):
        changing.waiters.append(partial(_copy_up, held, index, done))
    elif held.gate.state is not OPEN:
        done(0)  # The gate has closed meanwhile, and would wait for the whole copy.
    else:
        held.copies.change(index, held.open_layer, Op.WRITE, 0, 0, b"", done, Housekeeping)


async def share(held: Attached, entries: dict[int, int], size: int) -> dict[int, int]:
    """Adopt frozen entries from another map of the family; return the entries they replace.

    Args:
        entries: index -> layer, 0 for a hole.
        size: the VDI has at least this many bytes afterwards.

    Durability: with the next flush.
    """
    async with held.quota.resizing(size):
        return await _share(held, entries, size)


async def _share(held: Attached, entries: dict[int, int], size: int) -> dict[int, int]:
    vdi_map, live = held.map, held.live
    await held.make_room(size)
    async with held.whole_map(after=held.crash_resync.end_is_clear):
        if size > held.capacity:
            raise RetryableError(f"{held.name} was rolled back or truncated meanwhile: copy again")
        for index in entries:
            if vdi_map.get(index) is None:
                await vdi_map.load(index)
        before: dict[int, int] = {}
        async with held.gate.held():
            for index, layer in entries.items():
                old = vdi_map.get(index) or 0
                if old != layer:
                    before[index] = old
                    (live.space.add if layer else live.space.remove)(index)
            vdi_map.replace_all({index: entries[index] for index in before})
            live.grow(size)
            live.modified = time.time()
        return before


async def drop(held: Attached, replaced: dict[int, int]) -> None:
    """Free what `share` replaced; the new map must already be stored."""
    for index, layer in replaced.items():
        if layer == held.open_layer:
            oid = data_object(layer, index)
            is_copy = index in held.copies.waiting or oid in held.copies.drafts
            if held.map.get(index) != layer and not is_copy:
                held.half_made(oid, held.replicator.last_version)
        elif layer:
            held.copies.copied += 1


async def sweep(held: Attached) -> None:
    """Remove what former holders made and the map does not name. Raises SheepError.

    Durability: what is found is deleted by the next flush. Ordering: no snapshot begins meanwhile,
    since what that freezes is named by another map.
    """
    async with held.whole_map(after=held.crash_resync.ended):
        await held.map.load_all()
        await held.sweep()
