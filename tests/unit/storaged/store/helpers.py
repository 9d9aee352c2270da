"""Making directories with object files, with the store of a release."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

from released.storaged.store.directory import DataDirectory
from released.storaged.store.disk import Disk
from released.storaged.store.entry import OK, SUSPECT
from released.storaged.store.flush import FlushJob
from released.storaged.store.objects import ObjectStore
from released.storaged.store.patch import Patch, PatchBuilder

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.wire import Buffer

CLUSTER = "c0ffee"
_versions = itertools.count(1)


class Killed(BaseException):
    """The process ended."""


class DyingDisk(FaultyDisk):
    """Ends the process at the call after `calls_left` more that change something."""

    calls_left = 1 << 40

    def _count(self) -> None:
        self.calls_left -= 1
        if self.calls_left < 0:
            raise Killed

    def pwrite(self, fd: int, data: Buffer, offset: int, /) -> int:
        self._count()
        return int(super().pwrite(fd, data, offset))

    def punch(self, fd: int, offset: int, length: int, /) -> None:
        self._count()
        super().punch(fd, offset, length)

    def fdatasync(self, fd: int, /) -> None:
        self._count()
        super().fdatasync(fd)

    def fsync_dir(self, path: str) -> None:
        self._count()
        super().fsync_dir(path)

    def unlink(self, path: str) -> None:
        self._count()
        super().unlink(path)

    def rename(self, old: str, new: str) -> None:
        self._count()
        super().rename(old, new)

    def syncfs(self) -> None:
        self._count()
        super().syncfs()


def open_store(disk: Disk, **options: Any) -> ObjectStore:
    options.setdefault("cluster", CLUSTER)
    options.setdefault("create", True)
    return ObjectStore(DataDirectory.open(Path("/nowhere"), disk=disk, **options))


def put(store: ObjectStore, oid: int, offset: int = 0, data: bytes = b"", **options: Any) -> int:
    """Mark and write with a version of its own; give the version."""
    version = next(_versions)
    if not store.is_marked(oid):
        store.mark([oid])
    if options.get("create"):
        options.setdefault("pool", 3)
        options.setdefault("pg", oid % 4)
    store.write(oid, offset, data, version, **options)
    return version


def get(store: ObjectStore, oid: int, offset: int = 0, length: int = 4 << 20) -> bytes:
    pieces = store.read(oid, offset, length, wait=True)
    assert pieces is not None
    return b"".join(pieces)


def bad_blocks(store: ObjectStore, oid: int) -> list[int]:
    """Return the blocks whose data on the disk is not what the table says."""
    return list(store.check(oid).blocks)


def flush(store: ObjectStore, *layers: int) -> None:
    finish(store, store.begin_flush(*layers))


def finish(store: ObjectStore, job: FlushJob | None) -> None:
    while job is not None:
        job.run()
        job = store.end_flush(job)


def commit(store: ObjectStore, layer: int) -> bool:
    """Flush a layer as for a client; give whether the intent log took all of it."""
    if not store.log_changes(layer):
        finish(store, store.begin_commit(layer))
        return False
    store.log.commit()
    return True


def is_flushed(store: ObjectStore) -> bool:
    """Return whether every change is durable, in its object's file or in the intent log."""
    layers = store._tracker.unlogged._layers.values()
    is_queued = not any(each.needs_sync or each.objects or each.new for each in layers)
    return is_queued and store.log.durable == store.log.count


def copy(store: ObjectStore, base: int, oid: int, offset: int = 0, data: bytes = b"") -> int:
    """Mark an object, make it a copy of another and write to it; give the version."""
    return put(store, oid, offset, data, create=True, pg=base % 4, base=base)


def level(store: ObjectStore, source: int, target: int, version: int, pg: int = 0) -> Patch:
    """Make one object equal to another of the same store, as if that were a peer's."""
    digests = store.digests(target)
    found = store.difference(source, digests)
    builder = PatchBuilder(digests)
    builder.add(found.encode())
    patch = builder.patch(version, found.lineage)
    store.mark([target])
    apply(store, target, patch, pg=pg)
    return patch


def apply(store: ObjectStore, oid: int, patch: Patch, *, pg: int = 0) -> None:
    """Patch an object as pulling does."""
    job = store.begin_patch(oid, patch, pool=3, pg=pg)
    job.run()
    store.end_patch(job)


def trust(store: ObjectStore, oid: int) -> None:
    """Look into a suspect as it is; its blocks are still checked when read."""
    entry = store.get(oid)
    assert entry is not None
    assert entry.state == SUSPECT
    store._catalog.judge(entry, OK)
