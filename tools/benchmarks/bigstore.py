"""A data directory with very many objects."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    data_object,
    make_layer,
)
from storaged.store.directory import Directory
from storaged.store.rows import NOTHING, Write
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.store import SegmentStore
from storaged.store.workers import Inline

BYTES_OF_AN_OBJECT = 2 * BLOCK_SIZE
"""On the disk: one block of data, and at most as much of the index."""
FIRST_SERIAL = 2
"""Of the layer of a cluster's first VDI."""


def objects_of(number: int, copies: int, count: int) -> Iterator[int]:
    """Return the ids of the first data objects of a cluster's VDI; the first VDI is number 0."""
    serial = FIRST_SERIAL + number
    layer = make_layer(serial, serial, copies)
    return (data_object(layer, index) for index in range(count))


def fill(path: Path, oids: Iterator[int]) -> None:
    """Write objects of one block each into a data directory that no daemon has open."""
    block = b"growth".ljust(BLOCK_SIZE, b".")
    rows = (Write(oid, 0, block, 0, 1 << 40 | 1, NOTHING) for oid in oids)
    replies: list[list[SheepError | None] | SheepError] = []
    directory = Directory.open(path)
    # Below the `Store`: the segment store takes whole batches, and needs no event loop.
    sizes = Sizes.of_drive(directory.disk.space().total)
    with (
        closing(directory),
        closing(SegmentStore(directory.disk, directory.health, Inline(), sizes)) as segments,
    ):
        while batch := list(islice(rows, 256)):
            segments.apply(batch, replies.append)
            reply = replies.pop()
            for error in filter(None, reply if isinstance(reply, list) else [reply]):
                raise error
        segments.stop()
