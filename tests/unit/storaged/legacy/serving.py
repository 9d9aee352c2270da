"""A data directory as a daemon opens it, but without threads."""

from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

from fakes.stores import open_store
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.replica import comparison
from storaged.replica.patching import apply_patch
from storaged.store.directory import OldFormatError
from storaged.store.patch import PatchBuilder
from storaged.store.rows import NOTHING, Write
from storaged.store.segments.sizes import Sizes
from storaged.store.waiting import when_ready
from unit.storaged.legacy.rig import SIZES, converting


class Node(NamedTuple):
    store: Any
    directory: Any

    async def put(self, oid, offset, data, base=0, **options):
        """Write, or discard so many bytes."""
        prev = entry.version if (entry := self.store.get(base or oid)) else 0
        row = Write(oid, offset, data, prev, prev + 1, base if prev else NOTHING)
        await when_ready(lambda: self.store.write(row, **options))

    async def get(self, oid, first=0, count=1):
        return await self.store.read(oid, first * BLOCK_SIZE, count * BLOCK_SIZE)

    async def commit(self):
        await self.store.flush()

    async def content(self, oid):
        """Return block -> data, or the class of its error, without holes."""
        sums, found = (await self.store.table(oid)).checksums, {}
        for n in (n for n, entry in enumerate(sums) if entry):
            found[n] = await outcome(self.store.read(oid, n * BLOCK_SIZE, BLOCK_SIZE))
        return found


async def pull(node, oid, source):
    builder = PatchBuilder(await comparison.digests(node.store, oid))
    found = await comparison.difference(source.store, oid, builder.digests)
    builder.add(found.encode())
    await apply_patch(node.store, oid, builder.patch(found.version, found.lineage), int)


async def outcome(call):
    try:
        return await call
    except SheepError as error:
        return type(error)


def started(disk, sizes=SIZES, *, cluster="", reserve_bytes=0):
    """Return a `Node` that does nothing in the background."""
    with (
        patch.object(Sizes, "of_drive", lambda _: sizes),
        patch("storaged.store.opening._direct_writer", lambda _: None),  # Nobody would hear it.
    ):
        opening = partial(open_store, Path("/nowhere"), cluster, 1, disk=disk)
        try:
            store = opening(reserve_bytes=reserve_bytes)
        except OldFormatError:
            list(converting(disk, sizes, reserve_bytes))
            store = opening(reserve_bytes=reserve_bytes)
    return Node(store, store._directory)


@asynccontextmanager
async def serving(disk, sizes=SIZES):
    """Yield a `Node`. It ends as if killed, unless the block closes its store."""
    node = started(disk, sizes)
    yield node
    node.store.close(clean=False)
