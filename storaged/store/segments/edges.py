"""Completing small writes to whole blocks, so that they can be planned in batches.

An *edge* is a block that a write covers only in part. On a partition that starts at sector 63,
every write has two.

Always holds:
- An edge is used only if it fits its checksum (S1). `planning` judges damaged and packed ones.
- Loading edges ahead only saves time. A write whose edge is missing waits for it like any row.
- A loaded edge serves only its own object, and only the batch that it was loaded for.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeAlias

from xxhash import xxh3_64_intdigest

from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer
from sheepfs.kernels import block_writes
from storaged.store.format import ZERO_BLOCK
from storaged.store.segments.state import State

Edge: TypeAlias = tuple[int, int]
"""An object, and the number of a block in it."""
LoadedEdges: TypeAlias = dict[Edge, Buffer]
"""Blocks that were read ahead. A write may have changed them since."""
_locate = kernels.pick(block_writes.locate)


class Edges:
    """The edges of the writes to one store."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._pages = state.cache.unwritten, state.cache.pages, state.cache.get
        self._at_hand: LoadedEdges = {}

    def widened(
        self, name: int, record: bytes, offset: int, data: Buffer, drafted: Mapping[int, bytes]
    ) -> bytes | None:
        """Return a write as whole blocks. Raises ColdError.

        Returns None if an edge is damaged or packed, or has changed since it was loaded.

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
        data: Buffer = (
            drafted.get(address)
            or cache.unwritten.get(address)
            or self._at_hand.get((name, number))
            or cache.get(slot)
        )
        return data if xxh3_64_intdigest(data) == checksum else None

    def apply_with(self, loaded: LoadedEdges, apply: Callable[[], None]) -> None:
        """Call the function that applies a batch, with its loaded edges at hand."""
        self._at_hand = loaded
        try:
            apply()
        finally:
            self._at_hand = {}
