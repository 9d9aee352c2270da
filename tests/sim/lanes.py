"""Stand-ins for epoll, descriptors and io_uring, on which the read lane's Python twins run.

Always holds:
- A run takes no simulated time, and serves the one descriptor that has become readable. So each
  read that has to wait is adopted, and a later run or Python finishes it.
- What a run leaves goes to the descriptor's handler in the same step, as with the real poller.
Source: docs/internals/simulation.md.
"""

from __future__ import annotations

import errno
import select
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import trio

from sheepfs.kernels import lane, mount_commits, mount_lane, node_commits, node_lane
from sheepfs.kernels.block_reads import read_blocks
from sheepfs.mount import commit_lane
from sheepfs.mount import read_lane as mount_side
from sheepfs.net import lane_switch
from sheepfs.runtime.poller import Handler, Poller, Wait
from sheepfs.volume import reading
from sim.direct_appends import SimWriter
from sim.machine import HOST, ProcessDisk
from sim.network import DEVICE, SimHost
from sim.world import SimNode, World
from storaged.replica import batched_reads
from storaged.replica import commit_lane as node_commit_side
from storaged.replica import read_lane as node_side
from storaged.replica.commit_lane import CommitLane
from storaged.store import opening, store
from storaged.store.segments import journal

EXPECTED = tuple(
    f"{side} lane {event}"
    for side in ("mount", "node")
    for event in ("replies", "adoptions", "handovers")
)
"""A handover is an adopted request that Python has to finish."""
EXPECTED += ("mount lane writes", "mount lane commits", "mount lane commits given up")
EXPECTED += "node lane writes", "node lane flushes"
RING_BATCHES = 8
"""So few that a ring is sometimes full."""
_Patches = list[tuple[Any, dict[str, Any]]]
"""Modules or classes, each with the attributes that are replaced in it."""


class SimPoller:
    """What a lane needs of its process's poller. It is also the epoll."""

    replace_wait = Poller.replace_wait

    def __init__(self, host: SimHost, nursery: trio.Nursery | None = None) -> None:
        self.epoll = self
        self._nursery = nursery
        self._host = host
        self._wait: Wait = self.poll
        self._events: lane.Events = []
        host.offer_to_lane = self.offer

    def poll(self, timeout_s: float, most: int) -> lane.Events:
        events, self._events = self._events, []
        return events

    def call_later(self, delay_s: float, function: Callable[[], None]) -> None:
        async def later() -> None:
            await trio.sleep(delay_s)
            function()

        if not self._nursery.cancel_scope.cancel_called:
            self._nursery.start_soon(later)

    def offer(self, fd: int) -> bool:
        """Make a run if the lane is on; return False if the descriptor's handler is needed."""
        self._events = [(fd, select.EPOLLIN)]
        former = HOST.set(self._host)
        try:
            return not self._wait(0.0, lane.ROUND)
        finally:
            HOST.reset(former)


class SimRing:
    """A `block_reads.Ring`. It reads cold blocks only when the drive gets to them.

    A block that changes while its read waits fails the seed (S5). No client could notice that,
    because the block then has the wrong checksum and the node reads it again.
    """

    def __init__(self, node: SimNode) -> None:
        self._node, self._world, self._process = node, node.world, node.process
        self._nursery: trio.Nursery | None = None
        self._ended: list[tuple[Any, int]] = []
        node.host.descriptors[DEVICE] = self

    def fileno(self) -> int:
        return DEVICE

    def start(self, rows: bytes, out: bytearray, key: object) -> int | None:
        if self._nursery is None or len(self._nursery.child_tasks) >= RING_BATCHES:
            return None
        cached = read_blocks(self._process.pread_nowait, rows, out)
        if (intact := self._intact(rows, len(out))) & ~cached:
            self._nursery.start_soon(self._read_later, rows, out, key, intact)
        else:
            self._ended.append((key, cached))
        return cached

    def collect(self) -> list[tuple[Any, int]]:
        ended, self._ended = self._ended, []
        return ended

    async def while_readable(self, handler: Handler) -> None:
        """Serve the ring until cancelled."""
        self.handler = handler
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def wait_for_drive(self, read: Callable[[], int]) -> int:
        """Call `read` as a worker thread would, so that slow and hung drives delay it."""
        return await self._world.threads.run_sync(read)

    async def _read_later(self, rows: bytes, out: bytearray, key: object, intact: int) -> None:
        def read() -> int:
            good = read_blocks(partial(_read_into, self._process), rows, out)
            is_damaged = self._node is self._world.spoiled or self._process.has_lost_pages
            if not is_damaged and intact & ~self._intact(rows, len(out)):
                self._world.fail(AssertionError(f"{self._node.name}: a block changed under a read"))
            return good

        good = await self.wait_for_drive(read)
        await self._node.host.running()
        await trio.lowlevel.checkpoint_if_cancelled()
        self._ended.append((key, good))
        if not self._node.host.offer_to_lane(DEVICE):
            self.handler()

    def _intact(self, rows: bytes, size_bytes: int) -> int:
        """Return the mask of the blocks that have their checksums now. No fault applies."""
        return read_blocks(partial(_read_into, self._process.disk), rows, bytearray(size_bytes))


def _read_into(disk: Any, fd: int, buffer: bytearray, offset: int) -> int:
    data = disk.pread(fd, len(buffer), offset)
    buffer[: len(data)] = data
    return len(data)


class _Os:
    """The system calls of the twins, on the descriptors of the current host."""

    def readv(self, fd: int, buffers: Sequence[memoryview]) -> int:
        return HOST.get().descriptors[fd].read(*buffers)

    def write(self, fd: int, data: bytes) -> int:
        return HOST.get().descriptors[fd].write([data])


def _counting(seen: Counter[str], side: str, owner: type, hand_over: str) -> dict[str, Any]:
    """Return methods for a side's `ReadLane` that count the events of `EXPECTED`."""
    settle, give = owner._settle, getattr(owner, hand_over)

    def settling(self: Any) -> None:
        before = set(self._adopted)
        seen[f"{side} lane replies"] += len(self._shared.done)
        settle(self)
        seen[f"{side} lane adoptions"] += len(self._adopted.keys() - before)

    def giving(*arguments: Any) -> Any:
        seen[f"{side} lane handovers"] += 1
        return give(*arguments)

    return {"_settle": settling, hand_over: giving}


def _counting_commits(seen: Counter[str]) -> dict[str, Any]:
    """The same for a mount's `CommitLane`."""
    settle, flush = commit_lane.CommitLane.settle, commit_lane.CommitLane._flush

    def settling(self: Any) -> int:
        for _, lease in self._leased:
            seen["mount lane writes"] += len(lease.written)
            seen["mount lane commits"] += sum(not size for size, _ in lease.done)
        return settle(self)

    def flushing(*arguments: Any) -> None:
        seen["mount lane commits given up"] += 1
        flush(*arguments)

    return {"settle": settling, "_flush": flushing}


def _clocks(world: World) -> _Patches:
    def now_s() -> float:
        return world.network.now

    def now_ns() -> int:
        return int(world.network.now * 1e9)

    return [
        (lane, {"monotonic": now_s}),
        (lane_switch, {"monotonic": now_s}),
        (mount_lane, {"monotonic_ns": now_ns}),
        (mount_commits, {"monotonic_ns": now_ns}),
        (commit_lane, {"monotonic_ns": now_ns}),
        (reading, {"monotonic_ns": now_ns}),
        (node_lane, {"monotonic_ns": now_ns}),
        (node_commits, {"perf_counter_ns": now_ns}),
        (node_commit_side, {"perf_counter_ns": now_ns}),
    ]


def _mount_lanes(seen: Counter[str]) -> _Patches:
    return [
        (lane, {"os": _Os()}),
        (mount_lane, {"os": _Os()}),
        (commit_lane.CommitLane, _counting_commits(seen)),
        (mount_side, {"_serve": mount_lane.serve}),
        (mount_side.ReadLane, _counting(seen, "mount", mount_side.ReadLane, "_take_over")),
    ]


def _node_read_lanes(world: World, seen: Counter[str]) -> _Patches:
    def open_ring(remembered_reads: int) -> SimRing:
        """The third node has no io_uring, so that reading in threads stays tested."""
        if HOST.get().name == "n3":
            raise OSError(errno.ENOSYS, "this host has no io_uring")
        return SimRing(next(node for node in world.nodes if node.host is HOST.get()))

    def node_poller() -> SimPoller | None:
        host = HOST.get()
        return SimPoller(host) if any(node.host is host for node in world.nodes) else None

    poller = SimpleNamespace(
        current=node_poller,
        while_readable=lambda fd, handler: HOST.get().descriptors[fd].while_readable(handler),
    )
    return [
        (node_side, {"_serve": node_lane.serve}),
        (node_side.ReadLane, _counting(seen, "node", node_side.ReadLane, "hand_over")),
        (batched_reads, {"FileDisk": ProcessDisk, "_Ring": open_ring, "poller": poller}),
    ]


def _node_commit_lanes(world: World, seen: Counter[str]) -> _Patches:
    writers: dict[SimHost, SimWriter] = {}

    def open_writer(disk: Any) -> SimWriter | None:
        """The second node has no direct I/O, and so no commit lane."""
        node = next((node for node in world.nodes if node.host is HOST.get()), None)
        if node is None or node.process is not disk or node.host.name == "n2":
            return None
        writers[node.host] = SimWriter(node)
        return writers[node.host]

    def count_commits(self: CommitLane, lease: Any, settle: Any = CommitLane.settle) -> int:
        seen["node lane writes"] += len(self.shared.written)
        seen["node lane flushes"] += len(self.shared.flushed)
        return settle(self, lease)

    poller = SimpleNamespace(
        sleep_until=store.poller.sleep_until,
        while_readable=lambda fd, handler: writers[HOST.get()].while_readable(handler),
    )
    return [
        (CommitLane, {"settle": count_commits}),
        (opening, {"_direct_writer": open_writer}),
        (store, {"poller": poller}),
        (journal, {"has_direct_io": lambda fd: False}),
    ]


@contextmanager
def installed(world: World, seen: Counter[str]) -> Iterator[None]:
    """Give lanes to the mounts and nodes that start in the block, and count `EXPECTED`."""
    patches = [
        (world, {"has_lanes": True}),
        *_clocks(world),
        *_mount_lanes(seen),
        *_node_read_lanes(world, seen),
        *_node_commit_lanes(world, seen),
    ]
    with ExitStack() as stack:
        for owner, values in patches:
            stack.enter_context(patch.multiple(owner, **values))
        yield
