"""The usual rows: writes of data, straight into encoded records. Small ones share a draft.

Always holds:
- A row has the effects that `planning` would give it. The first for which that takes more than
  copying a record and replacing slots ends the batch, and leaves no trace in the draft.
- Each row sees the earlier ones. Slots spill only after the last, since no lookup finds new pages.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

from sheepfs import kernels
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    CLASS_BITS,
    OBJECT_SIZE,
    data_object,
    layer_of,
    map_object,
    place_of,
)
from sheepfs.core.wire import Buffer
from sheepfs.kernels import block_writes
from sheepfs.runtime import buffers
from storaged.store.rows import NOTHING, SHELF
from storaged.store.segments.cache import ColdError
from storaged.store.segments.draft import Draft
from storaged.store.segments.edges import Edges
from storaged.store.segments.keys import KEY
from storaged.store.segments.record import (
    NEW,
    PAGES,
    Record,
    forked,
)

Fields: TypeAlias = tuple[int, int, Buffer | int, int, int, int]
"""Those of a `Write`."""
_store = kernels.pick(block_writes.store)
_DIGEST_OF_ZEROS = block_writes.digests_of(bytes(BLOCK_SIZE))
_IDS = data_object(1, 0)
_PLAIN = map_object(0, 0)
"""Below this, `layer_of` needs no call, unless the object has a device class."""
_VERSION_BYTES = 12
"""A record begins with them."""


def plan(draft: Draft, rows: Iterable[Fields], edges: Edges) -> int:
    """Add the first rows to an empty draft; return how many. Raises as `Draft.save`."""
    state, puts, logged = draft.state, draft.puts, draft.logged
    index, sizes, cache, now = state.index, state.sizes, state.cache, int(state.clock())
    large, most = sizes.large * BLOCK_SIZE, sizes.delta + len(PAGES)
    pages = cache.unwritten, cache.pages, cache.get
    space = state.data
    gaps: list[int] = []
    gap_count = len(space.gap_pool)
    in_runs, in_gaps = (space.pool, logged, draft.taken, None), (space.gap_pool, logged, gaps, None)
    count, changes, overfull, append = 0, index.changes, {}, sizes.append
    versions: dict[int, int] = {}
    bases: dict[int, int] = {}
    try:
        for name, offset, data, prev, version, parent in rows:
            if isinstance(data, int) or not 0 < (size := len(data)) < large:
                break
            if not 0 <= offset <= OBJECT_SIZE - size:
                break
            if name >= SHELF or len(logged) >= append or not 0 <= prev < version < SHELF:
                break
            key = name.to_bytes(KEY.size)  # `record_key`, without a call.
            old = puts.get(key) or changes.get(key) or index.get(key)
            lent = None
            if parent != (0 if old else NOTHING):
                # A base that this batch has written may have slots that are yet to spill.
                if old or parent in versions or not (copy := _copy(draft, name, parent)):
                    break
                old, lent = copy
            if (old or NEW)[:_VERSION_BYTES] != prev.to_bytes(_VERSION_BYTES, "little"):
                break
            if (offset | size) % BLOCK_SIZE:
                data = edges.widened(name, old or NEW, offset, data, logged) or b""
                if not 0 < (size := len(data)) < large:
                    break
            first, layer = offset // BLOCK_SIZE, name // _IDS
            if name >= _PLAIN or layer & CLASS_BITS == CLASS_BITS:
                layer = layer_of(name)
            fits_gaps = (
                gap_count
                and len(gaps) < gap_count
                and (size == BLOCK_SIZE or space.fits_gaps(size // BLOCK_SIZE, len(gaps)))
            )
            addresses = in_gaps if fits_gaps else in_runs
            if not (new := _store(old or NEW, version, now, first, data, layer, pages, addresses)):
                break
            puts[key], slots = new
            versions[name] = version
            if parent:
                draft.add_name(name)
            if lent is not None:
                puts |= lent
                bases[name] = parent
            if slots > most:
                overfull[key] = name
            count += 1
    except ColdError:
        state.write_misses.note()
    except CorruptError:
        pass  # The row meets it again when it is planned alone.
    _finish(draft, gaps, versions, bases, overfull)
    return count


def _copy(draft: Draft, name: int, base: int | None) -> tuple[bytes, dict[bytes, bytes]] | None:
    """Return a new heir's record, and the change of its base. None: there is no such base."""
    if base is None or not 0 < base < SHELF or place_of(base) != place_of(name):
        return None
    key = base.to_bytes(KEY.size)
    if not (before := draft.puts.get(key) or draft.state.index.get(key)):
        return None
    after, heir = forked(before)
    return heir, {} if after == before else {key: after}


def _finish(
    draft: Draft,
    gaps: list[int],
    versions: dict[int, int],
    bases: dict[int, int],
    overfull: dict[bytes, int],
) -> None:
    """Note what the rows of a batch have taken and copied, and spill their surplus slots."""
    if gaps:
        draft.taken += gaps
        draft.from_gaps = len(gaps)
    if draft.taken:
        draft.new_blocks = len(draft.taken)
    else:
        # `_store` has refused zeros and shared blocks, so no object has gained or lost a block.
        draft.versions = versions
    for key, name in overfull.items():
        draft.save_encoded(name, draft.puts[key])
    if bases:
        draft.borrowers, draft.bases = tuple(bases), tuple(map(layer_of, bases.values()))
    elif versions:
        draft.bases = ()


def save_large(draft: Draft, record: Record, version: int, first: int, data: Buffer) -> bool:
    """Write to free blocks (S2), and save the record; False leaves that to `Draft.store`."""
    state, count = draft.state, len(data) // BLOCK_SIZE
    if draft.taken or version >= SHELF or not state.sizes.large <= count <= len(state.data.pool):
        return False
    if record.shared >> first & ~(-1 << count):
        draft.drop(record, range(first, first + count))
    pages = state.cache.unwritten, state.cache.pages, state.cache.get
    addresses = state.data.pool, draft.bypassing, draft.taken, draft.freed
    now, layer = int(state.clock()), layer_of(record.name)
    old, digests = record.encode(), buffers.checksums_of(data)
    # The buffer that a thread has received it in can go to the drive, unless it has holes.
    is_staged = digests and _DIGEST_OF_ZEROS not in digests
    staging = memoryview(data) if is_staged else state.staging.take(len(data))
    if new := _store(old, version, now, first, data, layer, pages, addresses, staging, digests):
        if draft.taken:
            draft.new_blocks = len(draft.taken)
            draft.staged = staging and staging[: draft.new_blocks * BLOCK_SIZE]
        draft.save_encoded(record.name, new[0])
    return bool(new)
