"""An open snapshot: read-only, the same in every mount, and never attached."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import trio

from sheepfs.core.backend import Attributes, Done, ManyDone, ReadDone, Reads, ReadsDone
from sheepfs.core.errors import ReadOnlyError
from sheepfs.core.records import SnapshotRecord
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import Buffer
from sheepfs.kernels.mount_lane import MapLease, ObjectLease
from sheepfs.net.router import Router
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.volume.attributes import shown_space
from sheepfs.volume.holes import seek
from sheepfs.volume.reading import MapReader
from sheepfs.volume.vdimap import VdiMap

_LEASE_S = 3600.0
"""A snapshot never changes, so this only has to outlast a run of the read lane."""


class FrozenVolume:
    """An open snapshot of this mount; implements `sheepfs.core.backend.OpenVolume`.

    Its objects and its map belong to frozen layers: what was read once stays valid.
    """

    read_only = True
    throttle = None

    def __init__(
        self, name: str, record: SnapshotRecord, router: Router, nursery: trio.Nursery
    ) -> None:
        self.name = name
        self.record = record
        self.handles = 0
        self.traffic = Traffic()
        self.on_idle: Callable[[FrozenVolume], None] = lambda volume: None
        self.is_written_by_qemu: Callable[[], bool] = lambda: False
        self._router = router
        objects = ObjectReader(router, record.vdi, reads_files=True)
        vdi_map = VdiMap(record.map, record.maps, objects)
        self._reads = MapReader(name, nursery, vdi_map, objects)
        self._looked_at = 0, b""
        """The object of the last seek, and its extents."""

    @property
    def size(self) -> int:
        """Size in bytes."""
        return self.record.size

    @property
    def stalled(self) -> str:
        """Why reads get no answer, or an empty string (see `MapReader.stalled`)."""
        return self._reads.stalled

    def attributes(self) -> Attributes:
        """Return the file attributes."""
        return snapshot_attributes(self.name, self.record)

    async def entries(self, first: int, last: int) -> dict[int, int]:
        """Return index -> owning layer of [`first`, `last`)."""
        return await self._reads.map.entries(first, last)

    def refresh(self, name: str, record: SnapshotRecord) -> None:
        """Take a record read from etcd: the snapshot may have got another name."""
        self.name, self.record = name, record

    def read(self, offset: int, length: int, done: ReadDone) -> None:
        """Read up to the end; buffers are valid during `done` only."""
        length = min(length, self.record.size - offset)
        if length <= 0:
            done(0, ())
        else:
            self._reads.read(offset, length, done)

    def read_many(self, reads: Reads, answer: ReadsDone) -> None:
        """See `OpenVolume`."""
        self._reads.read_many(reads, self.record.size, (), answer)

    def count_drives(self) -> int:
        """See `OpenVolume`."""
        return len(self._router.map.nodes)

    def lease_reads(self) -> tuple[MapLease, ObjectLease] | None:
        """See `OpenVolume`."""
        return self._reads.lease(trio.current_time() + _LEASE_S, self.record.size, ())

    def lease_commits(self) -> None:
        """Refuse."""

    def note_lane_writes(self) -> None:
        """See `OpenVolume`."""

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        """Refuse with EROFS."""
        done(ReadOnlyError.errno)

    def write_many(self, offsets: Sequence[int], data: Sequence[Buffer], done: ManyDone) -> None:
        """Refuse with EROFS."""
        done(0, len(offsets), ReadOnlyError.errno)

    def flush(self, done: Done) -> None:
        """Nothing is ever unflushed."""
        done(0)

    async def attach(self) -> None:
        """Refuse. Raises ReadOnlyError."""
        raise ReadOnlyError(f"{self.name} is a snapshot: it cannot be changed")

    async def detach(self) -> None:
        """Nothing to release."""

    async def is_used_elsewhere(self) -> bool:
        """Return False: nobody writes to a snapshot."""
        return False

    def punch_if_empty(self, offset: int, length: int) -> bool:
        """Leave it to `punch`, which refuses."""
        return False

    def grow_at_once(self, size: int) -> bool:
        """Leave it to `resize`, which refuses."""
        return False

    async def punch(self, offset: int, length: int) -> None:
        """Refuse. Raises ReadOnlyError."""
        await self.attach()

    async def resize(self, size: int, *, is_write: bool = False) -> None:
        """Refuse. Raises ReadOnlyError."""
        await self.attach()

    async def seek_data(self, offset: int) -> int | None:
        """Return the first offset >= `offset` that may hold data; None if there is none."""
        return await self._seek(offset, data=True)

    async def seek_hole(self, offset: int) -> int:
        """Return the first offset >= `offset` in a hole; the end counts as one."""
        found = await self._seek(offset, data=False)
        return self.size if found is None else found

    async def _seek(self, offset: int, *, data: bool) -> int | None:
        return await seek(self._reads.map, self._extents, self.size, offset, data=data)

    async def _extents(self, oid: int) -> bytes:
        """Cached: a backup looks for data and holes in turn, mostly in the same object."""
        if self._looked_at[0] != oid:
            self._looked_at = oid, await self._reads.objects.extents(oid)
        return self._looked_at[1]

    async def close(self) -> None:
        """Close one file handle."""
        self.handles -= 1
        if not self.handles:
            self.on_idle(self)


def snapshot_attributes(name: str, record: SnapshotRecord) -> Attributes:
    """Return a snapshot's file attributes."""
    return Attributes(
        record.id, name, record.size, shown_space(record), record.mode & ~0o222, record.uid,
        record.gid, record.created, record.created, True, record.family,
    )  # fmt: skip
