"""A stand-in for the kernel: open files on a simulated mount, whose process comes and goes.

Requests about open files are FUSE messages, answered by the product's `Requests` and `Handles`.

Always holds:
- A request waits while the mount has no process. One that a dead process took and did not answer is
  sent to the next one again, as by Linux 6.9.
- Nothing that a process does after it was killed reaches a program or the next process's journal.
"""

from __future__ import annotations

import errno
import os
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import Any

import trio

from fakes.journal_copy import copied
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import join
from sheepfs.core.errors import SheepError, to_errno
from sheepfs.kernels import mount_commits
from sheepfs.kernels.mount_lane import Shared
from sheepfs.mount import bursts, protocol
from sheepfs.mount.file_requests import Requests
from sheepfs.mount.handles import Handles
from sheepfs.mount.namespace import Directory
from sheepfs.mount.processes import Life
from sheepfs.mount.protocol import RESENT, FallocateMode, LockType, Op
from sheepfs.mount.read_lane import ReadLane
from sheepfs.mount.replies import Replies
from sheepfs.net.link import next_requests
from sheepfs.runtime.journal import Journal, create_file
from sim.lanes import SimPoller
from sim.machine import HOST
from sim.network import DEVICE, SimHost
from sim.world import CLUSTER, RESTART_S, World

LEAVE_S = 10.0
"""For the last answers of a process that leaves in order, and as much again for its flushes."""
WRITER = (100, 101, 103, 201, 203)
"""The bytes that QEMU locks of a disk that it writes ..."""
BACKING = (100, 201, 203)
"""... and of one that it reads, and that nobody else may write."""
BUSY_S = 20e-6
"""So long a process with `has_bursts` may leave requests in the kernel's queue."""
_OF_GUESTS = frozenset({Op.READ, Op.WRITE, Op.FSYNC, Op.FALLOCATE, Op.LSEEK})
_PID = 1
"""Also the owner of POSIX locks, of which there are none: each file owns its locks (OFD)."""


def _error(code: int) -> OSError:
    return OSError(code, errno.errorcode[code])


@dataclass
class _Request:
    """`body`: of a FUSE message; or, without `op`, what libfuse would do in a task."""

    unique: int
    node: int
    op: int
    body: Any
    answered: trio.Event = field(default_factory=trio.Event)
    code: int = 0
    result: Any = None
    sent: float = field(default_factory=lambda: trio.current_time())

    def message(self) -> bytes:
        """Return the request as /dev/fuse gives it."""
        body = self.body if self.op else b""
        size = protocol.IN_HEADER_SIZE + len(body)
        return (
            protocol.IN_HEADER.pack(size, self.op, self.unique, self.node, 0, 0, _PID, 0, 0) + body
        )


class _Device:
    """/dev/fuse, as the read lane of one process uses it."""

    def __init__(self, process: _Process, host: SimHost, requests: Requests) -> None:
        self._process = process
        self._poller = SimPoller(host, process._nursery)
        self._unread: deque[_Request] = deque()
        self._last: _Request
        # The lanes refuse a request that does not fit, and Python takes it from `_unread`.
        buffer = memoryview(bytearray(protocol.WRITE_DATA + mount_commits.LARGEST))
        shared = Shared(DEVICE, buffer, None, None, next_requests(), {}, [])
        self.lane = ReadLane(self._poller, shared, process.handles.by_fh, requests, self._after_run)
        host.descriptors[DEVICE] = self

    def offer(self, burst: Sequence[_Request]) -> list[_Request]:
        """Let the lane take requests; return those that it leaves to Python."""
        self._unread = deque(burst)
        while self._unread and self._poller.offer(DEVICE):
            pass
        return list(self._unread)

    def read(self, space: memoryview) -> int:
        if not self._unread:
            raise BlockingIOError
        self._last = request = self._unread.popleft()
        self._process.taken[request.unique] = request
        message = request.message()[: len(space)]
        space[: len(message)] = message
        return len(message)

    def write(self, parts: Sequence[bytes]) -> int:
        if not self._process.send(parts):
            raise _error(errno.ENOENT)
        return sum(map(len, parts))

    def _after_run(self, taken: int, answered: int, left_bytes: int) -> None:
        if left_bytes:
            self._unread.appendleft(self._last)


class _Process(Replies):
    """One process of a mount, as the kernel sees it: it takes requests and replies."""

    def __init__(self, mount: SimMount, handles: Handles, nursery: trio.Nursery) -> None:
        super().__init__(-1, nursery, handles.interrupts)
        self.handles = handles
        self.taken: dict[int, _Request] = {}
        self.is_reading = False
        self._mount = mount
        self._requests = Requests(self, handles, nursery)
        self._later: dict[int, list[_Request]] = {}
        self.device = _Device(self, mount.host, self._requests) if mount.world.has_lanes else None

    async def go_on(self) -> None:
        """See `Tap.go_on`."""
        await self.handles.restore()
        for vdi in self.handles.to_resume():
            self._later[vdi] = []
            self._nursery.start_soon(self._hold_again, vdi)

    async def _hold_again(self, vdi: int) -> None:
        await self.handles.go_on(vdi)
        self.take([request for request in self._later.pop(vdi) if request.unique in self.taken])

    def take(self, burst: Sequence[_Request]) -> None:
        """See `Tap._read`. Here even a single write may be a batch."""
        for request in burst:
            if request.op not in (Op.READ, Op.WRITE):
                self._requests.write_gathered()
            self._take_one(request)
        self._requests.write_gathered()

    def _take_one(self, request: _Request) -> None:
        self.taken[request.unique] = request
        if request.node in self._later:
            self._later[request.node].append(request)
        elif request.op:
            message, requests = memoryview(request.message()), self._requests
            size = len(message)
            if request.op == Op.READ and bursts.add(message, size, requests.burst):
                if self.device and not self._later:
                    self.device.lane.switch.turn_on()
                requests.read_gathered()
                return
            if request.op == Op.FSYNC and self.device and not self._later:
                self.device.lane.switch.turn_on()
            if request.op == Op.WRITE:
                # Four of five writes take the way of a burst.
                if request.unique % 5 and requests.gather_write(request.unique, message, size):
                    return
                requests.write_gathered()
            requests.answers[request.op](request.unique, message)
        else:
            self._nursery.start_soon(self._call, request.unique, request.body)

    async def _call(self, unique: int, work) -> None:
        try:
            result = await work(self.handles, unique)
        except (SheepError, OSError) as error:
            self._mount.say(f"  refused: {error}")
            self._reply(unique, to_errno(error), None)
        else:
            self._reply(unique, 0, result)

    def _reply(self, unique: int, code: int, result: Any) -> bool:
        if self._mount.process is not self:
            return False
        request = self.taken.pop(unique)  # A second reply is a defect.
        request.code, request.result = code, result
        request.answered.set()
        return True

    def send(self, parts) -> bool:
        reply = b"".join(parts)
        size, code, unique = protocol.OUT_HEADER.unpack_from(reply)
        assert size == len(reply)
        return self._reply(unique, -code, reply[protocol.OUT_HEADER_SIZE :])

    def send_soon(self, *replies: bytes) -> None:
        for reply in replies:
            self.send((reply,))

    def notify(self, notification: bytes) -> bool:
        return True  # This kernel caches nothing.


class SimMount:
    """A mount on a host of its own. It has no process until `start`.

    Attributes:
        cluster: of the process, once that has connected.
        has_bursts: whether a write waits a moment, so that what follows it is taken with it. In a
            world with lanes, a read then waits too.
        life: what /proc says about the programs on this host.
    """

    def __init__(self, world: World, name: str, *, has_bursts: bool = False) -> None:
        self.world = world
        self.name = name
        self.owner = f"{name}:1:/mnt"
        self.has_siblings = False
        self.host = world.network.host(name)
        self.cluster: Cluster | None = None
        self.process: _Process | None = None
        self.journal = Journal(create_file())
        self.numbers = count(_PID + 1)
        self.has_bursts = has_bursts
        self.life = Life.RUNS
        self._is_busy = False
        self._queue: list[_Request] = []
        self._scope = trio.CancelScope()
        self._is_leaving = False
        self._ending, self._ended = trio.Event(), trio.Event()
        self._ended.set()
        world.mounts.append(self)

    def __del__(self) -> None:
        os.close(self.journal.file)

    def say(self, what: str) -> None:
        """Add to the history."""
        self.world.history.say(self.name, what)

    # -- programs ---------------------------------------------------------------------------

    async def life_of(self, program, inode: int) -> Life:
        """See `Processes`."""
        return self.life if program.thread else Life.UNKNOWN

    async def open(self, name: str, flags: int = os.O_RDWR) -> File:
        """Open a disk or snapshot. Raises OSError, as all that files do."""
        vdi = (await self.call(lambda cluster: cluster.lookup(name))).id

        async def work(handles: Handles, unique: int) -> int:
            fh = (await handles.open(vdi, flags)).fh
            handles.opened(fh, unique | RESENT)
            return fh

        return File(self, vdi, await self.ask(vdi, 0, work), flags)

    async def call(self, work: Callable[[Cluster], Awaitable[Any]], node: int = 0) -> Any:
        """Have the process do something with names; the next one repeats it, if this one dies."""
        return await self.ask(node, 0, lambda handles, unique: work(handles.namespace))

    async def ask(self, node: int, op: int, body: Any) -> Any:
        """Send a request, and return the payload of its reply."""
        request = self.send(node, op, body)
        await request.answered.wait()
        if request.code:
            raise _error(request.code)
        return request.result

    def send(self, node: int, op: int, body: Any) -> _Request:
        """Send a request without waiting for its reply."""
        request = _Request(next(self.numbers), node, op, body)
        self._queue.append(request)
        may_wait = op == Op.WRITE or (op == Op.READ and self.world.has_lanes)
        if self.has_bursts and may_wait and not self._is_busy:
            self._is_busy = True
            self.world.nursery.start_soon(self._deliver_later)
        if not self._is_busy:
            self._deliver()
        return request

    def waiting_since(self) -> dict[int, float]:
        """Return for each file when its guest sent the oldest request that has no reply yet."""
        oldest: dict[int, float] = {}
        for request in (*self._queue, *(self.process.taken.values() if self.process else ())):
            if request.op in _OF_GUESTS:
                oldest[request.node] = min(request.sent, oldest.get(request.node, inf))
        return oldest

    async def _deliver_later(self) -> None:
        await trio.sleep(BUSY_S)
        self._is_busy = False
        self._deliver()

    def _deliver(self) -> None:
        token = HOST.set(self.host)
        if self.process is not None and self.process.is_reading:
            burst, self._queue = self._queue, []
            device = self.process.device
            self.process.take(device.offer(burst) if device else burst)
        HOST.reset(token)

    # -- the process ------------------------------------------------------------------------

    async def start(self, after_s: float = 0.0) -> None:
        """Start a process, once the former one has ended. It need not serve yet on return."""
        await trio.sleep(after_s)
        await self._ended.wait()
        self.say("a process starts")
        self._scope = trio.CancelScope()
        self._ending, self._ended = trio.Event(), trio.Event()
        self.host.live()
        self.world.nursery.start_soon(self._run)

    def kill(self) -> None:
        """SIGKILL. Programs keep their files, and wait for the next `start`."""
        self._take_back()
        self.host.die(silent=False)
        if self.cluster is not None:
            for volume in self.cluster.volumes.vdis():
                volume.fence("its mount was killed")
        self._scope.cancel()

    def reboot(self) -> None:
        """End the process and the mount: requests fail, and the next `start` mounts anew."""
        self.kill()
        os.close(self.journal.file)
        self.journal = Journal(create_file())
        requests, self._queue = self._queue, []
        for request in requests:
            request.code = errno.ENOTCONN
            request.answered.set()

    async def leave(self) -> None:
        """End the process in order, as `--replace` does: the next `start` takes the files over."""
        self._is_leaving = True
        self._ending.set()
        with trio.move_on_after(2 * LEAVE_S):
            await self._ended.wait()
        self.kill()

    async def unmount(self) -> None:
        """Flush and close everything, and end the process."""
        await self.call(lambda cluster: trio.lowlevel.checkpoint())  # It may have none just now.
        self._is_leaving = False
        self._ending.set()
        await self._ended.wait()

    def _take_back(self) -> None:
        """Keep what the process leaves behind: its journal, and the requests that it has taken."""
        former, self.journal = self.journal, copied(self.journal)
        os.close(former.file)
        former.file = -1
        self._close_device()

    def _close_device(self) -> None:
        """Drop the process's later replies, and keep its requests for the next one."""
        if self.process is not None:
            unanswered = list(self.process.taken.values())
            for request in unanswered:
                request.unique |= RESENT
            self._queue[:0] = unanswered
            self.process.taken.clear()
            self.process = None

    async def _run(self) -> None:
        HOST.set(self.host)
        with self._scope:
            while True:
                try:
                    await self._connect_and_serve()
                    break
                except SheepError as error:
                    assert self.process is None or self._ending.is_set(), "the mount has crashed"
                    self.say(f"its process ends: {error}")
                    self._take_back()
                if self._ending.is_set():
                    break
                await trio.sleep(RESTART_S)
        self.cluster = self.process = None
        self._ended.set()

    async def _connect_and_serve(self) -> None:
        journal, store = self.journal, self.world.etcd_client(self.host)
        journal.writes.is_used = self.world.has_write_cache
        async with join(
            store, CLUSTER, self.owner, stays=True, journal=journal, network=self.host
        ) as self.cluster:
            async with trio.open_nursery() as nursery:
                handles = Handles(self.cluster, nursery, journal, has_siblings=self.has_siblings)
                handles.processes = self
                await self._serve(_Process(self, handles, nursery))
                nursery.cancel_scope.cancel()
            self._close_device()
            await self.cluster.close()
            self._take_back()

    async def _serve(self, process: _Process) -> None:
        await process.go_on()
        await trio.lowlevel.checkpoint_if_cancelled()
        self.process, process.is_reading = process, True
        self._deliver()
        await self._ending.wait()
        if not self._is_leaving:
            await process.handles.shut_down()
            return
        process.is_reading = False
        if process.device:
            process.device.lane.switch.turn_off(rest_s=inf)
        with trio.move_on_after(LEAVE_S):
            while process.taken:
                await trio.sleep(0.01)
        process.handles.namespace.leave()


class File:
    """A file that a program has open, with O_DIRECT."""

    def __init__(self, mount: SimMount, vdi: int, fh: int, flags: int) -> None:
        self.mount = mount
        self.vdi = vdi
        self._fh = fh
        self._flags = flags
        self._owner = next(mount.numbers)

    async def __aenter__(self) -> File:
        return self

    async def __aexit__(self, kind, error, traceback) -> None:
        if error is None or isinstance(error, OSError):
            await self.close()

    async def _ask(self, op: Op, layout: str, *fields: int, data: bytes = b"") -> bytes:
        body = struct.pack(f"<Q{layout}", self._fh, *fields)
        return await self.mount.ask(self.vdi, op, body + data)

    async def read(self, offset: int, size: int) -> bytes:
        return await self._ask(Op.READ, "QI12xI4x", offset, size, self._flags)

    async def write(self, offset: int, data: bytes, *, dsync: bool = False) -> None:
        flags = self._flags | (os.O_DSYNC if dsync else 0)
        reply = await self._ask(Op.WRITE, "QI12xI4x", offset, len(data), flags, data=data)
        assert struct.unpack("<I4x", reply) == (len(data),)

    async def fsync(self) -> None:
        await self._ask(Op.FSYNC, "8x")

    async def fallocate(self, offset: int, size: int, mode: int = 0) -> None:
        await self._ask(Op.FALLOCATE, "QQI4x", offset, size, mode)

    async def punch(self, offset: int, size: int) -> None:
        await self.fallocate(offset, size, FallocateMode.PUNCH_HOLE | FallocateMode.KEEP_SIZE)

    async def seek(self, offset: int, whence: int) -> int:
        return struct.unpack("<Q", await self._ask(Op.LSEEK, "QI4x", offset, whence))[0]

    async def size(self) -> int:
        async def work(handles: Handles, unique: int) -> int:
            return (await Directory(handles.namespace, handles).getattr(self.vdi, None)).st_size

        return await self.mount.ask(self.vdi, 0, work)

    async def setlk(self, kind: LockType, start: int, end: int) -> None:
        """F_OFD_SETLK; `end` is the last byte."""
        await self._ask(Op.SETLK, "QQQII8x", self._owner, start, end, kind, _PID)

    async def getlk(self, byte: int) -> bool:
        """Return whether anybody else has a lock on a byte."""
        reply = await self._ask(Op.GETLK, "QQQII8x", self._owner, byte, byte, LockType.WRITE, _PID)
        return struct.unpack("<16xI4x", reply) != (LockType.UNLOCK,)

    async def lock(self, wanted: Sequence[int] = WRITER) -> None:
        """Lock as QEMU does: take its bytes, then look for conflicts (EAGAIN).

        Byte 100 + n says "I have permission n", and byte 200 + n "nobody else may have it".
        """
        try:
            for byte in wanted:
                await self.setlk(LockType.READ, byte, byte)
            for byte in wanted:
                if await self.getlk(byte + 100 if byte < 200 else byte - 100):
                    raise _error(errno.EAGAIN)
        except OSError:
            await self.unlock(wanted)
            raise

    async def unlock(self, locked: Sequence[int] = WRITER) -> None:
        for byte in locked:
            await self.setlk(LockType.UNLOCK, byte, byte)

    async def close_duplicate(self) -> None:
        await self._ask(Op.FLUSH, "8xQ", _PID)

    async def close(self) -> None:
        """The file is closed even if this fails. As in Linux, nobody waits for the RELEASE."""
        try:
            await self.close_duplicate()
        finally:
            self.mount.send(self.vdi, Op.RELEASE, struct.pack("<QI12x", self._fh, self._flags))
