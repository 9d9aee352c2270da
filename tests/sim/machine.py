"""Disk, etcd client and worker threads of a simulated host: slow, failing and mortal.

The parts are the fakes that pass the real parts' conformance tests; here they get a host that can
be paused or die, and latencies drawn by seed.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from random import Random
from typing import Any

import outcome
import trio

from fakes.faulty_disk import BLOCK, FaultyDisk
from fakes.memory_etcd import FakeEtcd, FakeServer
from sheepfs.core.errors import UnreachableError
from sheepfs.core.kv import Transaction
from sheepfs.core.wire import Buffer
from sim.drive_queue import DriveQueue
from sim.network import SimHost
from sim.segment_damage import BITMAP_BLOCKS
from storaged.store.disk import Activity

HOST: ContextVar[SimHost | None] = ContextVar("HOST", default=None)
"""Whose program the current task is a part of."""


FREE_S = 2.0
"""How long it takes to free the space of an object, on a hard disk that has much to do."""


class KilledError(BaseException):
    """The process is gone: raised by the system call that it did not live to see the end of."""


class SimEtcdServer(FakeServer):
    """etcd, whose leader may be lost for a while: nothing is answered, and no lease ends."""

    def __init__(self) -> None:
        super().__init__()
        self.is_down = False
        self.hangs_until = 0.0
        """When the last call ends that it leaves unanswered."""

    def expire(self) -> None:
        if not self.is_down:
            super().expire()

    def next_expiry(self) -> float:
        return float("inf") if self.is_down else super().next_expiry()

    def elect(self) -> None:
        """Have a leader again, which counts every lease from now."""
        self.is_down = False
        now = trio.current_time()
        self._leases = {lease: (ttl_s, now + ttl_s) for lease, (ttl_s, _) in self._leases.items()}
        self._notify()


class SimEtcd(FakeEtcd):
    """A client of etcd on a host."""

    server: SimEtcdServer

    def __init__(self, server: SimEtcdServer, host: SimHost, rng: Random) -> None:
        super().__init__(server)
        self._host = host
        self._rng = rng
        self.trouble = 0.0
        """Share of transactions whose answers get lost, or that get lost themselves."""

    @property
    def is_well(self) -> bool:
        """Whether this client has no trouble of its own."""
        return self._is_watching and not self._is_partitioned and not self.trouble

    async def _call(self) -> None:
        host = self._host
        await trio.sleep(host.network.latency())
        await host.running()
        if not host.alive:
            raise UnreachableError("this host is dead")
        if self.server.is_down:
            await self._hang(self._rng.choice((0.01, self.deadline_s)))
            raise UnreachableError("etcd has no leader")
        await super()._call()

    async def _hang(self, seconds: float) -> None:
        self.server.hangs_until = max(self.server.hangs_until, trio.current_time() + seconds)
        await super()._hang(seconds)

    async def _send(self, txn: Transaction) -> int | None:
        if self.trouble and self._rng.random() < self.trouble:
            if self._rng.random() < 0.5:
                self.lose_next_reply()
            else:
                self.fail_next_commit()
        return await super()._send(txn)


class ProcessDisk:
    """A disk as one process sees it: after the process's death it does nothing more.

    Attributes:
        calls_left: the process dies within the call that finds none left.
        fail_next: name of a method -> errno of its next call.
        spoil_next: what becomes of the next write of object data: "lost" or "misdirected", although
            it succeeds, ...
        may_spoil: ... provided that this says so then.
        is_evicted: whether the next read of a segment store misses the page cache.
        has_slow_punches: whether blocks of a segment take long to free.
        has_lost_pages: whether a failed sync has undone writes.
        queue: is told of the calls that cost the drive time.
    """

    root = ""
    has_slow_punches = False
    has_lost_pages = False

    def __init__(
        self,
        disk: FaultyDisk,
        on_death: Callable[[], None],
        on_loss: Callable[[], None],
        on_wait: Callable[[float], None],
    ) -> None:
        """Use a disk.

        Args:
            on_loss: told when what was written is lost, and the process lives on.
            on_wait: told how many seconds a call takes, of those that take long.
        """
        self.disk = disk
        self.has_reliable_syncfs = disk.has_reliable_syncfs
        self.alive = True
        self.calls_left = -1
        self.fail_next: dict[str, int] = {}
        self.spoil_next = ""
        self.may_spoil: Callable[[], bool] = lambda: True
        self.is_evicted: Callable[[], bool] = lambda: False
        self.queue = DriveQueue()
        self._paths: dict[int, str] = {}
        self._segments: set[int] = set()
        """Descriptors of segments, and of the first copies of table files."""
        self._on_death = on_death
        self._on_loss = on_loss
        self._on_wait = on_wait

    def _before(self, name: str) -> None:
        if not self.alive:
            raise KilledError
        if self.calls_left >= 0:
            self.calls_left -= 1
            if self.calls_left < 0:
                self.alive = False
                self._on_death()
                raise KilledError
        if name in self.fail_next:
            error = self.fail_next.pop(name)
            if name == "fdatasync":
                # As Linux does: the pages count as clean then, whatever becomes of them.
                self.disk.lose_dirty_pages()
                self.has_lost_pages = True
                self._on_loss()
            raise OSError(error, os.strerror(error))

    def open(self, path: str, *, create: bool = False, truncate: bool = False) -> int:
        """See Disk."""
        self._before("open")
        fd = self.disk.open(path, create=create, truncate=truncate)
        self._paths[fd] = path
        if path.startswith(("segments/", "tables/")) and not path.endswith(".second"):
            self._segments.add(fd)
        return fd

    def pread_nowait(self, fd: int, buffer: bytearray, offset: int, /) -> int:
        """See Disk."""
        self._before("pread_nowait")
        if fd in self._segments and self.is_evicted():
            raise BlockingIOError(errno.EAGAIN, "cold")
        return self.disk.pread_nowait(fd, buffer, offset)

    def pwrite(self, fd: int, data: Buffer, offset: int, /) -> int:
        """See Disk."""
        self._before("pwrite")
        # Zeros stand in for fallocate, which writes no data.
        if self.queue.rate and bytes(data) != bytes(len(data)):
            self.queue.write(self._paths.get(fd, ""), offset, len(data))
        astray = BITMAP_BLOCKS * BLOCK
        is_hit = self.spoil_next and fd in self._segments and offset >= astray
        if is_hit and any(data[:BLOCK]) and self.may_spoil():  # Zeros only allocate.
            how, self.spoil_next = self.spoil_next, ""
            if how == "misdirected":
                self.disk.pwrite(fd, data, astray)
            return len(data)
        return self.disk.pwrite(fd, data, offset)

    def pread(self, fd: int, length: int, offset: int, /) -> bytes:
        """See Disk."""
        self._before("pread")
        data = self.disk.pread(fd, length, offset)
        self.queue.read(self._paths.get(fd, ""), offset, len(data))
        return data

    def fdatasync(self, fd: int, /) -> None:
        """See Disk."""
        self._before("fdatasync")
        self.disk.fdatasync(fd)
        self.queue.sync(self._paths.get(fd, ""))

    def drop_cache(self, fd: int, /) -> None:
        """See Disk."""
        self._before("drop_cache")
        self.disk.drop_cache(fd)
        self.queue.drop_cache(self._paths.get(fd, ""))

    def syncfs(self) -> None:
        """See Disk."""
        self._before("syncfs")
        self.disk.syncfs()
        self.queue.sync()

    def activity(self) -> Activity:
        """See Disk."""
        self._before("activity")
        return self.queue.activity() if self.queue.rate else self.disk.activity()

    def punch(self, fd: int, offset: int, length: int, /) -> None:
        """See Disk."""
        self._before("punch")
        self.disk.punch(fd, offset, length)
        if self.has_slow_punches and fd in self._segments:
            self._on_wait(FREE_S)

    def close(self, fd: int, /) -> None:
        """See Disk. What a dead process had open is closed already."""
        if self.alive:
            self.disk.close(fd)


def _passed_on(name: str) -> Callable[..., Any]:
    def call(self: ProcessDisk, *args: Any, **kwargs: Any) -> Any:
        self._before(name)
        return getattr(self.disk, name)(*args, **kwargs)

    return call


for _name in (
    "truncate", "fsync_dir",
    "rename", "unlink", "mkdir", "listdir", "space", "allocated",
    "lock", "write_out", "changed", "set_changed", "extents",
):  # fmt: skip
    setattr(ProcessDisk, _name, _passed_on(_name))


class Threads:
    """Worker threads without threads: what they do happens in one piece, some time later.

    Attributes:
        delay_s: host -> mean time that a job waits for its disk.
        longest_s: the limit of each of a job's two waits, before and after its work.
        queues: host -> its drive. A job ends when the drive has served its requests.
        hung: host whose disk hangs -> set when it gets on.
        are_at_work: what runs now runs in one of them, so no event loop waits for it.
    """

    def __init__(self, rng: Random) -> None:
        self.delay_s: dict[str, float] = {}
        self.longest_s = float("inf")
        self.queues: dict[str, DriveQueue] = {}
        self.hung: dict[str, trio.Event] = {}
        self.are_at_work = False
        self._rng = rng

    @contextmanager
    def hanging(self, *hosts: str) -> Iterator[None]:
        """Have the disks of hosts neither answer nor fail in the block."""
        gets_on = trio.Event()
        self.hung.update(dict.fromkeys(hosts, gets_on))
        try:
            yield
        finally:
            for host in hosts:
                del self.hung[host]
            gets_on.set()

    async def run_sync(self, function: Callable[..., Any], *args: Any, **_: Any) -> Any:
        """Stand in for `trio.to_thread.run_sync`: a job that has begun is never cancelled."""
        await trio.lowlevel.checkpoint_if_cancelled()
        host = HOST.get()
        mean_s = 0.0005 if host is None else self.delay_s.get(host.name, 0.0005)
        with trio.CancelScope(shield=True):
            await trio.sleep(min(self._rng.expovariate(1 / mean_s), self.longest_s))
            if host is not None:
                await host.running()
                if (gets_on := self.hung.get(host.name)) is not None:
                    await gets_on.wait()
            queue = self.queues.get(host.name) if host else None
            self.are_at_work = True
            try:
                result = function(*args)
            finally:
                self.are_at_work = False
            for batch in queue.take() if queue else ():
                await trio.sleep_until(queue.submit(batch))
            if self._rng.random() < 0.5:
                await trio.sleep(min(self._rng.expovariate(1 / mean_s), self.longest_s))
        return result

    def start(
        self, work: Callable[[], None], ended: Callable[[outcome.Outcome[None]], None]
    ) -> None:
        """Stand in for `storaged.replica.diskwork.start_thread`."""

        async def thread() -> None:
            try:
                with trio.CancelScope(shield=True):
                    await self.run_sync(work)
            except (Exception, KilledError) as error:  # Or `DiskWork.finish` waits for ever.
                result: outcome.Outcome[None] = outcome.Error(error)
            else:
                result = outcome.Value(None)
            ended(result)

        # Of a daemon's own: what it has begun ends with it.
        nursery = trio.lowlevel.current_task().parent_nursery
        assert nursery is not None
        nursery.start_soon(thread)
