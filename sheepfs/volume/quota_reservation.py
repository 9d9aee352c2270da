"""Reserving room in a folder's quota before an attached disk grows.

A holder changes the size in memory, and a flush saves it later. That is too late for a refusal, so
the holder first raises the record's `reserved_size`, in a transaction that quotas check.

Always holds:
- No flush or detach is checked, no write within the disk's size, and no growth of a small file.
- Neither are QEMU's writes beyond the end: a guest causes them by writing to a qcow2 disk.
- Once the holder knows of a quota, one resize runs at a time, and appends that need the reservation
  wait for it. Otherwise a truncation could give back room that another growth relies on.
- A reservation ends with the next detach, by whichever holder.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import trio

from sheepfs.core.errors import QuotaExceededError, SheepError
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.attach import Attachment
from sheepfs.metadata.store import PATIENCE_S
from sheepfs.metadata.transactions import Draft
from sheepfs.volume.recording import LiveRecord
from sheepfs.volume.write_gate import WriteGate

MOST_AHEAD_BYTES = 64 << 20
"""How far a file that is appended to reserves ahead, so that few writes wait for etcd."""
SMALL_FILE_BYTES = 512 << 10
"""Any file may grow to this size: swtpm resizes or rewrites a TPM's state while its VM runs."""
ASK_AGAIN_S = 0.5
"""How long a write waits to learn whether its file has come under a quota."""


class QuotaReservation:
    """The reservation of one attach.

    Attributes:
        is_written_by_qemu: returns whether QEMU has locked the disk for writing.
    """

    def __init__(self, attachment: Attachment, live: LiveRecord, gate: WriteGate) -> None:
        self._attachment = attachment
        self._quotas = attachment.quotas
        self._live = live
        self._gate = gate
        may_be_limited = self._quotas is not None and self._quotas.were_seen
        self._free_until = 0 if may_be_limited else live.size + MOST_AHEAD_BYTES
        """No quota applied when last asked, so writes may grow it to this size without asking."""
        self._turn = trio.Lock()
        self._is_resizing = False
        self.is_written_by_qemu: Callable[[], bool] = lambda: False

    def start(self, nursery: trio.Nursery) -> None:
        """Ask now whether a quota applies, so that other files can grow without etcd (I10)."""
        if not self._free_until:
            nursery.start_soon(self._ask_early)

    async def _ask_early(self) -> None:
        with trio.move_on_after(PATIENCE_S), suppress(SheepError):
            async with self._turn:
                if not await self._is_limited():
                    self._free_until = self._live.size + MOST_AHEAD_BYTES

    @property
    def may_apply(self) -> bool:
        """Whether a quota applied when last asked, or the answer has yet to come."""
        return not self._free_until

    def admits_write(self, end: int) -> bool:
        """Return whether a write may grow the disk to `end` bytes without `reserve_for_write`."""
        if self._is_exempt_write(end):
            return True
        return end <= self._attachment.record.reserved_size and not self._is_resizing

    def _is_exempt_write(self, end: int) -> bool:
        if self._quotas is None or end <= self._free_until:
            return True
        return end <= SMALL_FILE_BYTES or self.is_written_by_qemu()

    async def reserve_for_write(self, end: int) -> None:
        """Reserve `end` bytes, and some more if there is room. Raises like `resizing`."""
        if self._quotas is None or self.admits_write(end):
            return
        async with self._turn:
            if self.admits_write(end):
                return
            room_bytes = None
            if not self._free_until or await self._has_become_limited():
                room_bytes = await self._quotas.room_bytes(await self._name())
            if room_bytes is None:
                self._free_until = end + MOST_AHEAD_BYTES
                return
            self._free_until = 0
            # Leave half of what remains to the folder's other writers.
            spare_bytes = (self._attachment.record.charged_size + room_bytes - end) // 2
            if spare_bytes > 0:
                with suppress(QuotaExceededError):
                    return await self._raise_to(end + min(end, spare_bytes, MOST_AHEAD_BYTES))
            await self._raise_to(end)

    @asynccontextmanager
    async def resizing(self, size: int) -> AsyncIterator[None]:
        """Keep room for the disk to have `size` bytes, while the block cuts or grows it.

        Raises:
            QuotaExceededError: there is none.
            LetGoError: the disk was released meanwhile.
            SheepError: see `Attachment.save`.
        """
        if self._free_until and await self._needs_room(size):
            self._free_until = 0
        try:
            if self._free_until and not self._attachment.record.reserved_size:
                yield
            else:
                async with self._turn, self._reserving(size):
                    yield
        finally:
            self._free_until = min(self._free_until, self._live.size + MOST_AHEAD_BYTES)

    @asynccontextmanager
    async def _reserving(self, size: int) -> AsyncIterator[None]:
        """Reserve `size` bytes, and give room back if the block fails or cuts the disk."""
        old_size, old_reserved = self._live.size, self._attachment.record.reserved_size
        if await self._needs_room(size):
            await self._raise_to(size)
        self._is_resizing = True
        try:
            yield
        except SheepError:
            # Unless the cut was made, earlier appends may still be in flight.
            await self._lower_to(size if self._live.size < old_size else old_reserved)
            raise
        else:
            if self._live.size < old_size:
                await self._lower_to(size)  # The cut has waited for earlier appends.
        finally:
            self._is_resizing = False

    async def _needs_room(self, size: int) -> bool:
        is_covered = size <= max(self._live.size, self._attachment.record.reserved_size)
        return size > SMALL_FILE_BYTES and not is_covered and await self._is_limited()

    async def _is_limited(self) -> bool:
        if self._quotas is None or not await self._quotas.exist():
            return False
        return await self._quotas.limits_size(await self._name())

    async def _has_become_limited(self) -> bool:
        """Without an answer, assume that it has not: writes go on while etcd is away (I10)."""
        with trio.move_on_after(ASK_AGAIN_S), suppress(SheepError):
            return await self._is_limited()
        return False

    async def _lower_to(self, size: int) -> None:
        """Give back unused room beyond `size`, or else leave that to the detach."""
        kept = max(size, self._live.size)
        if self._attachment.record.reserved_size > kept:
            with suppress(SheepError):
                await self._attachment.save(lambda record: replace(record, reserved_size=kept))

    async def _raise_to(self, size: int) -> None:
        def raised(record: VdiRecord) -> VdiRecord:
            return replace(record, reserved_size=max(size, record.reserved_size))

        async def charge(draft: Draft) -> None:
            draft.charge(await self._name(), adds_snapshots=False)

        self._gate.check()
        try:
            await self._attachment.save(raised, charge)
        except SheepError:
            self._gate.check()  # After a detach, the caller attaches the disk again and repeats.
            raise

    async def _name(self) -> str:
        return await self._attachment.catalog.names.shown(self._attachment.vdi)
