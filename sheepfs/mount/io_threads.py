"""When a mount's lane may use I/O threads, and the accounts of what they have done.

Always holds:
- Threads work only for busy disks, and only while there are several.
- Between runs, the reads that threads have in flight take room in their disks' windows.
- A read is taken back if its file is fenced, its node is lost, or its drive is late.
- A node's files stay open until no thread reads them.
Source: docs/internals/io-threads.md.
"""

from __future__ import annotations

import logging
import os
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cache, partial
from threading import Event, Thread
from time import monotonic, monotonic_ns

from sheepfs import kernels
from sheepfs.core.backend import Reads
from sheepfs.kernels import io_threads
from sheepfs.kernels.io_threads import READ, Files, Tally
from sheepfs.kernels.mount_lane import Offload
from sheepfs.mount.file_requests import Requests
from sheepfs.mount.handles import Handle, Handles
from sheepfs.mount.lanes import LARGE
from sheepfs.mount.replies import Replies
from sheepfs.replication import local_segments
from sheepfs.replication.local_segments import LocalNode
from sheepfs.runtime.poller import Poller
from sheepfs.runtime.scheduler import REQUEST_COST, Turn

log = logging.getLogger(__name__)

RUNNING = 6
"""Threads that may work at once, besides those at drives. One loop cannot keep more busy."""
MOST_THREADS = 128
CROWD = 4
"""The loop counts as busy once it finds so many requests waiting together."""
QUIET_SHARE = 0.25
"""A disk is quiet if it has used less than this part of the active disks' mean."""
CHOOSE_EVERY_S = 0.2
_ANY_TIME_NS = 2**63
_Threads = kernels.pick(io_threads.Threads)


def are_useful() -> bool:
    """Return whether threads can work beside the loop. The twin's would share its GIL."""
    return _Threads is not io_threads.Threads and len(os.sched_getaffinity(0)) > 1


class IoThreads:
    """The I/O threads of one mount. They start when several disks are first busy together."""

    def __init__(
        self, poller: Poller, device: int, handles: Handles, requests: Requests, replies: Replies
    ) -> None:
        self._poller = poller
        self._device = device
        self._handles = handles
        self._requests = requests
        self._replies = replies
        self._own_device = -1
        self._offload: Offload | None = None
        self._workers: list[Thread] = []
        self._descriptors = ExitStack()
        self._choose_at = 0.0
        self._files_of = cache(self._borrow)
        self._turns: dict[tuple[int, bool], tuple[Handle, Turn]] = {}
        """The reads in flight, by file handle and by whether they are large."""
        self._borrowed: dict[LocalNode, Event] = {}
        """Setting a node's event lets it close its files."""
        self._late: dict[LocalNode, int] = {}
        """Nodes with jobs that were taken back and have not ended; these began before that time."""
        self._is_watched = self._is_closed = False

    def offer(self) -> Offload | None:
        """Return what the next run may hand to the threads. If anything, `settle` must follow."""
        if (now := monotonic()) >= self._choose_at:
            self._choose_at = now + CHOOSE_EVERY_S
            self._choose_files()
        if not (self._offload and self._offload.busy and self._workers):
            return None
        self._files_of.cache_clear()
        is_awaited = any(turn.lane.waiting for _, turn in self._turns.values())
        if is_awaited or self._handles.scheduler.is_full:
            return self._offload._replace(bell=-1)
        return self._offload

    def _choose_files(self) -> None:
        parties, busy = self._handles.scheduler.active, []
        least = QUIET_SHARE * sum([party.used for party in parties]) / max(len(parties), 1)
        if sum([party.used > least for party in parties]) > 1 and not self._is_closed:
            files = self._handles.by_fh.values()
            busy = [handle.fh for handle in files if handle.node.lanes.party.used > least]
        if busy and not self._offload:
            try:
                self._open()
            except OSError as error:
                self._descriptors.close()
                log.debug("no I/O threads for now: %s", error)
        if offload := self._offload:
            self._offload = offload._replace(busy={fh: offload.busy.get(fh, 0) for fh in busy})

    def _open(self) -> None:
        # A descriptor of their own, so that a late thread never writes to a reused number.
        self._descriptors.callback(os.close, device := os.dup(self._device))
        self._descriptors.callback(
            os.close, bell := os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        )
        self._poller.watch(bell, self._hear_bell)
        self._own_device = device
        threads = _Threads(device, bell, self._replies.on_ended, RUNNING)
        self._offload = Offload(threads, bell, CROWD, {}, self._files_of, [])
        self._handles.on_removed.append(threads.withdraw_file)
        self._add_workers(threads.work)

    def _add_workers(self, work: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The process may have no more threads.
            for _ in range(min(RUNNING, MOST_THREADS - len(self._workers))):
                (worker := Thread(target=work, name="I/O", daemon=True)).start()
                self._workers.append(worker)

    def _borrow(self, node: LocalNode) -> Files:
        if node not in self._borrowed:
            self._borrowed[node] = node.lend(partial(self._take_back, node, _ANY_TIME_NS))
        return node.files_for_threads()

    def _hear_bell(self) -> None:
        if self._offload and not self._is_closed:
            with suppress(BlockingIOError):
                os.eventfd_read(self._offload.bell)
            self.settle()

    def settle(self) -> None:
        """Count what the threads have done, and go on with the reads that they have given back."""
        assert self._offload
        threads, left = self._offload.threads, self._offload.left
        threads.mute(False)
        left += threads.collect()[1]
        answered, tallies, costs, lacks_threads = threads.report()
        self._replies.answered += answered
        if left:
            self._read_in_loop(left)
        self._renew_turns(costs, self._count(tallies))
        for node, before_ns in list(self._late.items()):
            self._take_back(node, before_ns)
        for node in self._borrowed:
            if node.open.wanted and not node.is_closed:
                node.open_wanted()
        if lacks_threads:
            self._add_workers(threads.work)
        if costs and not self._is_watched:
            self._watch()

    def _handle_of(self, fh: int, is_large: bool) -> Handle:
        """A file may have been closed or fenced since its reads began."""
        return self._handles.by_fh.get(fh) or self._turns[fh, is_large][0]

    def _count(self, tallies: list[Tally]) -> dict[tuple[int, bool], int]:
        """Count served reads; return their costs."""
        costs: defaultdict[tuple[int, bool], int] = defaultdict(int)
        for fh, count, size, mean_ns, longest_ns in tallies:
            is_large, cost = size > count * LARGE, count * REQUEST_COST + size
            node = self._handle_of(fh, is_large).node
            meter = node.traffic.read
            meter.add_many(count, mean_ns, size)
            meter.longest_ns = max(meter.longest_ns, longest_ns)
            costs[fh, is_large] += cost
            if node.lanes.party.gives_way and not is_large:
                node.lanes.set_drives(node.volume.count_drives())
                node.lanes.reads.adapt(cost, mean_ns / 1e9)
        for key, cost in costs.items():
            self._handle_of(*key).node.lanes.reads.charge(cost)
        return costs

    def _renew_turns(
        self, in_flight: dict[tuple[int, bool], int], served: dict[tuple[int, bool], int]
    ) -> None:
        """Keep a turn that has made no progress, because the scheduler judges it by its age."""
        for key in self._turns.keys() | in_flight.keys():
            handle, turn = self._turns.get(key) or (self._handles.by_fh[key[0]], None)
            cost = in_flight.get(key, 0)
            if turn:
                if cost and cost == turn.cost and key not in served:
                    continue
                del self._turns[key]
                turn.end()
            if cost:
                turn = Turn(handle.node.lanes.for_reads(key[1]), cost)
                turn.began = None  # The tallies have the reads' true times.
                self._turns[key] = handle, turn

    def _read_in_loop(self, left: list[bytes]) -> None:
        """Their disks' limits and windows have admitted these reads already."""
        batches: defaultdict[tuple[int, bool, int], Reads] = defaultdict(dict)
        for fh, unique, offset, size, began_ns, _ in map(READ.unpack, left):
            batches[fh, size > LARGE, began_ns][unique] = offset, size
        left.clear()
        for (fh, is_large, began_ns), reads in batches.items():
            handle = self._handle_of(fh, is_large)
            cost = sum([REQUEST_COST + size for _, size in reads.values()])
            turn = Turn(handle.node.lanes.for_reads(is_large), cost)
            turn.lane.charge(cost)
            self._poller.call_soon(
                partial(self._requests.read_batch, handle, reads, began_ns, turn)
            )

    def _watch(self, due_ns: int = 0) -> None:
        for node in list(self._borrowed):
            self._take_back(node, due_ns)
        self._is_watched = bool(self._turns) and not self._is_closed
        if self._is_watched:
            self._poller.call_later(local_segments.PATIENCE_S, partial(self._watch, monotonic_ns()))

    def _take_back(self, node: LocalNode, before_ns: int) -> None:
        """Withdraw a node's older reads. The node is left alone until their threads return."""
        assert self._offload
        if self._is_closed:
            return
        if node in self._late:
            before_ns = max(before_ns, self._late.pop(node))
            node.overdue -= 1
        if self._offload.threads.withdraw_late(node, before_ns):
            self._late[node] = before_ns
            node.overdue += 1
        elif node.is_closed:
            self._files_of.cache_clear()
            self._borrowed.pop(node).set()

    def close(self) -> None:
        """End the threads without waiting. What they have not answered is the next process's."""

        def close() -> None:
            for worker in self._workers:
                worker.join()
            self._descriptors.close()
            for returned in self._borrowed.values():
                returned.set()

        if self._offload and not self._is_closed:
            threads = self._offload.threads
            self._handles.on_removed.remove(threads.withdraw_file)
            self._poller.unwatch(self._offload.bell)
            # A thread at a hung drive must not keep the device open. An epoll refuses any reply.
            os.dup2(self._poller.epoll.fileno(), self._own_device, inheritable=False)
            threads.close()
            with suppress(RuntimeError):
                Thread(target=close, name="I/O", daemon=True).start()
        self._is_closed = True
