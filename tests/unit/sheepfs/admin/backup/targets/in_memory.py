"""A target in memory, and a disk that is backed up to it without a cluster.

tests/e2e/test_backup_mount.py also runs this under each release, so it imports the released paths.
"""

from __future__ import annotations

import time

from sheepfs.api.backups.points import Point
from sheepfs.api.backups.reading import read_point
from sheepfs.api.backups.repository import Repository
from sheepfs.api.backups.store import Listed, MissingError
from sheepfs.api.backups.writing import Base, write_point
from sheepfs.volume.stored_image import Change

BLOCK = 4096
ZEROS = bytes(BLOCK)


class MemoryStore:
    """A `Store` that counts what is read."""

    url = "memory:/"

    def __init__(self):
        self.objects: dict[str, bytes] = {}
        self.modified: dict[str, float] = {}
        self.read: list[int] = []

    def put(self, name, data):
        self.modified[name], self.objects[name] = time.time(), data

    def get(self, name, offset=0, length=None):
        if (data := self.objects.get(name)) is None:
            raise MissingError(f"{name} is missing")
        data = data[offset : None if length is None else offset + length]
        self.read.append(len(data))
        return data

    def list(self, folder):
        for name, data in sorted(self.objects.copy().items()):
            if name.startswith(folder):
                yield Listed(name, len(data), self.modified[name])

    def delete(self, names):
        for name in names:
            self.objects.pop(name, None)

    def close(self):
        pass


class Blocks:
    """As much of an `Image` as a backup needs: blocks that are not zeros, by number."""

    def __init__(self, size: int, blocks: dict[int, bytes] | None = None):
        self.size = size
        self.blocks = dict(blocks or {})

    def resized(self, size: int) -> Blocks:
        kept = {n: data[: size - n * BLOCK] for n, data in self.blocks.items() if n * BLOCK < size}
        return Blocks(size, {n: data.ljust(BLOCK, b"\0") for n, data in kept.items()})

    def changed(self, blocks: dict[int, bytes]) -> Blocks:
        merged = {n: data for n, data in (self.blocks | blocks).items() if data != ZEROS}
        return Blocks(self.size, merged).resized(self.size)

    async def read(self, offset, length):
        numbers = range(offset // BLOCK, -(-(offset + length) // BLOCK))
        return b"".join(self.blocks.get(number, ZEROS) for number in numbers)[:length]

    async def extents(self):
        async for change in self.changes(Blocks(0)):
            yield change.start, change.end

    async def changes(self, older):
        for n in sorted(self.blocks.keys() | older.blocks.keys()):
            if n * BLOCK < self.size and self.blocks.get(n) != older.blocks.get(n):
                yield Change(n * BLOCK, min((n + 1) * BLOCK, self.size), n in self.blocks)


async def back_up(repository: Repository, image: Blocks, base: Base | None = None, **facts) -> Base:
    backup = (await repository.listing()).next_id()
    number = int(backup[:8])
    known = {"name": "vm.raw", "tag": "t", "created": float(number), "vdi": 2, "cluster": "c"}
    draft = Point(
        id=backup, size=image.size, snapshot=number, identity=f"c/2/{backup[:8]}",
        **{"copies": 3} | known | facts,
    )  # fmt: skip
    return Base(await write_point(repository, draft, image, base), image)


async def restored(repository: Repository, point: Point, over: Base | None = None) -> dict:
    """Return a point's blocks, read whole or as changes to another point."""
    blocks = over.image.resized(point.size).blocks if over else {}

    async def write(offset, data):
        assert offset + len(data) <= point.size
        for at in range(0, len(data), BLOCK):
            blocks[(offset + at) // BLOCK] = data[at : at + BLOCK].ljust(BLOCK, b"\0")

    async def punch(offset, length):
        for number in range(offset // BLOCK, -(-(offset + length) // BLOCK)):
            blocks.pop(number)

    await read_point(repository, point, write, (over.point, punch) if over else None)
    return blocks
