"""A data directory as a daemon opens it, with its engine, and without threads."""

from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
import trio

from legacy.rig import SIZES, converting
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.engine.directory import OldFormatError
from storaged.engine.opening import open_store
from storaged.engine.segment_engine import SegmentEngine
from storaged.engine.waiting import ask, when_ready
from storaged.segments.rows import NOTHING, Write
from storaged.segments.sizes import Sizes
from storaged.segments.tasks import Inline
from storaged.store.format import SUMS
from storaged.store.patch import PatchBuilder


class Work(Inline):
    failed = staticmethod(pytest.fail)

    async def read(self, work, *arguments):
        await trio.lowlevel.checkpoint()
        return work(*arguments)

    write = read


class Node(NamedTuple):
    store: Any
    engine: Any

    async def put(self, oid, offset, data, base=0, **options):
        """Write, or discard so many bytes."""
        prev = entry.version if (entry := self.store.get(base or oid)) else 0
        row = Write(oid, offset, data, prev, prev + 1, base if prev else NOTHING)
        await when_ready(lambda: self.store.write(row, **options))

    async def get(self, oid, first=0, count=1):
        return b"".join(await self.engine.read(oid, first * BLOCK_SIZE, count * BLOCK_SIZE))

    async def commit(self):
        await ask(self.store.segments.commit)

    async def content(self, oid):
        """Return block -> data, or the class of its error, without holes."""
        sums, found = SUMS[1024].unpack(await self.engine.sums(oid)), {}
        for n in (n for n, entry in enumerate(sums) if entry):
            data = await outcome(self.engine.read(oid, n * BLOCK_SIZE, BLOCK_SIZE))
            found[n] = data if isinstance(data, type) else b"".join(data)
        return found


async def pull(node, oid, source):
    builder = PatchBuilder(await node.engine.digests(oid))
    found = await source.engine.difference(oid, builder.digests)
    builder.add(found.encode())
    await node.engine.patch(oid, builder.patch(found.version, found.lineage), int)


async def outcome(call):
    try:
        return await call
    except SheepError as error:
        return type(error)


def started(disk, sizes=SIZES, *, cluster="", reserve_bytes=0):
    """Return a `Node` that does nothing in the background."""
    with (
        patch.object(Sizes, "of_drive", lambda _: sizes),
        patch("storaged.engine.directory._direct_writer", lambda _: None),  # Nobody would hear it.
    ):
        opening = partial(open_store, Path("/nowhere"), cluster, 1, disk=disk)
        try:
            store = opening(reserve_bytes=reserve_bytes)
        except OldFormatError:
            list(converting(disk, sizes, reserve_bytes))
            store = opening(reserve_bytes=reserve_bytes)
    return Node(store, SegmentEngine(store, Work()))


@asynccontextmanager
async def serving(disk, sizes=SIZES):
    """Yield a `Node`. It ends as if killed, unless the block closes its store."""
    node = started(disk, sizes)
    yield node
    node.store.close(clean=False)
