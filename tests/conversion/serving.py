"""A data directory as a daemon opens it, with its engine, and without threads."""

from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from conversion.rig import SIZES, _Inline
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.engine.opening import SEGMENTS, open_store, segment_engine
from storaged.replica.file_engine import FileEngine
from storaged.segments.sizes import Sizes
from storaged.segments.tasks import Inline
from storaged.store.format import SUMS


class Work(Inline, _Inline):
    failed = staticmethod(pytest.fail)


class Node(NamedTuple):
    store: Any
    engine: Any
    background: trio.Event

    async def finish(self):
        """Let the background convert all that it can."""
        self.background.set()
        await wait_all_tasks_blocked()

    async def content(self, oid):
        """Return block -> data, or the class of its error, without holes."""
        sums, found = SUMS[1024].unpack(await self.engine.sums(oid)), {}
        for n in (n for n, entry in enumerate(sums) if entry):
            data = await outcome(self.engine.read(oid, n * BLOCK_SIZE, BLOCK_SIZE))
            found[n] = data if isinstance(data, type) else b"".join(data)
        return found


async def outcome(call):
    try:
        return await call
    except SheepError as error:
        return type(error)


@asynccontextmanager
async def serving(disk, engine=SEGMENTS, sizes=SIZES):
    """Yield a `Node`. It ends as if killed, unless the block closes its store."""
    with (
        patch.object(Sizes, "of_drive", lambda _: sizes),
        patch("storaged.engine.directory._direct_writer", lambda _: None),  # Nobody would hear it.
    ):
        store = open_store(Path("/nowhere"), "", 1, engine=engine, disk=disk, reserve_bytes=0)
    if store.directory.superblock.has_segments:
        node = Node(store, segment_engine(store, Work()), trio.Event())
    else:
        node = Node(store, FileEngine(store, Work(), lambda _: (3, 0)), trio.Event())
    async with trio.open_nursery() as nursery:
        node.engine.start(nursery, lambda _: node.background.wait())
        yield node
        nursery.cancel_scope.cancel()
    store.close(clean=False)
