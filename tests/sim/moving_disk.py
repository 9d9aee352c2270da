"""A small disk whose move a test can hold up."""

import os
from contextlib import asynccontextmanager
from itertools import count

import trio

from sheepfs.core.geometry import copies_of, data_object, is_map_object
from sheepfs.core.stored_map import stored_entries
from sheepfs.replication.inventory import take_inventory
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.volume.pool_copies import PoolCopier
from sim.open_files import BLOCK, DISK, close, commit
from sim.stories import MIB

OBJECTS, PIECES = 3, 12
LOCK_ENDS_S = 12.0


class Disk:
    """A disk whose objects have four pieces each, and the letter that each block should have."""

    async def fill(self, mount):
        self.file, self.letters = await mount.open(DISK), {}
        await self.file.lock()
        for piece in range(PIECES):
            await self.commit(b"a", piece * MIB)
        return self

    async def commit(self, letter, offset):
        await commit(self.file, letter, offset)
        self.letters[offset] = letter

    async def punch(self, offset):
        await self.file.punch(offset, BLOCK)
        self.letters[offset] = b"\0"

    async def check_data(self):
        for offset, letter in self.letters.items():
            assert await self.file.read(offset, BLOCK) == letter * BLOCK

    async def check_no_leak(self, tool):
        """Close the disk, and wait until the nodes have just the objects that its map names."""
        await self.check_data()
        await close(self.file)
        _, record, _ = await tool.catalog.vdis.find(self.file.vdi)
        entries = stored_entries(ObjectReader(tool.router, 0), record.map, record.maps)
        layers = {index: layer async for index, layer in entries}
        named = {data_object(layer, index) for index, layer in layers.items()}
        while await data_objects(tool) != named:
            await trio.sleep(2)
        return set(map(copies_of, layers.values()))


async def check_file(mount, name, letters):
    file = await mount.open(name, os.O_RDONLY)
    for offset, letter in letters.items():
        assert await file.read(offset, BLOCK) == letter * BLOCK
    await file.close()


async def data_objects(tool):
    found = await take_inventory(tool.router)
    return {oid for oid in found.replicas if not is_map_object(oid)}


class Brake:
    """Lets so many pieces of drafts pass. The others hang, as on a very slow drive."""

    def __init__(self, monkeypatch, passing):
        self.is_reached, self.is_released = trio.Event(), trio.Event()
        copy, numbers = PoolCopier._copy_draft_piece, count()

        async def braked(*arguments):
            if next(numbers) >= passing:
                self.is_reached.set()
                await self.is_released.wait()
            await copy(*arguments)

        monkeypatch.setattr(PoolCopier, "_copy_draft_piece", braked)

    @asynccontextmanager
    async def during_move(self, tool, disk):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tool.change_copies, disk.file.vdi, 2)
            await self.is_reached.wait()
            yield
            self.is_released.set()
