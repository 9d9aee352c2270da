"""A data directory with very many objects."""

from __future__ import annotations

import select
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    data_object,
    make_layer,
)
from storaged.engine.directory import SegmentDirectory
from storaged.segments.rows import NOTHING, Write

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
    directory = SegmentDirectory.open(path)
    try:
        while batch := list(islice(rows, 256)):
            directory.segments.apply(batch, replies.append)
            while directory.direct and not replies:  # The log is full, and no poller listens.
                select.select([directory.direct], [], [])
                directory.segments.hear()
            reply = replies.pop()
            for error in filter(None, reply if isinstance(reply, list) else [reply]):
                raise error
    finally:
        directory.close()
