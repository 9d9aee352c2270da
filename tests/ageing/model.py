"""What each disk and snapshot must read as, and how much a node may store for them all. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import shake_128
from typing import NamedTuple

from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT

KIB = 1 << 10
FACTOR = 1.25
OBJECT_BYTES = 24 * KIB
"""For each live object: its header and checksums, a map's page, and its share of dead bases."""


@lru_cache(maxsize=4096)
def content(stamp: int) -> bytes:
    """Return the block that was written with a stamp: unique, and incompressible. 0: zeros."""
    return shake_128(b"%d" % stamp).digest(BLOCK_SIZE) if stamp else bytes(BLOCK_SIZE)


@dataclass
class Image:
    """A disk or a snapshot.

    Attributes:
        regions: the blocks that are ever written.
        blocks: number -> stamp, of those that are no holes.
        objects: index -> a token, which images share until one of them changes that object.
    """

    regions: tuple[range, ...]
    blocks: dict[int, int] = field(default_factory=dict)
    objects: dict[int, object] = field(default_factory=dict)

    def copy(self) -> Image:
        """Return a snapshot or a clone."""
        return Image(self.regions, dict(self.blocks), dict(self.objects))

    def put(self, block: int, stamp: int) -> None:
        """Write a block, or with 0 discard it."""
        self.objects[block // BLOCKS_PER_OBJECT] = object()
        if stamp:
            self.blocks[block] = stamp
        else:
            self.blocks.pop(block, None)

    def flatten(self) -> None:
        """Have objects of its own. Its blocks stay shared."""
        self.objects = {index: object() for index in self.objects}

    def read(self, blocks: Iterable[int]) -> bytes:
        """Return what these blocks hold."""
        return b"".join(content(self.blocks.get(block, 0)) for block in blocks)

    def check(self, name: str, blocks: range, data: bytes) -> None:
        """Raise AssertionError unless these blocks hold this data."""
        if data != self.read(blocks):
            wrong = [
                block
                for at, block in enumerate(blocks)
                if data[at * BLOCK_SIZE : (at + 1) * BLOCK_SIZE] != self.read([block])
            ]
            raise AssertionError(f"{name} has {len(wrong)} wrong blocks: {wrong[:8]}")


class Live(NamedTuple):
    """The distinct blocks and objects of some images; each image's map is an object too."""

    blocks: int
    objects: int

    @classmethod
    def of(cls, images: Collection[Image]) -> Live:
        """Count them."""
        blocks = set().union(*(image.blocks.values() for image in images))
        objects = set().union(*(image.objects.values() for image in images))
        return cls(len(blocks), len(objects) + len(images))

    @property
    def allowed_bytes(self) -> int:
        """What a node may hold that has a replica of everything, without its logs."""
        return int(FACTOR * self.blocks * BLOCK_SIZE) + self.objects * OBJECT_BYTES

    def __str__(self) -> str:
        return f"{self.blocks * BLOCK_SIZE // KIB:,} KiB of live blocks in {self.objects} objects"
