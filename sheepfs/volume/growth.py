"""Letting an attached VDI grow beyond what its open layer has object ids for.

Always holds:
- Every layer that this holder or the next may write to has at least `Attached.capacity`.
- That capacity rises only under the lock on the whole map, which a snapshot holds from the choice
  of its next layer on.
"""

from __future__ import annotations

from dataclasses import replace

from sheepfs.core.geometry import capacity_for, capacity_of
from sheepfs.volume.attached import Attached
from sheepfs.volume.capture import Captured, capture


async def widen(held: Attached, size: int) -> None:
    """Raise the capacity to `size` bytes, if need be by freezing the open layer.

    Raises: LetGoError, SheepError.
    """

    async def begin(open_layer: int) -> tuple[int, int]:
        return await held.attachment.add_next(open_layer, max(size, held.capacity)), 0

    async def commit(captured: Captured) -> None:
        await held.attachment.commit(lambda record: replace(record, layer=captured.layer, next=0))
        held.granted = capacity_for(size)

    async with held.whole_map():
        if size <= capacity_of(held.open_layer) and not held.has_unused_next:
            held.granted = capacity_for(size)
            return
    await capture(held, begin, commit)
