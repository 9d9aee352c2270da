"""What users do with VDIs, snapshots and clones, each operation with what must be there after it.

A file is one byte for each of its blocks of 4 KiB: the byte that fills the block.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from random import Random

import trio

from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import join
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.names import snapshot_file, split_name
from sheepfs.metadata.trash_records import TRASH_KEEP_S, replaced_by_rollback
from sheepfs.runtime.callbacks import completion, read_bytes
from sheepfs.volume.frozen import FrozenVolume
from sheepfs.volume.volume import Volume
from sim.machine import HOST
from sim.world import CLUSTER, World

BLOCK = 4096
OBJECT = OBJECT_SIZE // BLOCK
"""Blocks."""
MOST_OBJECTS = 3
MOST_WRITTEN = 32
"""Blocks."""

_FILLED = [bytes([byte]) * BLOCK for byte in range(256)]

State = Mapping[str, bytes]
"""VDIs and snapshots by file name."""


def overlay(content: bytes, first: int, filling: bytes) -> bytes:
    """Return a file's content after a write of blocks from `first` on."""
    before = content[:first].ljust(first, b"\0")
    return before + filling + content[first + len(filling) :]


class Operations:
    """The files, a mount that works on them, and what is known of both.

    Attributes:
        state: what is there.
        after: what is there once the step under way is complete; else the same.
        cluster: the mount.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self.state: State = {}
        self.after: State = {}
        self.cluster: Cluster
        self._open: dict[str, Volume] = {}
        self._deleted: dict[int, bytes] = {}
        """What is in the trash, or was, by id."""
        self._rng = Random(f"family {world.rng.random()}")
        self._in_parts = False
        """Whether the operation under way changes some blocks before others."""
        self._never_fails = True
        """Whether nothing is wrong that an operation may notice."""
        self._host = world.network.host("mount")
        self._numbers = count(1)

    @asynccontextmanager
    async def _step(self, *, in_parts: bool = False) -> AsyncIterator[dict[str, bytes]]:
        """One change that happens or not; the block says first what is there after it.

        Args:
            in_parts: some blocks of a file may change and others not.
        """
        files = dict(self.state)
        self._in_parts |= in_parts
        self.after = files
        yield files
        self.state = files

    async def _content(self, name: str, cluster: Cluster | None = None) -> bytes:
        cluster = cluster or self.cluster
        cluster.names_changed()
        async with cluster.opened((await cluster.lookup(name)).id) as opened:
            return await content_of(opened, name)

    async def _check(self, name: str, cluster: Cluster | None = None) -> None:
        found, wanted = await self._content(name, cluster), self.state[name]
        assert len(found) == len(wanted), f"{name}: {len(found)} blocks, should be {len(wanted)}"
        bad = [i for i, pair in enumerate(zip(found, wanted, strict=True)) if pair[0] != pair[1]]
        assert not bad, (
            f"{name} differs in {len(bad)} blocks from {bad[0]} on: {found[bad[0]]}, should be"
            f" {wanted[bad[0]]}"
        )

    @asynccontextmanager
    async def _writing_beside(self, name: str) -> AsyncIterator[list[bytes]]:
        """Have somebody write in the block, sometimes; gives what the file is, moment by moment."""
        moments = [self.state[name]]
        if not self._never_fails or self._rng.random() < 0.5:
            yield moments
            return
        volume = await self._volume(name)
        is_over = False

        async def write() -> None:
            while not is_over:
                first, _ = self._range(len(moments[-1]) + 1)
                filling = bytes([self._rng.randrange(1, 256)]) * self._rng.choice((1, 1, 16))
                moments.append(overlay(moments[-1], first, filling))
                await completion(partial(volume.write, first * BLOCK, filling * BLOCK))
                await trio.sleep(self._rng.expovariate(1 / 0.01))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            yield moments
            is_over = True
        self.state = self.after = {**self.state, name: moments[-1]}

    async def _settle_on(self, file: str, moments: list[bytes]) -> None:
        """What was made of a file that changed is as that was at one moment."""
        content = await self._content(file)
        assert content in moments, f"{file} is as its source never was"
        self.state = self.after = {**self.state, file: content}

    async def _volume(self, name: str) -> Volume:
        if name not in self._open:
            self.cluster.names_changed()
            volume = await self.cluster.open((await self.cluster.lookup(name)).id)
            assert isinstance(volume, Volume)
            self._open[name] = volume
        return self._open[name]

    async def _id(self, name: str) -> int:
        self.cluster.names_changed()
        return (await self.cluster.lookup(name)).id

    @asynccontextmanager
    async def _visitor(self) -> AsyncIterator[Cluster]:
        """Have another mount, as `sheepctl` is."""
        host = self.world.network.host("visitor")
        host.live()
        HOST.set(host)
        try:
            store = self.world.etcd_client(host)
            async with join(store, CLUSTER, "visitor", network=host) as cluster:
                yield cluster
                await cluster.close()
        finally:
            HOST.set(self._host)

    @asynccontextmanager
    async def _asked(self) -> AsyncIterator[Cluster]:
        """Yield who is asked to do something: the mount, or another that asks the holder.

        When who asks loses etcd, the holder may do it later: then nobody knows what is there.
        """
        if not self._never_fails or self._rng.random() < 0.7:
            yield self.cluster
            return
        async with self._visitor() as cluster:
            yield cluster

    def _range(self, size: int) -> tuple[int, int]:
        """Return first block and end of a range within so many blocks."""
        first = self._rng.randrange(size)
        if self._rng.random() < 0.3:
            first -= first % OBJECT
        length = self._rng.choice((1, 16, 256, OBJECT, 3 * OBJECT))
        return first, min(first + length, size)

    async def create(self, name: str) -> None:
        """Make an empty VDI."""
        name = f"v{next(self._numbers)}.raw"
        size = self._rng.randrange(1, MOST_OBJECTS * OBJECT)
        async with self._step() as after:
            after[name] = bytes(size)
            await self.cluster.catalog.vdis.create(name, size * BLOCK, self._rng.choice((2, 3)))

    async def write(self, name: str) -> None:
        """Write now and then."""
        volume = await self._volume(name)
        for _ in range(self._rng.randint(1, 4)):
            if self.state[name]:
                first, end = self._range(len(self.state[name]))
                filling = bytes([self._rng.randrange(1, 256)]) * min(end - first, MOST_WRITTEN)
                async with self._step(in_parts=True) as after:
                    after[name] = overlay(after[name], first, filling)
                    data = filling[:1] * (BLOCK * len(filling))
                    await completion(partial(volume.write, first * BLOCK, data))

    async def punch(self, name: str) -> None:
        """Discard a range."""
        if self.state[name]:
            first, end = self._range(len(self.state[name]))
            async with self._step(in_parts=True) as after:
                after[name] = overlay(after[name], first, bytes(end - first))
                await (await self._volume(name)).punch(first * BLOCK, (end - first) * BLOCK)

    async def flush(self, name: str) -> None:
        """Make durable."""
        await completion((await self._volume(name)).flush)

    async def close(self, name: str) -> None:
        """Let the VDI go."""
        volume = self._open.pop(name, None)
        if volume is not None:
            await volume.close()

    async def look(self, name: str) -> None:
        """Read everything."""
        await self._check(name)

    async def snapshot(self, name: str) -> None:
        """Keep the VDI as it is."""
        tag = f"s{next(self._numbers)}"
        file = snapshot_file(name, tag)
        async with self._writing_beside(name) as moments, self._step() as after:
            after[file] = after[name]
            async with self._asked() as cluster:
                await cluster.snapshot(await self._id(name), tag)
        if len(moments) > 1:
            await self._settle_on(file, moments)

    async def copy_snapshot(self, name: str) -> None:
        """Make another snapshot of the same moment."""
        snapshots = [file for file in sorted(self.state) if "@" in file]
        if snapshots:
            source, tag = self._rng.choice(snapshots), f"s{next(self._numbers)}"
            async with self._step() as after:
                after[snapshot_file(split_name(source)[0], tag)] = after[source]
                await self.cluster.copy_snapshot(await self._id(source), tag)

    async def clone(self, name: str) -> None:
        """Make a VDI of another, or of a snapshot."""
        source = self._rng.choice(sorted(self.state))
        to = f"v{next(self._numbers)}.raw"
        if "@" in source:
            async with self._step() as after:
                after[to] = after[source]
                await self.cluster.clone(await self._id(source), to)
            return
        async with self._writing_beside(source) as moments, self._step() as after:
            after[to] = after[source]
            async with self._asked() as cluster:
                await cluster.clone(await self._id(source), to)
        if len(moments) > 1:
            await self._settle_on(to, moments)

    async def rollback(self, name: str) -> None:
        """Make a VDI as one of its snapshots is."""
        snapshots = [file for file in sorted(self.state) if split_name(file)[0] == name != file]
        if snapshots:
            file = self._rng.choice(snapshots)
            record = (await self.cluster.catalog.snapshots.get(*split_name(file))).record
            vdi, before = await self._id(name), self.state[name]
            keep_s = self._rng.choice((0, TRASH_KEEP_S, TRASH_KEEP_S))
            async with self._step() as after:
                after[name] = after[file]
                kept = await self.cluster.rollback(vdi, record, keep_s=keep_s)
            if kept:
                self._deleted[kept] = before

    async def copy(self, name: str) -> None:
        """Copy a range, or all, to another VDI."""
        others = [each for each in sorted(self.state) if "@" not in each and each != name]
        if not self.state[name]:
            return
        if not others or self._rng.random() < 0.5:
            to = f"v{next(self._numbers)}.raw"
            async with self._step() as after:
                after[to] = b""
                await self.cluster.catalog.vdis.create(to, 0, 3)
        else:
            to = self._rng.choice(others)
        source, target = await self._volume(name), await self._volume(to)
        first, end = self._range(len(self.state[name]))
        if self._rng.random() < 0.5:
            first, end = 0, len(self.state[name])
        shift = 0 if self._rng.random() < 0.8 else self._rng.randrange(OBJECT)
        while first < end:
            async with self._step(in_parts=True) as after:
                after[to] = overlay(after[to], first + shift, after[name][first:end])
                done = await self.cluster.copy_range(
                    source, first * BLOCK, target, (first + shift) * BLOCK, (end - first) * BLOCK
                )
                assert done > 0
                assert not done % BLOCK
                moved = self.state[name][first : first + done // BLOCK]
                after[to] = overlay(self.state.get(to, b""), first + shift, moved)
            first += done // BLOCK

    async def flatten(self, name: str) -> None:
        """Cut a clone loose from its origin."""
        async with self._writing_beside(name), self._asked() as cluster:
            await cluster.flatten(await self._id(name))

    async def change_copies(self, name: str) -> None:
        """Keep another number of copies, while somebody writes."""
        async with self._writing_beside(name), self._asked() as cluster:
            await cluster.change_copies(await self._id(name), self._rng.choice((2, 3)))

    async def resize(self, name: str) -> None:
        """Cut or grow."""
        size = self._rng.randrange(MOST_OBJECTS * OBJECT)
        async with self._step(in_parts=True) as after:
            after[name] = after[name][:size].ljust(size, b"\0")
            async with self._asked() as cluster:
                await cluster.resize(await self._id(name), size * BLOCK)

    async def rename(self, name: str) -> None:
        """Give a VDI, and with it its snapshots, another name."""
        to = f"v{next(self._numbers)}.raw"
        async with self._step() as after:
            for file in sorted(after):
                vdi, tag = split_name(file)
                if vdi == name:
                    after[snapshot_file(to, tag) if tag else to] = after.pop(file)
            await self.cluster.rename(name, to, replace=False)
        if name in self._open:
            self._open[to] = self._open.pop(name)

    async def delete(self, name: str) -> None:
        """Delete a VDI or a snapshot."""
        snapshots = [file for file in sorted(self.state) if "@" in file]
        if snapshots and self._rng.random() < 0.5:
            name = self._rng.choice(snapshots)
        else:
            await self.close(name)
            self._deleted[await self._id(name)] = self.state[name]
        async with self._step() as after:
            del after[name]
            await self.cluster.delete(name)

    async def restore(self, name: str) -> None:
        """Bring a VDI back that was deleted, or undo a rollback."""
        found = await self.cluster.catalog.trash.all()
        trash = [item for item, _ in found if item.id in self._deleted]
        if not trash:
            return
        item = self._rng.choice(trash)
        if record := replaced_by_rollback(item):
            if item.name in self.state:
                async with self._step() as after:
                    after[item.name] = self._deleted[item.id]
                    await self.cluster.rollback(record.vdi, record, is_undo=True)
        else:
            async with self._step() as after:
                after[item.name] = self._deleted[item.id]
                await self.cluster.catalog.trash.restore(item.id)

    async def visit(self, name: str) -> None:
        """Have another mount read what is flushed."""
        if name in self._open:
            await self.flush(name)
        async with self._visitor() as cluster:
            await self._check(name, cluster)


async def content_of(opened: Volume | FrozenVolume, name: str) -> bytes:
    """Read a file. Raises AssertionError if a block is not of one byte."""
    content = b""
    for offset in range(0, opened.size, OBJECT_SIZE):
        data = await read_bytes(opened, offset, min(OBJECT_SIZE, opened.size - offset))
        content += data[::BLOCK]
        assert data == b"".join(_FILLED[byte] for byte in data[::BLOCK]), f"{name} is torn"
    return content
