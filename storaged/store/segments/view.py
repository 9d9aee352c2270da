"""The store's side of its view (sheepfs.core.segment_view), by which mounts read its files.

Always holds:
- A record that is shown gets a new position in the step in which a row changes it, even if its
  bytes stay the same. So while a position lasts, no block that it names is changed or reused (S5).
- An address is busy from before a record shows it until its content is in place (S8).
- The view is locked for as long as this store is open, and no longer.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import secrets
from array import array
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from itertools import chain

from sheepfs.core import segment_view as layout
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.segment_view import BUSY, BUSY_SIZE, ENTRY, PLACED_SIZE, WAYS, positions_in
from sheepfs.kernels.node_commits import ViewLease
from sheepfs.runtime import syscalls
from storaged.store.segments.cache import ColdError
from storaged.store.segments.keys import KEY, RECORD
from storaged.store.segments.lookup import slots_in
from storaged.store.segments.record import FIRST_PAGE, PAGE_SLOTS
from storaged.store.segments.state import State


class _Shelf:
    """Writes one shelf. The order of its stores is what readers rely on."""

    def __init__(self, memory: mmap.mmap, words: memoryview, place: layout.Shelf) -> None:
        self._memory = memory
        self._words = words
        self._place = place
        self.head = array("Q", [place.size])
        """Has the position of the next entry. The commit lane changes it too."""
        self.clear()

    def clear(self) -> None:
        self._words[self._place.oldest] = self.head[0]

    def among(self, keys: Iterable[int]) -> list[int]:
        """Return those keys that have an entry."""
        words, (oldest, table, buckets, _, _), found = self._words, self._place, []
        for key in keys:
            at = table + key % buckets * 2 * WAYS
            there = words[at : at + WAYS].tolist()
            if key in there and words[at + WAYS + there.index(key)] >= words[oldest]:
                found.append(key)
        return found

    def put(self, key: int, content: bytes | None) -> None:
        """Add or replace an entry, in place of the oldest ones; None removes it."""
        words, (oldest, table, buckets, ring, size), position = self._words, self._place, 0
        if content is not None:
            length, position = ENTRY.size + len(content), self.head[0]
            if position % size + length > size:
                position += -position % size
            self.head[0] = position + length
            words[oldest] = max(words[oldest], position + length - size)
            start = ring + position % size
            self._memory[start : start + length] = ENTRY.pack(key, len(content)) + content
        at = table + key % buckets * 2 * WAYS
        keys, ages = words[at : at + WAYS].tolist(), words[at + WAYS : at + 2 * WAYS].tolist()
        at += keys.index(key) if key in keys else ages.index(min(ages))
        words[at], words[at + WAYS] = key, position


class View:
    """It takes no memory, and costs rows nothing, until it is open and shows something.

    Attributes:
        address: tells a program on this host how to open it. Empty while it is not open.
        is_showing: mounts may rely on it, so it must `follow` every row.
    """

    def __init__(self, state: State) -> None:
        self.address: dict[str, object] = {}
        self.is_showing = False
        self._state = state

    def open(self) -> None:
        """Make the shared memory, unless it exists. Raises OSError."""
        if self.address:
            return
        name = f"sheepfs-view-{secrets.token_hex(8)}"
        self._fd = fd = syscalls.memfd_create(
            name, syscalls.MFD_CLOEXEC | syscalls.MFD_ALLOW_SEALING
        )
        try:
            os.ftruncate(fd, layout.SIZE)
            os.fchmod(fd, 0o400)
            fcntl.fcntl(fd, syscalls.F_ADD_SEALS, syscalls.F_SEAL_SHRINK)
            fcntl.flock(fd, fcntl.LOCK_EX)
            self._memory = mmap.mmap(fd, layout.SIZE)
        except OSError:
            os.close(fd)
            raise
        self.address = {"layout": layout.LAYOUT, "pid": os.getpid(), "fd": fd, "name": name}
        self._words = memoryview(self._memory).cast("Q")
        self._words[layout.SPAN] = self._state.files.span
        self._records = _Shelf(self._memory, self._words, layout.RECORDS)
        self._pages = _Shelf(self._memory, self._words, layout.PAGES)
        self._marks = 0
        self.lease = ViewLease(self._publish, self._memory, self._records.head)

    def close(self) -> None:
        """End it for all readers."""
        if not self.address:
            return
        self.address = {}
        self.clear()
        os.close(self._fd)
        self._words.release()
        self._memory.close()

    def clear(self) -> None:
        """Show nothing any more."""
        if self.is_showing:
            self._records.clear()
            self._pages.clear()
            self.is_showing = False

    def show(self, epoch: int, ranges: Collection[tuple[int, int, int]]) -> list[int]:
        """Show what leads to each (oid, offset, length), as far as that is in memory.

        A range of (oid, 0, 0) shows only the record.
        The caller clears the view when its epoch changes.

        Returns:
            The objects that the view lacked before.
        """
        state = self._state
        if not self.is_showing or self._marks > 2 * len(state.cache.unwritten):
            self._mark_anew()
        self.is_showing, self._words[layout.EPOCH] = True, epoch
        shown = set(self._records.among([each[0] for each in ranges]))
        for oid, offset, length in ranges:
            if oid in shown and not length:
                continue
            with suppress(ColdError, SheepError):
                if value := state.index.get(KEY.pack(RECORD, 0, 0, oid)):
                    slots = slots_in(value)
                    if oid not in shown:
                        self._records.put(oid, slots)
                    self._show_pages(slots, offset, length)
        return [oid for oid, _, _ in ranges if oid not in shown]

    def _show_pages(self, slots: bytes, offset: int, length: int) -> None:
        has, covered = positions_in(len(slots)).unpack(slots), PAGE_SLOTS * BLOCK_SIZE
        for number in range(offset // covered, -(-(offset + length) // covered)):
            if (position := FIRST_PAGE + number) in has:
                page = layout.SLOT.unpack_from(slots, has.index(position) * PLACED_SIZE + 2)
                if not self._pages.among(page[:1]):
                    self._pages.put(page[0], self._state.cache.get(page))

    def follow(
        self, puts: Mapping[bytes, bytes], pages: Mapping[int, bytes], *blocks: Iterable[int]
    ) -> None:
        """Take the effects of accepted rows, with the addresses that they are going to write."""
        addresses = list(chain(*blocks))
        self._marks += len(pages) + len(addresses)
        self._publish(puts, pages, addresses)

    def count_marks(self, count: int) -> None:
        """Note how many addresses the commit lane has marked as busy."""
        self._marks += count

    def _publish(
        self, puts: Mapping[bytes, bytes], pages: Mapping[int, bytes], blocks: Iterable[int]
    ) -> None:
        memory = self._memory
        for address in chain(pages, blocks):
            memory[BUSY + address % BUSY_SIZE] = 1
        # As a number, the key of an object's record is its id, and every other key is larger.
        shown = self._records.among(map(int.from_bytes, puts))
        if pages:
            # The shelf may have a former page of the same address.
            for address in pages if shown else self._pages.among(pages):
                self._pages.put(address, pages[address])
        for oid in shown:
            value = puts[KEY.pack(RECORD, 0, 0, oid)]
            self._records.put(oid, slots_in(value) if value else None)

    def _mark_anew(self) -> None:
        busy, unwritten = bytearray(BUSY_SIZE), self._state.cache.unwritten
        for address in unwritten:
            busy[address % BUSY_SIZE] = 1
        self._memory[BUSY : BUSY + BUSY_SIZE] = busy
        self._marks = len(unwritten)
