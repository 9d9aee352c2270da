"""Copying a range from one VDI to another: whole objects are shared, the rest is copied.

Always holds:
- Only objects of frozen layers are shared; a source that still writes to an object in the range is
  frozen first.
- The target's map is marked as building until it is stored. Then the source's record is checked
  again. If the source is gone, the mark has expired or etcd does not answer, the sharing is undone,
  since reclaim may not have seen it (docs/internals/snapshots.md).
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import takewhile

import trio

from sheepfs.cluster.attachments import Attachments
from sheepfs.cluster.layer_transactions import ABANDON_S, LayerTransactions
from sheepfs.core.backend import OpenVolume
from sheepfs.core.errors import (
    ReadOnlyError,
    RetryableError,
    SheepError,
    UnreachableError,
    UsageError,
    VdiNotFoundError,
)
from sheepfs.core.geometry import MAX_VDI_SIZE, OBJECT_SIZE, capacity_of, copies_of
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.store import leased
from sheepfs.metadata.transactions import Draft, patiently
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.volume.frozen import FrozenVolume
from sheepfs.volume.mapping import drop, replace_map, share
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

COPY_AT_ONCE = 16 << 20
"""Bytes really copied by one call: the caller asks again for the rest."""

SHARE_AT_ONCE = 4096
"""Objects shared by one call, 16 GiB: sharing all of a large disk would hold up every VM."""

Source = Volume | FrozenVolume


class RangeCopies:
    """Copies ranges for one mount.

    Args:
        freeze: freezes every layer that a VDI's map names, wherever the VDI is held.
    """

    def __init__(
        self,
        catalog: Catalog,
        attachments: Attachments,
        transactions: LayerTransactions,
        freeze: Callable[[int], Awaitable[None]],
    ) -> None:
        self._catalog = catalog
        self._attachments = attachments
        self._transactions = transactions
        self._freeze = freeze
        self._sharing = trio.Lock()
        """Serializes sharing, since a map has only one `building/` key."""

    async def copy(
        self, source: OpenVolume, source_offset: int, target: OpenVolume, target_offset: int,
        length: int,
    ) -> int:  # fmt: skip
        """See `sheepfs.core.backend.Namespace.copy_range`."""
        length = min(length, source.size - source_offset)
        if length <= 0:
            return 0
        if target.read_only or not isinstance(target, Volume):
            raise ReadOnlyError("a snapshot cannot be changed")
        if target_offset + length > MAX_VDI_SIZE:
            raise UsageError(f"a disk has at most {MAX_VDI_SIZE} bytes")
        if source is target and abs(source_offset - target_offset) < length:
            raise UsageError("the ranges overlap")
        await target.attach()
        if source_offset == target_offset and source is not target:
            assert isinstance(source, Volume | FrozenVolume)
            head = -source_offset % OBJECT_SIZE
            if head:
                length = min(length, head)
            elif done := await self._share(source, target, source_offset, length):
                return done
        return await _copy(source, source_offset, target, target_offset, min(length, COPY_AT_ONCE))

    async def _share(self, source: Source, target: Volume, offset: int, length: int) -> int:
        """Share whole objects from `offset` on; return the bytes shared, which may be 0."""
        end = offset + length
        first, last = offset // OBJECT_SIZE, end // OBJECT_SIZE
        if end % OBJECT_SIZE and end == source.size and target.size <= end:
            # Beyond the end an object is zeros: it may be shared whole.
            last += 1
        last = min(last, first + SHARE_AT_ONCE)
        if first == last or not await self._join_family(target, source):
            return 0
        async with self._taking_over(target) as finish:
            entries = await self._frozen_entries(source, first, last)
            # Objects with fewer copies than the target shows have to be really copied.
            layers, copies = set(entries.values()) - {0}, target.record.copies
            entries = _before(entries, {each for each in layers if copies_of(each) < copies})
            if not entries:
                return 0
            size = min(end, (first + len(entries)) * OBJECT_SIZE)
            replaced = await target.as_holder(lambda held: share(held, entries, size))
            try:
                await completion(target.flush)
                await patiently(partial(self._check_exists, source))
                await patiently(finish)
            except SheepError:
                await target.as_holder(lambda held: share(held, replaced, target.size))
                raise
        await target.as_holder(lambda held: drop(held, replaced))
        return size - offset

    @asynccontextmanager
    async def _taking_over(self, target: Volume) -> AsyncIterator[Callable[[], Awaitable[None]]]:
        """Let a VDI that is held here take over what other maps name; reclaim waits meanwhile.

        Yields a function to call once the map is stored. That raises LeaseGoneError if reclaim may
        not have waited the whole time.
        """
        layer, store = target.record.map, self._catalog.store
        async with self._sharing, leased(store) as lease:
            await self._catalog.layers.begin_sharing(layer, lease)
            try:
                yield partial(self._catalog.layers.end_sharing, layer, target.record.id)
            finally:
                with trio.move_on_after(ABANDON_S, shield=True):
                    try:
                        await store.revoke(lease)
                    except UnreachableError as error:
                        log.info("reclaim waits until lease %x ends: %s", lease, error)

    async def _check_exists(self, source: Source) -> None:
        """Make sure that a VDI or snapshot is still there, if only in the trash.

        Raises:
            VdiNotFoundError: it is gone for good.
        """
        if isinstance(source, FrozenVolume):
            return await self._catalog.snapshots.demand(source.record, Draft(self._catalog.store))
        try:
            await self._catalog.vdis.find(source.record.id)
        except VdiNotFoundError:
            trashed = self._catalog.keys.trashed(source.record.id)
            if await self._catalog.store.get(trashed) is None:
                raise

    async def _join_family(self, target: Volume, source: Source) -> bool:
        """Return whether two may share objects; an empty target joins the source's family."""
        old, other = target.record, source.record
        if old.device_class and (old.device_class != other.device_class or other.is_moving):
            return False  # Shared objects would stay on the drives of the source.
        if old.family == other.family:
            return True
        if not target.is_empty:
            return False
        async with self._transactions.new_layers() as layers:
            size = max(old.size, target.size, source.size)
            (layer,) = await layers.make(old.id, other.family, other.pool, size=size)

            async def make(replicator: Replicator) -> None:
                """A map without any entry is not stored."""

            async def more(draft: Draft) -> None:
                await self._catalog.layers.finish(layer, draft)
                draft.put(self._catalog.keys.reclaim_family(old.family))

            def joined(found: VdiRecord) -> VdiRecord:
                if found.size > capacity_of(layer):
                    raise RetryableError(f"{target.name} has grown meanwhile: copy again")
                return dataclasses.replace(
                    found, layer=layer, next=0, map=layer, maps=0, family=other.family,
                    copies=other.copies, allocated=0, parent=other.id, is_moving=other.is_moving,
                    postponed_pool=0, move_problem="",
                )  # fmt: skip

            commit = partial(self._transactions.commit_map, target, joined, more)
            await target.as_holder(lambda held: replace_map(held, make, commit))
        return True

    async def _frozen_entries(self, source: Source, first: int, last: int) -> dict[int, int]:
        """Return index -> layer for sharing, from `first` on, as far as all are frozen."""
        if isinstance(source, FrozenVolume):
            return await source.entries(first, last)
        vdi = source.record.id
        if source.attachment is None and await self._attachments.is_held(vdi):
            await self._freeze(vdi)
        entries = await self._entries_until_open(source, first, last)
        # A crashed holder's side layer is frozen before its replicas are equal. A freeze waits.
        may_differ = source.is_resyncing and source.record.has_move
        if may_differ or len(entries) < last - first:
            await self._freeze(vdi)
            entries = await self._entries_until_open(source, first, last)
        return entries

    async def _entries_until_open(self, source: Volume, first: int, last: int) -> dict[int, int]:
        # A map from before the freeze may name objects that the holder has deleted since.
        await source.look_again()
        opened = await self._open_layers(source)
        entries = await source.entries(first, last)
        # During a move, a write may open a side layer at any time.
        return _before(entries, opened | await self._open_layers(source))

    async def _open_layers(self, source: Volume) -> set[int]:
        if source.attachment is None:
            _, record, _ = await self._catalog.vdis.find(source.record.id)
        else:
            record = source.attachment.record
        return {record.layer, record.next, source.open_layer} - {0}


def _before(entries: dict[int, int], layers: set[int]) -> dict[int, int]:
    """Return the entries, in order, up to the first that belongs to one of these layers."""
    return dict(takewhile(lambda entry: entry[1] not in layers, entries.items()))


async def _copy(
    source: OpenVolume, source_offset: int, target: Volume, target_offset: int, length: int
) -> int:
    """Copy bytes, piece by piece; holes stay holes."""
    position, end = source_offset, source_offset + length
    while position < end:
        data = await source.seek_data(position)
        start = min(end, end if data is None else data)
        if start > position:
            await _clear(target, target_offset + position - source_offset, start - position)
            position = start
        if position < end:
            stop = min(await source.seek_hole(position), end, position + OBJECT_SIZE)
            piece = await read_bytes(source, position, stop - position)
            at = target_offset + position - source_offset
            await completion(partial(target.write, at, piece))
            position = stop
    return length


async def _clear(target: Volume, offset: int, length: int) -> None:
    """Make a range a hole; the file grows over it."""
    if offset < target.size:
        await target.punch(offset, min(length, target.size - offset))
    if offset + length > target.size:
        await target.resize(offset + length)
