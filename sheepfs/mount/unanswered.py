"""Requests without a reply, kept for the next process: Linux before 6.9 cannot resend them.

The kernel writes each request straight into memory that outlives the process. If it has no reply
by the time the next one is read, it is copied to a slot.

Always holds:
- From the moment the kernel hands a request over until it has taken the reply, the whole request
  is in the receive buffer or in a slot.
- A slot counts once it has a length. That is written last, by one instruction.
- Only the kernel knows whether a reply has arrived, so it is asked before anything is repeated. A
  process may die right after a reply, and an earlier version may have served in between: a write
  that is repeated then would cover newer data.
- A slot keeps its size and some memory. So after a long queue, all slots are removed once all are
  free.
Source: docs/internals/holding.md has the format.
"""

from __future__ import annotations

import ctypes
import logging
import mmap
from collections import defaultdict
from collections.abc import Callable

from sheepfs.mount import protocol

log = logging.getLogger(__name__)

SLOTS_AT = 2 << 20
"""Where the slots begin; the receive buffer comes first."""
WARM_BYTES = 16 << 20
"""Free slots of one size keep this much memory. The others give theirs back, as a stalled disk may
have filled gigabytes."""
_HEADER = 16
"""Bytes of a slot before its request: its size, and the request's length."""
_SPARE = 128
"""A slot has a power of two for a write's data, and this for all headers."""
_address = protocol.IN_ADDRESS.unpack_from
_libc = ctypes.CDLL(None)


class Unanswered:
    """The requests that the kernel has handed over and has no reply to.

    Args:
        memory: zeros, or as another process has left it. Call `recover` before `receive`.

    Attributes:
        buffer: where `receive` puts a request.
    """

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory
        self._bytes = memoryview(memory)
        self._words = self._bytes.cast("Q")
        self.buffer = self._bytes[: protocol.RECEIVE_BUFFER]
        self._buffered = 0
        """Number of the request in the buffer; 0 if it needs no slot."""
        self._places: dict[int, int] = {}
        """Number of a request -> its slot."""
        self._warm: defaultdict[int, list[int]] = defaultdict(list)
        self._cold: defaultdict[int, list[int]] = defaultdict(list)
        """Size -> free slots, with and without memory."""
        self._end = SLOTS_AT
        self._slots = 0
        self._is_full = False
        _pin(self.buffer)

    @property
    def used_bytes(self) -> int:
        """Room that slots take, free ones included."""
        return self._end - SLOTS_AT

    def recover(self, is_pending: Callable[[int], bool]) -> list[bytes]:
        """Return what earlier processes left unanswered, oldest first; it stays until `forget`.

        Args:
            is_pending: whether the kernel waits for the reply to the request of this number.
        """
        found: dict[int, bytes] = {}
        while self._end < len(self._bytes) and (size := self._words[self._end // 8]):
            place, self._end = self._end, self._end + size
            self._slots += 1
            request = self._bytes[place + _HEADER :][: self._words[place // 8 + 1]]
            if request and is_pending(unique := _address(request)[1]):
                self._places[unique] = place
                found[unique] = bytes(request)
            else:
                self._free(place)
        length, op, unique, *_ = protocol.IN_HEADER.unpack_from(self.buffer)
        if length and op not in protocol.NO_REPLY and unique not in found and is_pending(unique):
            self._buffered = unique
            found[unique] = bytes(self.buffer[:length])
        return [found[unique] for unique in sorted(found)]

    def receive(self, read: Callable[[memoryview], int | None], buffer: memoryview) -> int | None:
        """Return `read(buffer)`, once the last request is safe from being overwritten by it."""
        if self._buffered:
            self._keep(self._buffered)
            self._buffered = 0
        length = read(buffer)
        if length:
            op, unique, _ = _address(buffer)
            if op not in protocol.NO_REPLY:
                self._buffered = unique
        return length

    def forget(self, unique: int) -> None:
        """Drop a request that the kernel no longer waits for, if it is here."""
        if unique == self._buffered:
            self._buffered = 0
        elif place := self._places.pop(unique, 0):
            self._free(place)
            if self._slots > protocol.MAX_BACKGROUND and not self._places:
                self._remove_slots()

    def _remove_slots(self) -> None:
        # One system call, which no kill interrupts: nothing of the old slots stays behind new ones.
        self._memory.madvise(mmap.MADV_REMOVE, SLOTS_AT)
        self._warm.clear()
        self._cold.clear()
        self._end, self._slots, self._is_full = SLOTS_AT, 0, False

    def _keep(self, unique: int) -> None:
        length = protocol.IN_LENGTH.unpack_from(self.buffer)[0]
        size = _SPARE + (1 << max(length + _HEADER - _SPARE - 1, _SPARE - 1).bit_length())
        free = self._warm[size] or self._cold[size]
        if place := free.pop() if free else self._add_slot(size):
            self._bytes[place + _HEADER : place + _HEADER + length] = self.buffer[:length]
            self._words[place // 8 + 1] = length
            self._places[unique] = place

    def _add_slot(self, size: int) -> int:
        """Return the place of a new slot; 0 if there is no room."""
        place = self._end
        if place + size > len(self._bytes):
            if not self._is_full:
                log.error("too many requests wait: programs may hang if this process is killed")
            self._is_full = True
            return 0
        self._words[place // 8] = size
        self._end += size
        self._slots += 1
        return place

    def _free(self, place: int) -> None:
        self._words[place // 8 + 1] = 0
        size = self._words[place // 8]
        warm = self._warm[size]
        if len(warm) * size < WARM_BYTES:
            warm.append(place)
            return
        self._cold[size].append(place)
        start = -(-(place + _HEADER) // mmap.PAGESIZE) * mmap.PAGESIZE
        end = (place + size) // mmap.PAGESIZE * mmap.PAGESIZE
        if start < end:
            self._memory.madvise(mmap.MADV_REMOVE, start, end - start)


def _pin(buffer: memoryview) -> None:
    """Keep a buffer's pages mapped, as far as the limit on locked memory allows.

    The kernel maps no page for a process that is being killed; it fails the request with EIO.
    """
    buffer[:] = bytes(buffer)
    _libc.mlock(ctypes.byref(ctypes.c_char.from_buffer(buffer)), ctypes.c_size_t(len(buffer)))
