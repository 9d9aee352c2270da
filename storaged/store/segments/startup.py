"""Creating a store, and bringing one to the end of its log. Everything here blocks.

Always holds:
- Every start is a replay: a clean stop only leaves it less to do.
- A replay frees nothing before its checkpoint, so it can be repeated, and needs no new room (S7).
- A loss is reported before anything hides it.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Iterator

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError
from storaged.store.disk import make_directory
from storaged.store.segments.checkpoints import Checkpoint
from storaged.store.segments.effects import Effects
from storaged.store.segments.files import Files, extents
from storaged.store.segments.manifest import Manifest, Manifests
from storaged.store.segments.record import EMPTY_PAGE, LOST_PAGE, SLOT, spilled
from storaged.store.segments.ring import Ring
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.state import State
from storaged.store.segments.watermark import Watermark
from storaged.store.superblock import LOST_LOG

log = logging.getLogger(__name__)
FOLDERS = ("segments", "tables")
_LEAP = 1 << 32
"""Positions that a log skips after a loss: far more than the record of it can lag. So a copy of the
directory from before the loss is behind as soon as the new position is recorded."""


def create(files: Files, sizes: Sizes, nonce: int) -> None:
    """Write the files of an empty store, durably."""
    for folder in FOLDERS:
        make_directory(files.disk, folder)
    ring = Ring(files, sizes.log, nonce, create=True)
    ring.fill()
    ring.write(0, ring.encode(0))
    manifests = Manifests(files, create=True)
    manifests.allocate(sizes.most_segments)
    manifests.store(Manifest(*sizes[:3], nonce))


def recover(
    state: State, ring: Ring, manifests: Manifests, tail: int, nonce: int, recorded: int
) -> tuple[int, int]:
    """Replay the log, and begin a run with a new nonce; return the log's tail and head.

    A log that ends before the position `recorded` has lost rows.
    """
    files = state.files
    for folder in FOLDERS:  # A killed run may have left names that are not durable.
        files.health.sync(files.disk.fsync_dir, folder)
    tail, blocks = _replay_for_good(state, ring, tail, recorded)
    state.tables.claim(extents(state.taken))
    unsynced = state.data.stored.mend(state.taken)
    for address, data in blocks:
        unsynced |= files.write({address: data})
    _fill_holes(state, ring, manifests)
    ring.nonce = nonce
    head = ring.write(tail, ring.encode(tail))
    state.tables.pool += state.tables.provide(state.index.root.pages_for(len(state.index.changes)))
    checkpoint = Checkpoint(state, nonce, tail)
    checkpoint.adopt(checkpoint.write(manifests, unsynced, files.write))
    checkpoint.release()
    Watermark(tail, tail).store(files)
    state.data.find_leftovers()
    for space in (state.tables, state.data):
        space.fill_pools()
    return tail, head


def _fill_holes(state: State, ring: Ring, manifests: Manifests) -> None:
    """Allocate reserved room again: a copy by `rsync -S` has holes wherever it held zeros (S7)."""
    fitted = [
        state.files.fill_holes(ring.fd, ring.size, by_writing=True),
        state.data.stored.fill_holes(),
        manifests.fill_holes(),
        state.tables.stored.fill_holes(),
    ]
    if not all(fitted):
        log.error("the store is a sparse copy and its reserved room does not fit: free some space")


def _replay_for_good(
    state: State, ring: Ring, tail: int, recorded: int
) -> tuple[int, Iterator[tuple[int, bytes]]]:
    """Replay what is left of the log, and confirm it; return where to go on, and its data."""
    files, mark = state.files, ring.watermark
    losses: list[CorruptError] = []
    end, is_confirmed, blocks = replay(state, ring, tail, losses)
    if end < recorded:
        losses.append(CorruptError(f"the log ends at position {end}, but had reached {recorded}"))
    if not losses:
        for position, data in ring.corrected.items():
            ring.write(position, data)
        return end if is_confirmed else ring.write(end, ring.encode(end)), blocks
    if mark.tail > tail:  # What they name may belong to others by now.
        raise CorruptError("both manifests are older than the log")
    # After a clean stop, the checkpoint has all that the log had.
    if mark != (tail, tail, ring.nonce) or end < recorded:
        files.on_loss(LOST_LOG, str(losses[0]))
        # By whole rounds, so that the next append overwrites nothing that a replay needs.
        end += (max(recorded - end, 0) + _LEAP) // ring.size * ring.size
    ring.fill(bisect_left(range(ring.size), True, key=lambda at: not files.reaches(ring.fd, at)))
    # An append here could close the gap. The later manifest is told by its tail, so that advances.
    return end + 1, blocks


def replay(
    state: State,
    ring: Ring,
    tail: int,
    losses: list[CorruptError] | None = None,
) -> tuple[int, bool, Iterator[tuple[int, bytes]]]:
    """Apply the log in memory; return its end, whether it is confirmed, and its data by address.

    With `losses`, it ends where rows may be missing, and adds the error there instead of raising.
    """
    state.files.drop_caches()
    latest: dict[int, tuple[int, int]] = {}
    is_confirmed = False
    try:
        for end, payload, blocks in ring.replay(tail):
            tail, is_confirmed = end, True
            if payload:
                effects = Effects.decode(payload)
                latest.update(zip(effects.logged, blocks, strict=True))
                is_confirmed = not effects.puts
                _redo(state, effects)
        if losses is not None:
            ring.check_end(tail)
    except CorruptError as error:
        if losses is None:
            raise
        losses.append(error)
    # Only the last data of each block: if that is damaged in the log, it may well be in place.
    found = ((at, data) for at, block in sorted(latest.items()) if (data := ring.block(*block)))
    return tail, is_confirmed, found


def _redo(state: State, effects: Effects) -> None:
    pages = state.cache.unwritten
    state.index.changes |= effects.puts
    state.taken += effects.taken
    state.freed += effects.freed
    state.objects += effects.objects
    for spill in effects.spills:
        (address, checksum, _), (old, old_checksum, _) = SLOT.iter_unpack(spill[: 2 * SLOT.size])
        before = (pages.get(old) or state.files.load(old, old_checksum)) if old else EMPTY_PAGE
        # The row may have found the old page unreadable. If neither fits, the new one is lost too.
        for base in filter(None, (before, LOST_PAGE)):
            page = spilled(base, spill[2 * SLOT.size :])
            if (xxh3_64_intdigest(page) or 1) == checksum:
                pages[address] = page
                break
    for address in effects.freed:
        pages.pop(address, None)
