"""State that must survive a process: a JSON document in memory that outlives it.

The memory is an anonymous file (memfd_create(2)). Whoever has its descriptor, or gets it from
another process (sheepfs.mount.keeper), can resume where the last process stopped, even after a
crash. In front of the document, the file has the mount's write cache, and on some kernels its
unanswered requests.

Always holds:
- A change is one record, written by one call: after a SIGKILL it is there as a whole or not at all.
- What is not needed any more is freed, so the file stays as small as the document.
- A process of an earlier version may have served in between. If it knew nothing of the write cache,
  the cache's contents are older than its writes, and are dropped. If it knew nothing of the disks'
  state machines, they are derived from what it did write. If it knew nothing of the flush marks,
  they are cleared.
Source: docs/internals/holding.md has the format.
"""

from __future__ import annotations

import ctypes
import json
import mmap
import os
import struct
from collections.abc import Mapping
from typing import Any

from sheepfs.core.errors import UsageError
from sheepfs.runtime import syscalls
from sheepfs.runtime.hold_table import FILES, HoldTable
from sheepfs.runtime.hold_table import HELD as HELD
from sheepfs.runtime.write_cache import WriteCache

VERSION = 3
"""2: the state machines of disks. 3: cached first writes. Version 1 has no number in its file."""
_SERVING_VERSION = 2
"""The number until `leave`: a successor checks it before it asks this process to flush."""
REQUESTS_VERSION = 1
"""Of the memory for requests. It has a number of its own: who does not know it can still serve."""
CLUSTER = "cluster"
"""The key of the mount's cluster: its `id` and `name`. Older versions keep it, but never set it."""
TIMELINE = "timeline"
"""The document's key for the timeline on which the mount's files were opened."""
Document = dict[str, Any]
MergePatch = Mapping[str, Any]

_START = struct.Struct("<Q")
"""Offset of the first valid record, stored at the start of the file."""
_END = 1
"""Index of the next word: where the last record ends, or will. Older versions do not set it."""
_VERSION, _VERSION_END = 2, 3
"""Indexes of two more: the version, and where the last record ends that this version wrote."""
_REQUESTS_VERSION = 4
"""Index of the next word: the version of the memory for requests; 0 if there is none."""
_MARKS_END = 5
"""Index of the next word: where the last record ends of a process that keeps the flush marks."""
_MARKS = slice(64, 4096)
"""The bytes of the flush marks, a u32 each."""
_CACHE = mmap.PAGESIZE
"""Where the write cache begins."""
CACHE_SIZE = 16 << 20
_RECORDS = _CACHE + CACHE_SIZE
"""Records begin here or later; those of earlier versions did not."""
REQUESTS_SIZE = 8 << 30
"""Address space for requests, between the cache and the records. Only what is used takes memory."""
SLACK = 1 << 20
"""Bytes of records that are kept beyond twice the document."""
_PUNCH_HOLE = 0x02 | 0x01
_encode = json.JSONEncoder(separators=(",", ":")).encode
_libc = ctypes.CDLL(None, use_errno=True)


class Journal:
    """A document, and the file that has its changes.

    Args:
        file: from `create_file`, possibly in another process; -1 to keep nothing, for programs
            without a successor.

    Attributes:
        document: as it is now; only `change` changes it.
        writes: the write cache.
        holds: who holds each disk, and what each open file may do.

    Raises:
        UsageError: the file is of a newer version; it is left as it is.
    """

    def __init__(self, file: int = -1) -> None:
        self.file = file
        self.document: Document = {}
        self._start = self._end = self._limit = _RECORDS
        self._places = memoryview(bytearray(64)).cast("Q")
        self._marks = memoryview(b"").cast("I")
        self._requests: mmap.mmap | None = None
        """Never closed: that would drop the process's lock on the file."""
        self.writes = WriteCache()
        self.holds = HoldTable(self.change)
        if file >= 0:
            check_version(file)
            self._read()
            memory = memoryview(mmap.mmap(file, _RECORDS))
            self._places = memory[:_CACHE].cast("Q")
            self.writes = WriteCache(memory[_CACHE:])
            if self._end > self._places[_END]:
                self.writes.forget_all()
            self._marks = memory[_MARKS].cast("I")
            if self._end != self._places[_MARKS_END]:
                memory[_MARKS] = bytes(self._marks.nbytes)
            self._places[_END] = self._places[_MARKS_END] = self._end
            self._restart_holds()

    def _restart_holds(self) -> None:
        places = self._places
        if self._end > places[_VERSION_END]:
            places[_VERSION] = 0  # Until the migration is complete.
        self.holds.restart(self.document, is_current=places[_VERSION] >= _SERVING_VERSION)
        places[_VERSION_END] = self._end
        places[_VERSION] = _SERVING_VERSION
        # Whoever uses volumes without a mount has no machines, and resumes all that it held.
        if "owner" in self.document or FILES in self.document:
            for vdi in map(int, list(self.document.get(HELD, ()))):
                if not self.holds[vdi].resumes:
                    self.forget_held(vdi)

    def leave(self) -> None:
        """The process ends: have versions refuse the journal that would lose writes. Any thread."""
        if self.writes.has_firsts():
            self._places[_VERSION] = VERSION

    def forget_held(self, vdi: int) -> None:
        """Leave nothing that was written to a VDI to a later attach."""
        self.writes.forget(vdi)
        self.change({HELD: {str(vdi): None}})

    def flush_mark(self, vdi: int) -> memoryview:
        """Return a word that its holder sets to the VDI's id while no write is unflushed.

        It changes twice in each commit, and records would be too slow for that. If all words are
        taken, the word is not in the file, so the next process assumes unflushed writes.
        """
        held = self.document.get(HELD, {})
        number = held.get(str(vdi), {}).get("mark")
        if number is None:
            taken = {each.get("mark") for each in held.values()}
            number = next((n for n in range(len(self._marks)) if n not in taken), None)
            if number is None:
                return memoryview(bytearray(4)).cast("I")
            self._marks[number] = 0
            self.change({HELD: {str(vdi): {"mark": number}}})
        return self._marks[number : number + 1]

    def request_memory(self) -> mmap.mmap:
        """Return the memory for `sheepfs.mount.unanswered`; the first call makes room for it."""
        if not self._places[_REQUESTS_VERSION]:
            # No version touches what lies between the cache and the first record.
            self._end = max(self._end, _RECORDS + REQUESTS_SIZE)
            self._shorten()
            self._punch(_RECORDS, _RECORDS + REQUESTS_SIZE)
            self._places[_REQUESTS_VERSION] = REQUESTS_VERSION
        if self._requests is None:
            self._requests = mmap.mmap(self.file, REQUESTS_SIZE, offset=_RECORDS)
            self._requests.madvise(mmap.MADV_DONTDUMP)  # A core dump would fill all of it.
        return self._requests

    def _read(self) -> None:
        """Read what is there."""
        header = os.pread(self.file, _START.size, 0)
        if not header:
            header = _START.pack(_RECORDS)
            os.pwrite(self.file, header, 0)
            os.ftruncate(self.file, _RECORDS)
        (self._start,) = _START.unpack(header)
        whole = _whole_records(self.file, self._start)
        self.document = _replay(whole)
        self._end = max(self._start + len(whole), _RECORDS)
        os.ftruncate(self.file, self._end)
        self._limit = self._end + SLACK
        if self._start < _RECORDS:
            self._shorten()  # Make room for the write cache.

    def change(self, change: MergePatch) -> None:
        """Merge into the document: None removes a key (JSON Merge Patch, RFC 7386)."""
        _merge(self.document, change)
        if self.file >= 0:
            self._append(change)
            if self._end > self._limit:
                self._shorten()

    def _append(self, record: MergePatch) -> None:
        data = _encode(record).encode() + b"\n"
        places = self._places
        places[_END] = places[_VERSION_END] = places[_MARKS_END] = self._end + len(data)
        os.pwrite(self.file, data, self._end)
        self._end += len(data)

    def _shorten(self) -> None:
        """Compact the journal into a single record."""
        former, start = self._start, self._end
        self._append(self.document)
        # Until this is written the former records count, and the new one changes nothing.
        os.pwrite(self.file, _START.pack(start), 0)
        self._start = start
        self._limit = self._end + (self._end - start) + SLACK
        self._punch(former, start)

    def _punch(self, start: int, end: int) -> None:
        _libc.fallocate(self.file, _PUNCH_HOLE, ctypes.c_int64(start), ctypes.c_int64(end - start))


def check_version(file: int) -> None:
    """Raise UsageError if this process cannot take over a journal."""
    words = memoryview(os.pread(file, 40, 0).ljust(40, b"\0")).cast("Q")
    # Before there was a write cache, records began right after the first word.
    if words[0] < _RECORDS:
        return
    for what, version, known in (
        ("journal", words[_VERSION], VERSION),
        ("list of requests", words[_REQUESTS_VERSION], REQUESTS_VERSION),
    ):
        if version > known:
            raise UsageError(
                f"the mount's {what} has version {version}, and this sheepfs knows up to {known}:"
                " start the newer one again, or stop the mount first"
            )


def position(file: int) -> tuple[int, int, bytes]:
    """Return a value that changes whenever another process changes its journal's document."""
    status = os.fstat(file)  # The header names a record before it is written; the size does not.
    return status.st_ino, status.st_size, os.pread(file, 2 * _START.size, 0)


def peek(file: int) -> Document:
    """Return the document of a journal that another process may be writing; nothing is changed."""
    while True:
        header = os.pread(file, _START.size, 0)
        records = _whole_records(file, *_START.unpack(header)) if header else b""
        # The writer frees records only after it has moved the start beyond them.
        if os.pread(file, _START.size, 0) == header:
            return _replay(records)


def _whole_records(file: int, start: int) -> bytes:
    size = 0
    if os.fstat(file).st_size > start:
        # Behind a hole is the copy of a process that was killed while it moved the records.
        size = os.lseek(file, start, os.SEEK_HOLE) - start
    records = os.pread(file, size, start)
    # A killed writer may have left a partial record after the last newline.
    return records[: records.rfind(b"\n") + 1]


def _replay(records: bytes) -> Document:
    document: Document = {}
    for record in records.splitlines():
        _merge(document, json.loads(record))
    return document


def create_file() -> int:
    """Make the file of an empty journal."""
    return syscalls.memfd_create("sheepfs-journal")


def _merge(document: Document, change: MergePatch) -> None:
    levels = [(document, change)]
    while levels:
        document, change = levels.pop()
        for key, value in change.items():
            if value is None:
                document.pop(key, None)
            elif isinstance(value, (dict, Mapping)):  # The check for an abstract class is slow.
                levels.append((document.setdefault(key, {}), value))
            else:
                document[key] = value
