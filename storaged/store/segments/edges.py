"""Completing small writes to whole blocks, so that they can be planned in batches.

An *edge* is a block that a write covers only in part. On a partition that starts at sector 63,
every write has two.

Always holds:
- An edge is used only if it fits its checksum (S1). `planning` judges damaged and packed ones.
- Loading edges ahead only saves time. A write whose edge is missing waits for it like any row.
- A loaded edge serves only its own object, and only the batch that it was loaded for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TypeAlias

from xxhash import xxh3_64_intdigest

from sheepfs import kernels
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.wire import Buffer
from sheepfs.kernels import block_writes
from storaged.store.format import ZERO_BLOCK
from storaged.store.segments.cache import ColdError
from storaged.store.segments.files import extents
from storaged.store.segments.keys import record_key
from storaged.store.segments.state import State

LoadedEdges: TypeAlias = dict[tuple[int, int], bytes]
"""Unverified blocks, by object and address."""
_BATCHES_AFTER_MISS = 8
_locate = kernels.pick(block_writes.locate)


class Edges:
    """The edges of the writes to one store.

    Attributes:
        batches_to_load: how many more batches should `load` their edges; the caller counts it
            down. It is 0 unless an edge was uncached lately, so that other writes pay nothing.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._pages = state.cache.unwritten, state.cache.pages, state.cache.get
        self.batches_to_load = 0
        self._at_hand: LoadedEdges = {}

    def widened(
        self, name: int, record: bytes, offset: int, data: Buffer, drafted: Mapping[int, bytes]
    ) -> bytes | None:
        """Return a write as whole blocks; None if an edge is damaged or packed. Raises ColdError.

        Args:
            record: the object's record, after the earlier writes of the batch.
            drafted: the blocks of those writes, by address.
        """
        first, before = divmod(offset, BLOCK_SIZE)
        last, after = divmod(offset + len(data), BLOCK_SIZE)
        head = self._block(name, record, first, drafted) if before else b""
        tail = self._block(name, record, last, drafted) if after else b""
        if head is None or tail is None:
            return None
        return b"".join((head[:before], data, tail[after:]))

    def _block(
        self, name: int, record: bytes, number: int, drafted: Mapping[int, bytes]
    ) -> Buffer | None:
        cache = self._state.cache
        if not (slot := _locate(record, number, self._pages)):
            return None
        address, checksum = slot
        if not address:
            return None if checksum else ZERO_BLOCK
        try:
            data: Buffer = (
                drafted.get(address)
                or cache.unwritten.get(address)
                or self._at_hand.get((name, address))
                or cache.get(slot)
            )
        except ColdError:
            self.batches_to_load = _BATCHES_AFTER_MISS
            raise
        return data if xxh3_64_intdigest(data) == checksum else None

    def load(self, writes: Iterable[tuple[int, int, int]], done: Callable[[], None]) -> LoadedEdges:
        """Read the edges of a batch of writes (object, offset, length) together.

        The result is complete when `done` is called, which may happen before this returns.
        """
        state, files, owners = self._state, self._state.files, self._owners(writes)
        loaded: LoadedEdges = {}

        def read(read_run: Callable[[int, int], bytes], start: int, end: int) -> bool:
            data = read_run(start, end - start)
            for n in range(len(data) // BLOCK_SIZE):
                loaded[owners[start + n], start + n] = data[n * BLOCK_SIZE : (n + 1) * BLOCK_SIZE]
            return len(data) == (end - start) * BLOCK_SIZE

        def read_cold() -> None:
            files.prefetch(cold)
            for start, end in cold:
                read(files.read, start, end)

        if cold := [run for run in extents(owners) if not read(files.read_cached, *run)]:
            self.batches_to_load = _BATCHES_AFTER_MISS
            state.tasks.run(state.tasks.read(read_cold), lambda error: done())
        else:
            done()
        return loaded

    def apply_with(self, loaded: LoadedEdges, apply: Callable[[], None]) -> None:
        """Call the function that applies a batch, with the result of its `load` at hand."""
        self._at_hand = loaded
        try:
            apply()
        finally:
            self._at_hand = {}

    def _owners(self, writes: Iterable[tuple[int, int, int]]) -> dict[int, int]:
        """Return address -> object for the edges that have to be read from the files."""
        owners, index, unwritten = {}, self._state.index, self._state.cache.unwritten
        for name, offset, length in writes:
            try:
                record = index.get(record_key(name))
                for at in (offset, offset + length):
                    if record and at % BLOCK_SIZE and at < OBJECT_SIZE:
                        slot = _locate(record, at // BLOCK_SIZE, self._pages)
                        if slot and slot[0] and slot[0] not in unwritten:
                            owners[slot[0]] = name
            except (ColdError, SheepError):
                pass  # The write meets it again when it is planned.
        return owners
