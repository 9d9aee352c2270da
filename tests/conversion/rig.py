"""A directory that is being converted, with its I/O in a seeded order."""

import copy
import threading

import trio
from segments.rig import Rig
from store.helpers import put

from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.conversion.converter import Converter
from storaged.conversion.old_directory import OldDirectory
from storaged.segments.sizes import Sizes
from storaged.store import superblock

SIZES = Sizes(log=64, segment=256, most_segments=64, pool=64, reserve=16, large=4)


class Converting(Rig):
    def __init__(self, disk, sizes=SIZES, seed=0):
        super().__init__(sizes, disk, seed)
        self.version = 1 << 50

    def open(self):
        block = superblock.read(self.disk)
        self.old = OldDirectory(self.disk, block.cluster, block.log)
        super().open()
        self.converter = Converter(self.old, _Door(self), self.health, _Inline())

    async def finish(self):
        while await self.converter.step():
            pass

    def content(self, name):
        """Return block -> data, or the class of its error, without holes; None if it is absent."""
        try:
            numbers = [n for n, entry in enumerate(self.call("table", name).checksums) if entry]
        except ObjectNotFoundError:
            return None
        found = self.call("read", [(name, n * BLOCK_SIZE, BLOCK_SIZE) for n in numbers])
        pairs = zip(numbers, found, strict=True)
        return {n: type(each) if isinstance(each, CorruptError) else each for n, each in pairs}


class _Door:
    """The store, whose I/O runs until each reply."""

    def __init__(self, rig):
        self._rig = rig

    def __getattr__(self, operation):
        def call(*arguments, **options):
            arguments[-1](self._rig.call(operation, *arguments[:-1], **options))

        return call


class _Inline:
    async def read(self, work, *arguments):
        await trio.lowlevel.checkpoint()
        return work(*arguments)

    write = read


def make(store, name, blocks, base=None):
    put(store, name, create=True, base=base)
    for n, data in blocks.items():
        put(store, name, n * BLOCK_SIZE, data)


def twin(disk):
    disk.calls.clear()
    return copy.deepcopy(
        disk, {id(disk._lock): threading.RLock(), id(disk._next_fd): disk._next_fd}
    )
