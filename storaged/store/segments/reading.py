"""Reading and verifying objects.

Always holds:
- Every byte returned was checked against its slot's checksum (I11).
- A batch shows all its objects as of one moment, with every row accepted until then (S8).
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import compress, count, pairwise
from operator import sub
from typing import Any, TypeAlias

from xxhash import xxh3_64_intdigest

from sheepfs import kernels
from sheepfs.core import runs
from sheepfs.core.errors import CorruptError, SheepError, UsageError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, format_oid
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from sheepfs.kernels.block_reads import ROW, are_good
from storaged.store.format import ZERO_BLOCK, block_sum
from storaged.store.packed import PackLostError
from storaged.store.rows import LOST_SLOT, SHELF, Contents, Slot, Table
from storaged.store.segments import lookup
from storaged.store.segments.cache import ColdError, Reference
from storaged.store.segments.files import MOST_RUNS, Files, extents
from storaged.store.segments.keys import family_key, obsolete_keys, record_key
from storaged.store.segments.listing import table_of
from storaged.store.segments.record import PAGES
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task

Range: TypeAlias = tuple[int, int, int]
"""A name, an offset and a length in bytes."""


_STARTS = range(0, OBJECT_SIZE, BLOCK_SIZE)
_are_good = kernels.pick(are_good)
_Table: TypeAlias = "array[int]"
"""The fields of consecutive slots."""


def read(
    state: State, ranges: Sequence[Range], ahead: Sequence[Range] = ()
) -> Task[list[bytes | SheepError]]:
    """Return the bytes of each range, or its error."""
    located = yield from state.cache.each(partial(_locate, state), [*ranges, *ahead])
    files, unwritten = state.files, state.cache.unwritten
    results: list[bytes | SheepError] = []
    rest: dict[int, _Table] = {}
    for n, (wanted, table) in enumerate(zip(ranges, located, strict=False)):
        if isinstance(table, SheepError):
            results.append(table)
        elif not ahead and (data := _join(files, False, unwritten, table, wanted)):
            results.append(bytes(data))
        else:
            results.append(b"")
            rest[n] = table
    if not rest:
        return results
    addresses = set[int]().union(*[table[::3] for table in rest.values()])
    blocks = _in_memory(state, addresses)

    def load() -> None:
        # Range by range, because a batch of many small reads is no scattered read.
        for table in rest.values():
            files.prefetch(extents(set(table[::3]) - blocks.keys()))
        for hint in located[len(ranges) :]:
            if isinstance(hint, array):
                # Pacing more runs would delay the reply, and write-back waits for this read (S5).
                further = [at for at in hint[::3] if at and at not in addresses]
                files.prefetch_at_once(runs.ranges(further)[:MOST_RUNS])
        for n, table in list(rest.items()):
            if data := _join(files, True, blocks, table, ranges[n]):
                results[n] = bytes(data)
                del rest[n]
            else:
                blocks.update(_fetch(files.read, set(table[::3]) - blocks.keys()))

    if addresses - blocks.keys():
        yield from state.tasks.read(load)
    for n, table in rest.items():
        name, offset, length = ranges[n]
        first, skip = divmod(offset, BLOCK_SIZE)
        slots = dict(enumerate(zip(table[::3], table[1::3], table[2::3], strict=True), first))
        try:
            results[n] = checked(state, name, slots, blocks)[skip : skip + length]
        except SheepError as error:
            results[n] = error
    return results


def read_now(state: State, wanted: Range) -> Buffer | None:
    """Return a range if it is good, in memory and not packed."""
    name, offset, length = wanted
    if length == BLOCK_SIZE and offset in _STARTS and name < SHELF:
        address, checksum, _ = lookup.blocks(state, {0: (name, offset)}).get(0, LOST_SLOT)
        if not address:
            return None if checksum else ZERO_BLOCK
        data = state.cache.unwritten.get(address) or state.files.read_cached(address, 1)
        return bytes(data) if len(data) == length and xxh3_64_intdigest(data) == checksum else None
    try:
        return _join(state.files, False, state.cache.unwritten, _locate(state, wanted), wanted)
    except (ColdError, SheepError):
        return None


def locate(
    state: State, wanted: Mapping[int, tuple[int, int]]
) -> tuple[dict[int, bytes], dict[int, bytes], dict[int, tuple[int, int]]]:
    """Sort single blocks into rows for the kernel, verified data, and packs; leave others out."""
    places, known, packs = {}, {}, {}
    unwritten, segments, span = state.cache.unwritten, state.files.segments, state.files.span
    for row, (address, checksum, source) in lookup.blocks(state, wanted).items():
        if not checksum:
            known[row] = ZERO_BLOCK
        elif address in unwritten:
            if xxh3_64_intdigest(unwritten[address]) == checksum:
                known[row] = bytes(unwritten[address])
        elif address:
            fd = segments[address // span][0]
            places[row] = ROW.pack(fd, address % span * BLOCK_SIZE, checksum)
        elif is_pack(source):
            packs[row] = source, checksum
    return places, known, packs


def _join(
    files: Files, wait: bool, known: Mapping[int, bytes], table: _Table, wanted: Range
) -> Buffer | None:
    """Read a range into one buffer, run by run. None: it is cold, or `checked` must judge it."""
    addresses, checksums = table[::3].tolist(), table[1::3]
    size, skip = len(addresses), wanted[1] % BLOCK_SIZE
    bounds: Iterable[int] = range(size + 1)
    if size > 1 and (not known or known.keys().isdisjoint(filter(None, addresses))):
        bounds = 0, size
        if addresses != list(range(addresses[0], addresses[0] + size)):
            is_apart = map((1).__ne__, map(sub, addresses[1:], addresses))
            bounds = 0, *compress(count(1), is_apart), size
        elif wait and addresses[0]:
            # Fresh memory and copies cost more than the read itself.
            data = _read_run(files, addresses[0], size)
            return data[skip : skip + wanted[2]] if _are_good(memoryview(data), checksums) else None
    view: Any = memoryview(bytearray(size * BLOCK_SIZE))
    for start, end in pairwise(bounds):
        if not (address := addresses[start]):
            if checksums[start]:
                return None
            continue
        piece = view[start * BLOCK_SIZE : end * BLOCK_SIZE]
        try:
            if address in known:
                piece[:] = known[address]
            elif wait:
                if not (data := _read_run(files, address, end - start)):
                    return None
                piece[:] = data
            else:
                fd, at = files.segments[address // files.span][0], address % files.span * BLOCK_SIZE
                if files.disk.pread_nowait(fd, piece, at) != len(piece):
                    return None
        except OSError:
            return None
        if not _are_good(piece, checksums[start:end]):
            return None
    return memoryview(view[skip : skip + wanted[2]])


def _read_run(files: Files, address: int, count: int) -> bytes:
    """Return consecutive blocks, all or none."""
    fd, length = files.segments[address // files.span][0], count * BLOCK_SIZE
    try:
        data = files.disk.pread(fd, length, address % files.span * BLOCK_SIZE)
    except OSError:
        return b""
    return data if len(data) == length else b""


def contents(state: State, name: int, choose: Callable[[Table], Iterable[int]]) -> Task[Contents]:
    """Read those of the chosen blocks that have an address, for a caller that judges them."""
    table = yield from state.cache.one(table_of, state, name)
    addresses = {n: address for n in choose(table) if (address := table.addresses[n])}
    wanted = set(addresses.values())
    known = _in_memory(state, wanted)

    def load() -> Contents:
        blocks = known | _from_drive(state.files, wanted - known.keys())
        data = {n: blocks[address] for n, address in addresses.items()}
        return Contents(table, data, dict(zip(data, map(block_sum, data.values()), strict=True)))

    return (yield from state.tasks.read(load)) if wanted else Contents(table, {}, {})


def verify(state: State, name: int) -> Task[list[int]]:
    """Return an object's damaged blocks, and rewrite bad copies of the pages that lead to it."""
    slots, pages = yield from state.cache.one(_survey, state, name)
    wanted = {slot[0] for slot in slots}
    known, files = _in_memory(state, wanted), state.files

    def check() -> list[int]:
        stored = wanted - known.keys()
        files.evict(stored | {address for address, _ in pages})
        lost.extend(page for page in pages if not files.load(*page, every_copy=True))
        blocks = known | _from_drive(files, stored)
        return [
            number
            for number, (address, checksum, source) in enumerate(slots)
            if checksum
            and (address or not is_pack(source))
            and checksum != block_sum(blocks[address])
        ]

    lost: list[Reference] = []
    bad = yield from state.tasks.read(check)
    if [page for page in lost if state.cache.pages.pop(page, None)]:
        return (yield from verify(state, name))  # The cache hid what the drive has lost.
    return bad


def _survey(state: State, name: int) -> tuple[list[Slot], set[Reference]]:
    record, cache = state.record(name), state.cache
    pages = {record.slot(cache, position)[:2] for position in PAGES}
    # A deletion needs the pages of the obsolete keys too, so they must not decay unnoticed.
    for key in (record_key(name), family_key(name), *obsolete_keys(name)):
        pages.update(state.index.path(key)[0])
    return record.table(cache), {
        each for each in pages if each[0] and each[0] not in cache.unwritten
    }


def _locate(state: State, wanted: Range) -> _Table:
    name, offset, length = wanted
    if not 0 <= offset < offset + length <= OBJECT_SIZE:
        raise UsageError(f"range {offset}+{length} is not within an object")
    slots = lookup.run(state, name, offset // BLOCK_SIZE, -(-(offset + length) // BLOCK_SIZE))
    table, least = array("Q", slots), state.sizes.breaks // 2
    if len(table) > 3 * least and lookup.breaks(table[::3]) > least:
        state.on_scattered(name)
    return table


def _in_memory(state: State, addresses: set[int]) -> dict[int, bytes]:
    unwritten = state.cache.unwritten
    return {0: ZERO_BLOCK} | {at: bytes(unwritten[at]) for at in addresses if at in unwritten}


def _fetch(read_run: Callable[[int, int], bytes], addresses: Iterable[int]) -> dict[int, bytes]:
    blocks = {}
    for start, end in extents(addresses):
        data = read_run(start, end - start)
        for index in range(len(data) // BLOCK_SIZE):
            blocks[start + index] = data[index * BLOCK_SIZE : (index + 1) * BLOCK_SIZE]
    return blocks


def _from_drive(files: Files, addresses: set[int]) -> dict[int, bytes]:
    files.prefetch(extents(addresses))
    return _fetch(files.read, addresses)


def checked(
    state: State,
    name: int,
    slots: dict[int, Slot],
    blocks: dict[int, bytes],
) -> bytes:
    """Join the data of slots, from `blocks` by address. Raises CorruptError, PacksNeededError."""
    packs = {
        n: slot[2] for n, slot in slots.items() if not slot[0] and slot[1] and is_pack(slot[2])
    }
    packed = state.packed.blocks(packs) if packs else {}
    parts, bad = [], []
    for number, (address, checksum, _) in slots.items():
        parts.append(data := packed.get(number) or blocks.get(address, ZERO_BLOCK))
        if checksum and block_sum(data) != checksum:
            bad.append(number)
    if bad:
        kind = PackLostError if packs.keys() >= set(bad) else CorruptError
        raise kind(f"object {format_oid(name)}: {len(bad)} bad blocks", bad)
    return b"".join(parts)
