"""Making and damaging data directories, with segments or with the object files of a release."""

from __future__ import annotations

import os
import select
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from released.storaged.store.directory import DataDirectory
from released.storaged.store.objects import ObjectStore

from fakes.stores import open_store
from sheepfs.core.geometry import BLOCK_SIZE, format_oid
from storaged.offline.damaged_store import DamagedStore
from storaged.offline.readonly import ReadOnlyDisk
from storaged.store.entry import Place
from storaged.store.format import block_sum
from storaged.store.rows import NOTHING, Block, Delete, Move, Patch, Write, quarantined
from storaged.store.segments.sizes import Sizes
from unit.storaged.store.helpers import CLUSTER, flush
from unit.storaged.store.segments.rig import checked

FILES, SEGMENTS = ENGINES = "files", "segments"
PG = 2
_SMALL = Sizes(log=512, pool=512, most_segments=8)


class Node:
    """An open directory. Each change is flushed."""

    def __init__(self, engine, path=Path("/nowhere"), disk=None, cluster=CLUSTER):
        self.has_segments = engine == SEGMENTS or (path / "log").exists()
        if self.has_segments:
            with mock.patch.object(Sizes, "of_drive", return_value=_SMALL):
                self.store = open_store(path, cluster, 4, disk=disk)
        else:
            self.store = ObjectStore(
                DataDirectory.open(path, cluster=cluster, create=True, disk=disk)
            )
        self.directory = self.store._directory if self.has_segments else self.store.directory
        self.directory.run = 1

    def call(self, operation, *arguments):
        getattr(self.store._segments, operation)(*arguments, (replies := []).append)
        while not replies:
            poll = select.poll()
            poll.register(self.store._direct, select.POLLIN)
            assert poll.poll(60_000)
            self.store._segments.hear()
        return checked(*replies)

    def apply(self, *rows):
        for result in self.call("apply", rows):
            checked(result)
        self.call("flush")

    def write(self, oid, offset, data, version, base=None):
        store, is_new = self.store, not self.store.has(oid)
        if self.has_segments:
            entry = store.get(base or oid)
            parent = base or (NOTHING if is_new else 0)
            self.apply(Write(oid, offset, data, entry.version if entry else 0, version, parent))
        else:
            new = {"create": True, "pool": 3, "pg": PG, "base": base} if is_new else {}
            store.mark([oid])
            store.write(oid, offset, data, version, **new)
            flush(store)

    def put(self, oid, blocks, version):
        """Make an object of blocks by number."""
        if self.has_segments:
            self.apply(Patch(oid, 0, 0, version, 0, {n: Block(b) for n, b in blocks.items()}))
        else:
            for number, data in blocks.items():
                self.write(oid, number * BLOCK_SIZE, data, version)

    def delete(self, oid):
        if self.has_segments:
            self.apply(Delete(oid, self.store.get(oid).version))
        else:
            self.store.delete(oid)

    def quarantine(self, oid):
        self.apply(Move(oid, self.store.get(oid).version, quarantined(oid, 1)))

    def patch(self, oid, blocks):
        entry = self.store.get(oid)
        self.apply(Patch(oid, *(entry.version, entry.lineage) * 2, blocks))

    def adopt(self, oid, blocks, pack):
        """Move blocks into a pack."""
        sums = {n: block_sum(data) for n, data in blocks.items()}
        if self.has_segments:
            self.directory.raise_format("has_packs")
            self.patch(oid, {n: Block(None, each, pack) for n, each in sums.items()})
        else:
            self.directory.allow_packs()
            self.store.rebasing.prepare(oid, ())
            self.store.rebasing.rebase(oid, {n: Place(pack, each) for n, each in sums.items()})
            flush(self.store)
            self.store.rebasing.shed(oid)

    def rot(self, oid, number):
        """Damage a block on a disk in memory."""
        disk = self.directory.disk
        if self.has_segments:
            self.call("settle")
            disk.rot("segments/0", self.call("table", oid).addresses[number] * BLOCK_SIZE)
        else:
            disk.rot(self.store.get(oid).path, number * BLOCK_SIZE)


@contextmanager
def node_at(path, engine=FILES, clean=True, cluster=CLUSTER):
    """Open a directory; one that has a segment store keeps it."""
    node = Node(engine, path, cluster=cluster)
    try:
        yield node
    finally:
        node.store.close(clean=clean)


def place_of_block(path, oid, number):
    """Return the file and offset of an object's own block in a stopped directory."""
    for file in path.glob(f"objects/*/*/{format_oid(oid)}"):
        return file, number * BLOCK_SIZE
    store = DamagedStore(ReadOnlyDisk(path))
    segment, block = divmod(store.slots(store.record(oid))[number][0], store._files.span)
    return path / f"segments/{segment}", block * BLOCK_SIZE


def spoil(path, oid, *numbers):
    for number in numbers:
        file, offset = place_of_block(path, oid, number)
        with file.open("r+b") as opened:
            os.pwrite(opened.fileno(), b"spoiled", offset)
