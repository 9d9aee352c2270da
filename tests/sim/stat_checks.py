"""Beside a seed's faults, change a disk in every way and check `stat` on another mount.

The VMs' disks never rest, so their times would advance even if single changes went unnoticed. This
disk gets one operation at a time.
"""

from __future__ import annotations

import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from random import Random
from typing import Any

import pyfuse3
import trio

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.mount.handles import Handles
from sheepfs.mount.namespace import Directory
from sim.kernel import File, SimMount
from sim.tolerated import Tolerated

TIME_S, CRASH_S, SPACE_S = 6.0, 13.0, 30.0
"""How long the time, the time after a crash, and the used space may lag in a sound cluster."""
IDLE_S = 12.0
POLL_S = 1.1
LONG_AGO = 1e9
OBJECT_BLOCKS = OBJECT_SIZE // BLOCK_SIZE
OBJECTS = 3
GUESSING = re.compile("mount|etcd|leaders|clock|restart|directory")
"""The faults that may cost a holder its lock, its clock, or the nodes with the latest data."""
OPERATIONS = (
    "write", "overwrite", "discard_block", "discard_object", "truncate", "write_and_close",
    "write_while_read", "snapshot", "clone", "copy", "rollback", "touch", "rest", "crash",
)  # fmt: skip
"""Methods of `Inspector`."""
Status = pyfuse3.EntryAttributes


async def stat(mount: SimMount, name: str) -> Status:
    """Look a file up, as the kernel does. Raises OSError."""
    return await _ask(mount, lambda folder: folder.lookup(pyfuse3.ROOT_INODE, name.encode(), None))


async def fstat(file: File) -> Status:
    """Return the attributes of an open file. Raises OSError."""
    return await _ask(file.mount, lambda folder: folder.getattr(file.vdi, None))


async def _ask(mount: SimMount, request: Callable[[Directory], Awaitable[Status]]) -> Status:
    async def work(handles: Handles, unique: int) -> Status:
        try:
            return await request(Directory(handles.namespace, handles))
        except pyfuse3.FUSEError as error:
            raise OSError(error.errno, os.strerror(error.errno)) from error

    return await mount.ask(0, 0, work)


def second_of(status: Status) -> int:
    return status.st_mtime_ns // 10**9


class Inspector:
    """Writes on the VMs' mounts, and looks on the last mount."""

    def __init__(self, faults: Tolerated, mounts: Sequence[SimMount], seed: int) -> None:
        self.is_ending = False
        self._faults = faults
        *self._writers, self._observer = mounts
        self._random = Random(f"stat {seed}")
        # Short seeds do little more than this one. The shift pairs each with every kind of seed.
        self._first = OPERATIONS[(seed + seed // len(OPERATIONS)) % len(OPERATIONS)]
        self._numbers = count(1)
        self._name = ""
        self._file: File | None = None
        self._blocks: set[int] = set()
        """Those that have data."""
        self._began = 0.0
        self._victim = SimMount(faults.world, "doomed")

    async def run(self) -> None:
        """Check operations until `is_ending`."""
        operation = self._first
        while not self.is_ending:
            await self.check(operation)
            operation = self._random.choice(OPERATIONS)
        await self.close()

    async def check(self, operation: str) -> None:
        """Do one operation, and wait until `stat` shows its outcome."""
        self._began = trio.current_time()
        try:
            if self._file is None:
                await self._create()
            self._observer.say(f"stat: {operation} of {self._name}")
            await getattr(self, operation)()
            if not self.is_ending:
                await self._expect_space(self._name)
        except OSError as error:
            if not self._has_met_fault():
                raise AssertionError(f"stat: {operation} fails") from error
            await self.close()  # What it holds is unknown now: go on with another disk.
            await trio.sleep(POLL_S)

    # -- what must hold ---------------------------------------------------------------------

    def _has_met_fault(self) -> bool:
        return self._has_lost_contact() or any(
            each.whole > self._began for each in self._faults.troubles
        )

    def _has_lost_contact(self) -> bool:
        """Return whether the operation has met a fault after which a mount has to guess."""
        return any(
            max(each.whole, each.hangs_until) + CRASH_S > self._began
            for each in self._faults.troubles
            if GUESSING.search(each.promise.fault)
        )

    async def _expect(
        self, what: str, look: Callable[[], Awaitable[Status]], holds: Any, within_s: float
    ) -> None:
        since = trio.current_time()
        while True:
            asked_at = trio.current_time()
            found = await look()
            assert found.st_blocks or not self._blocks, f"{self._name} has data, but no blocks"
            if holds(found):
                return
            ends = [max(each.whole, each.hangs_until) + TIME_S for each in self._faults.troubles]
            assert asked_at < max([since, *ends]) + within_s, (
                f"stat does not show {what}: {found.st_blocks} blocks, time {second_of(found)}"
            )
            await trio.sleep(POLL_S)

    def _look(self) -> Awaitable[Status]:
        return stat(self._observer, self._name)

    @asynccontextmanager
    async def _changing(self, within_s: float = TIME_S, look: Any = None) -> AsyncIterator[None]:
        """Expect a later whole second after the block."""
        look = look or self._look
        before = second_of(await look())

        def is_newer(found: Status) -> bool:
            # A time that the observer has assumed during a fault may be ahead of the holder's.
            return (
                second_of(found) != before
                if self._has_lost_contact()
                else second_of(found) > before
            )

        yield
        await self._expect(f"a newer time of {self._name}", look, is_newer, within_s)

    async def _expect_space(self, name: str) -> None:
        size = len(self._blocks) * BLOCK_SIZE
        await self._expect(
            f"{size} bytes in {name}",
            lambda: stat(self._observer, name),
            lambda found: size <= found.st_blocks * 512 <= max(size, BLOCK_SIZE),
            SPACE_S,
        )

    async def _expect_copy(self, name: str) -> None:
        """Nobody counts it again, so a fault may leave it with an estimate."""
        assert (await stat(self._observer, name)).st_blocks, f"{name} has data, but no blocks"
        if not self._has_met_fault():
            size = (await stat(self._observer, name)).st_blocks * 512
            assert size == len(self._blocks) * BLOCK_SIZE or self._has_met_fault(), (
                f"{name}: {size}"
            )

    # -- steps ------------------------------------------------------------------------------

    async def _call(self, work: Callable[[Any], Awaitable[Any]]) -> Any:
        return await (self._file.mount if self._file else self._writers[0]).call(work)

    async def _create(self) -> None:
        self._name, self._blocks = f"stat{next(self._numbers)}.raw", set()
        await self._call(lambda c: c.catalog.vdis.create(self._name, OBJECTS * OBJECT_SIZE))
        await self._open()
        await self._write()
        await self._wait_settled()

    async def _open(self, mount: SimMount | None = None) -> None:
        self._file = await (mount or self._random.choice(self._writers)).open(self._name)
        with trio.move_on_after(TIME_S):
            while True:
                with suppress(BlockingIOError):  # The last close may not have ended yet.
                    return await self._file.lock()
                await trio.sleep(POLL_S)
        await self._file.lock()

    async def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):
                await file.unlock()
            with suppress(OSError):
                await file.close()

    async def _write(self, block: int | None = None) -> None:
        if block is None:
            block = self._random.randrange(OBJECTS) * OBJECT_BLOCKS + self._random.randrange(4)
        await self._file.write(block * BLOCK_SIZE, self._random.randbytes(BLOCK_SIZE))
        await self._file.fsync()
        self._blocks.add(block)

    async def _discard(self, first: int, blocks: int) -> None:
        self._blocks -= set(range(first, first + blocks))
        await self._file.punch(first * BLOCK_SIZE, blocks * BLOCK_SIZE)
        await self._file.fsync()
        here = await fstat(self._file)
        assert here.st_blocks * 512 >= len(self._blocks) * BLOCK_SIZE or self._has_lost_contact()

    async def _wait_settled(self) -> None:
        """Wait until the observer has the holder's time: a late one would pass for the next."""
        ours = (await fstat(self._file)).st_mtime_ns
        await self._expect("the holder's time", self._look, lambda s: s.st_mtime_ns >= ours, TIME_S)

    async def _wait_reported(self) -> None:
        """In a fault, the previous operation may have ended only just now, and has a report due."""
        if self._has_met_fault():
            await trio.sleep(TIME_S)
            await self._wait_settled()

    # -- operations -------------------------------------------------------------------------

    async def write(self) -> None:
        async with self._changing():
            await self._write()

    async def overwrite(self) -> None:
        async with self._changing():
            await self._write(min(self._blocks, default=0))

    async def discard_block(self) -> None:
        async with self._changing():
            await self._discard(max(self._blocks, default=0), 1)

    async def discard_object(self) -> None:
        """One of two that have data, and that the holder has counted."""
        for block in (0, 1, OBJECT_BLOCKS, OBJECT_BLOCKS + 1):
            await self._write(block)
        await self._expect_space(self._name)
        async with self._changing():
            await self._discard(self._random.randrange(2) * OBJECT_BLOCKS, OBJECT_BLOCKS)

    async def truncate(self) -> None:
        """To the same size in the end, so that only the time tells."""
        vdi = self._file.vdi
        async with self._changing():
            self._blocks &= set(range(OBJECT_BLOCKS))
            await self._call(lambda cluster: cluster.resize(vdi, OBJECT_SIZE))
            await self._call(lambda cluster: cluster.resize(vdi, OBJECTS * OBJECT_SIZE))

    async def write_and_close(self) -> None:
        """Twice, within a second as a rule."""
        for _ in range(2):
            async with self._changing():
                await self._write()
                await self.close()
            await self._open()

    async def write_while_read(self) -> None:
        file = await self._observer.open(self._name, os.O_RDONLY)
        async with file, self._changing(look=lambda: fstat(file)):
            await self._write()

    async def snapshot(self) -> str:
        tag, vdi = f"s{next(self._numbers)}", self._file.vdi
        await self._write()
        made = await self._call(lambda cluster: cluster.snapshot(vdi, tag))
        await trio.sleep(POLL_S)  # The observer may have a listing without it.
        await self._expect_copy(made.name)
        await self._wait_settled()
        return tag

    async def clone(self) -> None:
        name, vdi = f"clone{next(self._numbers)}.raw", self._file.vdi
        await self._write()
        await self._call(lambda cluster: cluster.clone(vdi, name))
        await trio.sleep(POLL_S)
        await self._expect_copy(name)
        await self._wait_settled()

    async def copy(self) -> None:
        name, vdi = f"copy{next(self._numbers)}.raw", self._file.vdi

        async def copy(cluster: Any) -> None:
            made = await cluster.create(name, 0o600, 0, 0)
            async with cluster.opened(vdi) as source, cluster.opened(made.id) as target:
                await cluster.copy_range(source, 0, target, 0, source.size)

        await self._write()
        await self._call(copy)
        await trio.sleep(POLL_S)
        await self._expect_copy(name)
        await self._wait_settled()

    async def rollback(self) -> None:
        tag, vdi, kept = await self.snapshot(), self._file.vdi, set(self._blocks)

        async def roll_back(cluster: Any) -> None:
            await cluster.rollback(
                vdi, (await cluster.catalog.snapshots.get(self._name, tag)).record
            )

        await self._write()
        await self.close()
        await trio.sleep(POLL_S)
        async with self._changing():
            await self._call(roll_back)
            self._blocks = kept
        await self._open()

    async def touch(self) -> None:
        """On any host. The time stays until the next write."""
        await self._wait_reported()
        vdi, mount = self._file.vdi, self._random.choice((*self._writers, self._observer))
        await mount.call(lambda cluster: cluster.set_attributes(vdi, modified=LONG_AGO))
        await trio.sleep(TIME_S)
        assert second_of(await self._look()) == LONG_AGO or self._has_lost_contact(), (
            "touch is undone"
        )
        await self.write()

    async def rest(self) -> None:
        await self._wait_reported()
        before = (await self._look()).st_mtime_ns
        await self._file.fsync()
        await trio.sleep(IDLE_S)
        after = (await self._look()).st_mtime_ns
        assert after == before or self._has_lost_contact(), f"the idle {self._name} has a new time"

    async def crash(self) -> None:
        """The holder's host dies right after a flush, and an operator frees the disk later."""
        await self.close()
        await self._victim.start()
        try:
            await self._open(self._victim)
            vdi = self._file.vdi
            async with self._changing(CRASH_S):
                await self._write()
                self._victim.reboot()
        finally:
            self._victim.reboot()
            self._file = None
        await self._call(lambda cluster: cluster.attachments.take_from_holder(vdi))
        await self._open()


@asynccontextmanager
async def beside(faults: Tolerated, mounts: Sequence[SimMount], seed: int) -> AsyncIterator[None]:
    """Check `stat` in the block, and finish the operation that is under way at its end."""
    inspector = Inspector(faults, mounts, seed)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(inspector.run)
        yield
        inspector.is_ending = True
