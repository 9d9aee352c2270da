"""A node's objects as its drive has them, and ways to damage them.

Always holds: looking changes nothing, and works while the daemon runs. It shows what a start would
find, so only what has reached the log: at a flush, or else after 0.1 s.
"""

from __future__ import annotations

import copy
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from fakes.faulty_disk import BLOCK, FaultyDisk
from fakes.small_store import SMALL_STORE
from sheepfs.core.errors import CorruptError, ObjectNotFoundError, SheepError
from storaged.store import superblock
from storaged.store.disk import Disk, DiskHealth, FileDisk
from storaged.store.format import (
    block_sum,
)
from storaged.store.rows import SHELF, Delete, Row, Table
from storaged.store.segments.effects import Effects
from storaged.store.segments.files import TABLES
from storaged.store.segments.record import PAGES
from storaged.store.segments.store import OBJECTS, QUARANTINE, ReadOnlyStore, SegmentStore
from storaged.store.workers import Inline

_ALL = 1 << 30


class Spot(NamedTuple):
    """A block on a drive; the path is below the data directory."""

    path: str
    offset: int


def answer(operation: Callable[..., None], *arguments: object) -> Any:
    """Return or raise the reply of a segment store that has no event loop."""
    replies: list[Any] = []
    operation(*arguments, replies.append)
    if isinstance(replies[0], SheepError):
        raise replies[0]
    return replies[0]


class SegmentView(ReadOnlyStore):
    """A segment store at one moment."""

    def _load(self, *arguments: Any) -> Any:
        found = super()._load(*arguments)
        _, self.ring, self.tail = found
        return found

    def oids(self) -> set[int]:
        return {stat.name for stat in answer(self.list, OBJECTS, _ALL)}

    def quarantined(self) -> list[int]:
        return [stat.name % SHELF for stat in answer(self.list, QUARANTINE, _ALL)]

    def table_of(self, oid: int) -> Table:
        return answer(self.table, oid)

    def version(self, oid: int) -> int:
        return self.table_of(oid).stat.version

    def sums(self, oid: int) -> tuple[int, ...]:
        return self.table_of(oid).checksums

    def places(self, oid: int) -> dict[int, Spot]:
        span, addresses = self._state.files.span, self.table_of(oid).addresses
        return {
            block: Spot(f"segments/{address // span}", address % span * BLOCK)
            for block, address in enumerate(addresses)
            if address
        }

    def pages(self, oid: int) -> list[Spot]:
        """Return the first copies of an object's pages of slots."""
        state, span = self._state, self._state.files.span
        record = answer(self._run, state.cache.one(state.record, oid))
        found = (record.slot(state.cache, position)[0] - TABLES for position in PAGES)
        return [Spot(f"tables/{at // span}", at % span * BLOCK) for at in found if at > 0]

    def blocks(self, oid: int, numbers: Iterable[int]) -> list[bytes | SheepError]:
        return answer(self.read, [(oid, n * BLOCK, BLOCK) for n in numbers])

    @cached_property
    def _appends(self) -> list[dict[int, Spot]]:
        """For each, where it has the data of which address."""
        found = []
        for _, payload, blocks in self.ring.replay(self.tail):
            spots = [Spot("log", position % self.ring.size * BLOCK) for position, _ in blocks]
            addresses = Effects.decode(payload).logged if payload else ()
            found.append(dict(zip(addresses, spots, strict=True)))
        return found

    def logged(self, oid: int) -> dict[int, Spot]:
        latest = {address: spot for append in self._appends for address, spot in append.items()}
        return {n: latest[at] for n, at in enumerate(self.table_of(oid).addresses) if at in latest}

    def unconfirmed(self) -> set[Spot]:
        """Return the data of the last append, where damage looks like a torn write."""
        return set(self._appends[-1].values())


def _read(disk: Disk, spot: Spot, length: int = BLOCK) -> bytes:
    fd = disk.open(spot.path)
    try:
        return disk.pread(fd, length, spot.offset)
    finally:
        disk.close(fd)


class Drive:
    """A FaultyDisk or a data directory. Methods with an id raise ObjectNotFoundError."""

    def __init__(self, where: FaultyDisk | Path | str) -> None:
        self._where = where

    @contextmanager
    def _disk(self) -> Iterator[Any]:
        if isinstance(self._where, FaultyDisk):
            disk = copy.copy(self._where)
            disk.faults, disk.calls, disk.is_cold = {}, [], False
            disk.drop_cache = lambda fd: None
            yield disk
        else:
            yield FileDisk(Path(self._where))

    @property
    def has_segments(self) -> bool:
        """Whether it has a segment store yet."""
        with self._disk() as disk:
            block = superblock.read(disk)
        return bool(block and block.has_segments)

    @contextmanager
    def view(self) -> Iterator[SegmentView]:
        """Open it once for many questions: each opening of a segment store reads its whole log."""
        with self._disk() as disk, closing(SegmentView(disk, SMALL_STORE)) as view:
            yield view

    def _look(self, question: Callable[[Any], Any]) -> Any:
        for _ in range(0 if isinstance(self._where, FaultyDisk) else 5):
            # A running daemon may reuse what is being read.
            with suppress(CorruptError, FileNotFoundError), self.view() as view:
                return question(view)
        with self.view() as view:
            return question(view)

    def objects(self) -> set[int]:
        """Return the ids of its objects."""
        return self._look(lambda view: view.oids())

    def quarantined(self) -> list[int]:
        """Return the id of each copy in quarantine."""
        return sorted(self._look(lambda view: view.quarantined()))

    def version(self, oid: int) -> int:
        """Return an object's version."""
        return self._look(lambda view: view.version(oid))

    def spots(self, oid: int, block: int = 0) -> list[Spot]:
        """Return a block's place, and then its copy in the log, if any.

        A hole or a packed block has neither: KeyError.
        """
        found = self._look(lambda view: (view.places(oid)[block], view.logged(oid).get(block)))
        return list(filter(None, found))

    def read(self, oid: int, block: int = 0) -> bytes:
        """Return what is in a block's place, good or not."""
        with self._disk() as disk:
            return _read(disk, self.spots(oid, block)[0])

    def is_in_place(self, oid: int, block: int = 0) -> bool:
        """Return whether a block's place has its good data.

        Wait for this before damaging a running segment store: until then, it uses its memory.
        """
        with suppress(ObjectNotFoundError, KeyError, OSError), self._disk() as disk:
            spot, sums = self._look(lambda view: (view.places(oid)[block], view.sums(oid)))
            return block_sum(_read(disk, spot)) == sums[block]
        return False

    def wait_in_place(self, oid: int, block: int = 0) -> None:
        """Block until a daemon in another process has put a block in its place."""
        deadline = time.monotonic() + 30
        while not self.is_in_place(oid, block):
            assert time.monotonic() < deadline, f"block {block} of {oid:016x} is not in place"
            time.sleep(0.05)

    def rot(self, oid: int, *blocks: int) -> None:
        """Flip a bit of some blocks, by default of all that have data, in place and in the log."""

        def spots(view: Any) -> list[Spot]:
            places, logged = view.places(oid), view.logged(oid)
            chosen = blocks or [n for n, each in enumerate(view.sums(oid)) if each and n in places]
            return [places[n] for n in chosen] + [logged[n] for n in chosen if n in logged]

        for spot in self._look(spots):
            self.flip(spot)

    def lose_page(self, oid: int) -> None:
        """Damage both copies of an object's first page of slots."""
        path, offset = self._look(lambda view: view.pages(oid)[0])
        for each in path, f"{path}.second":
            self.flip(Spot(each, offset))

    def flip(self, spot: Spot) -> None:
        """Flip a bit of any file."""
        if isinstance(self._where, FaultyDisk):
            self._where.rot(*spot)
            return
        with open(Path(self._where, spot.path), "r+b", buffering=0) as file:
            (byte,) = os.pread(file.fileno(), 1, spot.offset)
            os.pwrite(file.fileno(), bytes([byte ^ 1]), spot.offset)

    def make_unreadable(self, oid: int, block: int = 0) -> None:
        """Give a block of a FaultyDisk a bad sector. For real files, see bad_sectors.py."""
        assert isinstance(self._where, FaultyDisk)
        for spot in self.spots(oid, block):
            self._where.make_unreadable(*spot)

    def lose(self, *oids: int) -> None:
        """Make objects absent, durably.

        A segment store must not be running: no accident takes just an object from one. There,
        `rot(oid)` is the nearest, or `store.delete(oid)` within the daemon's process.
        """
        self.apply(self._look(lambda view: [Delete(oid, view.version(oid)) for oid in oids]))

    def apply(self, rows: list[Row]) -> None:
        """Change a segment store that is not running."""
        disk = self._where if isinstance(self._where, FaultyDisk) else FileDisk(Path(self._where))
        disk.close(disk.lock(superblock.LOCK))
        with closing(SegmentStore(disk, DiskHealth(), Inline(), SMALL_STORE)) as store:
            assert not any(answer(store.apply, rows))
            answer(store.settle)
