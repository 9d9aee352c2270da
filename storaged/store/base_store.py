"""What the event loop may ask of a node's objects without waiting, whichever engine has them.

Always holds: a call that raises `NotReadyError` has changed nothing.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

from sheepfs.core.errors import (
    RetryableError,
    SheepError,
)
from sheepfs.core.geometry import pg_of
from sheepfs.core.room import Room
from sheepfs.core.wire import Buffer
from storaged.store.base_directory import Directory
from storaged.store.disk import disk_error
from storaged.store.entry import ObjectInfo, StoredObject
from storaged.store.format import Sources
from storaged.store.packed import PackedBlocks

Retry: TypeAlias = Callable[[SheepError | None], None]
"""Repeats a call at once, or gives it up with an error."""


class NotReadyError(RetryableError):
    """The drive has to do something first. `prepare` starts that, and calls back in the loop."""

    def __init__(self, prepare: Callable[[Retry], None]) -> None:
        super().__init__("the store is busy")
        self.prepare = prepare


class Usage(NamedTuple):
    """Space in bytes; `free` is what may still be written above the reserve."""

    total: int
    free: int
    used_by_objects: int
    objects: int
    quarantined: int


class PutAside(NamedTuple):
    """An object in quarantine."""

    name: str
    oid: int
    version: int


class BaseStore(ABC):
    """The catalog answers at once. Tables and changes may raise NotReadyError."""

    packed: PackedBlocks
    sums: Callable[[int], bytes]
    extents: Callable[[int], bytes]
    layout: Callable[[int], Sources]
    """These three only if the object `is_open`."""
    delete: Callable[[int], None]
    take_written: Callable[[], set[tuple[int, int]]]
    """Returns the groups that were written to since the last call."""
    status: Callable[[], dict[str, object]] = dict
    """Returns further fields for STATUS."""
    own_work: Callable[[], int] = int
    """Returns how many requests' worth of work it has had that its peers do not have."""

    def __init__(self, directory: Directory) -> None:
        self.directory = directory
        self.health = directory.health
        self._catalog = directory.catalog
        self._space = directory.space
        self.removed = directory.removed
        self.packs_of = self._catalog.packs_of
        self.has = self._catalog.__contains__
        self.has_group = self._catalog.has_group
        self.of_layer = self._catalog.of_layer
        self.activity = directory.disk.activity
        self.suspects = self._catalog.troubled
        """All objects to be resolved with peers, those with a corrupt header included."""

    def close(self, clean: bool = True) -> None:
        """Close the data directory: see `Directory.close`."""
        self.directory.close(clean)

    def get(self, oid: int) -> StoredObject | None:
        """Return what is known of an object: version, lineage, `suspect`. Raises DiskError."""
        if self.health.failed is not None:
            self.health.check()
        return self._catalog.get(oid)

    def list(
        self,
        pool: int,
        pg: int,
        pg_count: int = 0,
        *,
        layer: int = 0,
        least: int = 0,
        most: int | None = None,
    ) -> list[ObjectInfo]:
        """Return the objects of a placement group by id: up to `most`, from the id `least` on.

        With the pool's `pg_count`, files in the wrong group are left out.
        """
        self.health.check()
        oids = (
            oid
            for oid in self._catalog.members(pool, pg, least, layer)
            if not pg_count or pg_of(oid, pg_count) == pg
        )
        return self._catalog.infos(oids, most)

    def has_room(self) -> bool:
        """Return whether a mount may acknowledge a write before this node has it (reserve.py)."""
        return self._space.has_room

    def room(self) -> Room:
        """Return how full the disk is. Raises DiskError."""
        try:
            return Room(*self._space.look())
        except OSError as error:
            raise disk_error(error, "usage") from error

    def check_room(self, need_bytes: int, floor: int) -> None:
        """Raise NoSpaceError unless objects may grow so much: see `SpaceGuard.check`."""
        self._space.check(need_bytes, floor)

    def is_open(self, oid: int) -> bool:
        """Return whether the loop may ask for an object's table."""
        return True

    def origins(self, oid: int) -> Sequence[int]:
        """Return each block's layer or pack, if `layout` has no room for them all."""
        return ()

    def can_be_copied(self, oid: int) -> bool:
        """Return whether the loop may try to copy a good object."""
        return True

    def read_now(self, oid: int, offset: int, length: int) -> Sequence[Buffer] | None:
        """Return cached data, if that is faster than the engine's `read`."""
        return None

    @abstractmethod
    def quarantine(self, oid: int) -> None:
        """Move an object to quarantine, if it exists; durable after a full flush."""

    @abstractmethod
    def remove_put_aside(self, item: PutAside) -> None:
        """Remove an object from quarantine for good, if it is there."""

    @abstractmethod
    def usage(self) -> Usage:
        """Return how full the disk is and how much of it objects use."""
