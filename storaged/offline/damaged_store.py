"""Reading a segment store whatever it has lost, also where a daemon refuses to start.

Always holds:
- No file stays open: a few full drives have more segments than a process has descriptors.
- What cannot be read is left out, and its file is named in `damage`.
- A record that the index no longer leads to is *guessed*: it may be old, deleted or damaged.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.withheld import is_intact
from storaged.store.disk import Disk, DiskHealth, read_around
from storaged.store.format import ZERO_BLOCK, block_sum
from storaged.store.rows import Slot
from storaged.store.segments import startup
from storaged.store.segments.cache import Cache, Reference
from storaged.store.segments.files import TABLES, Files, extents
from storaged.store.segments.index import Index
from storaged.store.segments.keys import KEY, RECORD, name_in, record_key
from storaged.store.segments.manifest import Manifest, Manifests
from storaged.store.segments.record import Record
from storaged.store.segments.ring import Ring
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Tasks
from storaged.store.segments.tree import CHILD, decode_node
from storaged.store.workers import Inline

_STEP = 256
_CACHED_PAGES = 256
_KEY_LENGTH = struct.pack("<I", KEY.size)


class DamagedStore:
    """Opening one reads the log and the index. Raises WrongClusterError for an unknown format.

    Attributes:
        names: of all records, in order.
        guessed: the values of those that are.
        may_be_behind: the log may have had more rows, for any record.
        damage: path -> what is wrong with it; it grows as more is read.
    """

    def __init__(self, disk: Disk) -> None:
        self._files = files = _Files(disk)
        self.damage = files.damage
        self.may_be_behind = False
        self._logged: dict[int, bytes] = {}
        self._has_lost_records = False
        self._open()
        root, changes = self._index.root, self._index.changes
        keys = self._keys(root[:2], root.height) if root.address else ()
        names = {name_in(key) for key in keys if key[0] == RECORD and key not in changes}
        names.update(name_in(key) for key, value in changes.items() if value and key[0] == RECORD)
        self.guessed = self._search() if self._has_lost_records else {}
        self.names = sorted(names.union(self.guessed))

    def record(self, name: int) -> Record | None:
        """Return a record, if one is known."""
        value = self._indexed(name) or self.guessed.get(name)
        return Record(name, value) if value else None

    def slots(self, record: Record) -> list[Slot]:
        """Return the slot of each block; `LOST_SLOT` for those of a lost page."""
        return record.table(self._pages)

    def read(self, slots: Mapping[int, Slot]) -> dict[int, memoryview]:
        """Return the data of some blocks, unchecked, without those that have none here."""
        stored: dict[int, bytes] = {}
        for start, end in extents({slot[0] for slot in slots.values()} - {0}):
            stored.update(enumerate(_split(self._files.read(start, end - start)), start))
        found = {}
        for number, (address, checksum, _) in slots.items():
            data = stored.get(address, ZERO_BLOCK)
            # An append that is lost may have put newer data in place.
            if address in self._logged and not is_intact(checksum, block_sum(data)):
                data = self._logged[address]
            if data != ZERO_BLOCK:  # Zeros are never stored, so these stand for a loss.
                found[number] = memoryview(data)
        return found

    def _open(self) -> None:
        files, tasks = self._files, Tasks(Inline(), self._files.health)
        try:
            manifest, self._has_root = Manifests(files).load(), True
        except CorruptError as error:
            manifest, self._has_root = Manifest(*Sizes()[:3], 0), False
            self.damage.setdefault("manifest", str(error))
        files.span, sizes = manifest.segment, Sizes(*manifest[:3])
        # Without bitmaps, no file is needed before it is read.
        state = State(files, tasks, sizes, manifest._replace(segments=(), tables=()), 0, time.time)
        self._pages = state.cache = _Pages(files, tasks)
        self._index = state.index = Index(state.cache, manifest.root)
        if self._has_root:
            ring = _Ring(files, sizes.log, manifest.nonce)
            self._logged.update(startup.replay(state, ring, manifest.tail)[2])
            if ring.problem:
                self.damage.setdefault("log", ring.problem)
            # The loss of the last append leaves no gap, and two blocks may be both its headers.
            self.may_be_behind = bool(ring.problem) or len(files.lost_in_log) > 1
        else:
            self.may_be_behind = self._has_lost_records = True

    def _indexed(self, name: int) -> bytes | None:
        """Return a record's value, which is empty if it is absent; None if that is unknown."""
        with suppress(CorruptError):
            return self._index.get(record_key(name)) if self._has_root else None
        return None

    def _keys(
        self, page: Reference, height: int, first: bytes = bytes([RECORD])
    ) -> Iterator[bytes]:
        try:
            keys, values = decode_node(self._files.load(*page))
        except CorruptError as error:
            self.damage["tables"] = str(error)
            self._has_lost_records |= first[0] == RECORD
            return
        if not height:
            yield from keys
            return
        for key, child in zip([first, *keys[1:]], values, strict=True):
            yield from self._keys(CHILD.unpack(child), height - 1, key)

    def _search(self) -> dict[int, bytes]:
        """Find the newest trace of each lost record: freed pages stay until they are used again."""
        found: dict[int, bytes] = {}
        for page in self._files.all_pages():
            for name, value in _records_in(page):
                if self._indexed(name) is None:
                    found[name] = max(found.get(name, value), value, key=_age)
        return found


def _age(value: bytes) -> tuple[int, int, int]:
    record = Record(0, value)
    return record.version, record.lineage, len(record.packs)  # Packing keeps the version.


def _records_in(page: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield what looks like a record in an unverified page."""
    items: Iterable[tuple[bytes, bytes]] = ()
    if page.startswith(_KEY_LENGTH, len(_KEY_LENGTH)):
        with suppress(struct.error):
            items = zip(*decode_node(page), strict=False)
    for key, value in items:
        with suppress(struct.error):
            if key == record_key(name := name_in(key)) and name:
                record = Record(name, value)
                if record.version and record.encode() == value:
                    yield name, value


def _split(data: bytes) -> list[bytes]:
    return [data[at : at + BLOCK_SIZE] for at in range(0, len(data), BLOCK_SIZE)]


class _Files(Files):
    """Its descriptors are only numbers for paths. What cannot be read is zeros."""

    def __init__(self, disk: Disk) -> None:
        super().__init__(disk, DiskHealth(), Sizes().segment, is_read_only=True)
        self.damage: dict[str, str] = {}
        self.lost_in_log: set[int] = set()
        self._paths: list[str] = []

    def open(self, path: str, create: bool = False) -> int:
        self._paths.append(path)
        return len(self._paths) - 1

    def open_segment(self, number: int, create: bool = False) -> None:
        raise FileNotFoundError  # This ends the search for files that are newer than the manifests.

    def read(self, address: int, count: int) -> bytes:
        self._reach(address)
        return super().read(address, count)

    def load(self, address: int, checksum: int, every_copy: bool = False) -> bytes | None:
        self._reach(address)
        return super().load(address, checksum, every_copy=True)  # So a missing twin is named.

    def read_file(self, fd: int, block: int, count: int) -> bytes:
        path = self._paths[fd]
        data, bad = self._read(path, block, count)
        if lost := [*bad, *range(len(data) // BLOCK_SIZE, count)]:
            self.damage.setdefault(path, "it has bad sectors" if bad else "it is cut short")
        if path == "log":
            self.lost_in_log.update(block + each for each in lost)
        return data.ljust(count * BLOCK_SIZE, b"\0")

    def all_pages(self) -> Iterator[bytes]:
        """Yield the pages of all table files, in use or not."""
        for name in sorted(self.disk.listdir("tables")):
            for block in range(0, self.span, _STEP):
                if not (data := self._read(f"tables/{name}", block, _STEP)[0]):
                    break
                yield from _split(data)

    def _reach(self, address: int) -> None:
        if address // self.span not in self.segments:
            super().open_segment(address // self.span)

    def _read(self, path: str, block: int, count: int) -> tuple[bytes, list[int]]:
        try:
            fd = self.disk.open(path)
            try:
                return read_around(self.disk, fd, count * BLOCK_SIZE, block * BLOCK_SIZE)
            finally:
                self.disk.close(fd)
        except OSError as error:
            self.damage.setdefault(path, error.strerror or str(error))
            return b"", []


class _Pages(Cache):
    """A cache that waits for the drive."""

    def __init__(self, files: Files, tasks: Tasks) -> None:
        super().__init__(files, tasks, 0)
        self._cached = lru_cache(_CACHED_PAGES)(self._decoded)

    def get(self, reference: Reference, decode: Callable[[bytes | None], Any] | None = None) -> Any:
        # Where rows are lost, an address may have been used again.
        page = self.unwritten.get(reference[0])
        if page and not decode and block_sum(page) == reference[1]:
            return page
        return self._cached(reference, decode)

    def _decoded(self, reference: Reference, decode: Callable[[bytes | None], Any] | None) -> Any:
        page = self._files.load(*reference) if reference[0] >= TABLES else None
        return decode(page) if decode else page


class _Ring(Ring):
    """A log whose replay goes on behind a gap, since an append has whole records."""

    problem = ""
    _pieces: dict[tuple[int, int], tuple[int, int, bytes]] | None = None

    def replay(self, position: int) -> Iterator[tuple[int, bytes, list[tuple[int, int]]]]:
        while position >= 0:
            try:
                for append in super().replay(position):
                    position = append[0]
                    yield append
                return
            except CorruptError as error:
                self.problem = str(error)
            position = min((at for at, _ in self._pieces or () if at > position), default=-1)

    def _header_pieces(self, tail: int) -> dict[tuple[int, int], tuple[int, int, bytes]]:
        if self._pieces is None:
            self._pieces = super()._header_pieces(tail)
        return self._pieces
