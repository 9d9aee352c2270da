"""Threads that read local files and answer the kernel for a mount's loop. The twin of io_threads.c.

The loop hands requests over in *jobs*. A job has either reads of one node's files or plain replies.

Always holds:
- Each read is either served by a thread or given back to the loop, never both.
- A read's record is looked up when the loop hands it over, and is checked again before the reply.
  So the reply has the data of the moment at which the loop checked the disk's lease.
- Threads go to a drive only while `most_running` others remain, so a hung drive holds up only the
  uncached reads of its own jobs.
Source: linux/fuse.h, docs/internals/io-threads.md.
"""

from __future__ import annotations

import os
import struct
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from queue import SimpleQueue
from threading import Lock
from time import monotonic_ns
from typing import NamedTuple

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.wire import Buffer
from sheepfs.kernels.local_blocks import Batch, Node, Served

JOB_REQUESTS = 8
JOB_BYTES = 256 << 10
MOST_JOBS = 256
LARGE = 32 << 10
REQUEST_COST = 8 << 10
"""As in sheepfs.mount.lanes and sheepfs.runtime.scheduler, which a kernel may not import."""
READ = struct.Struct("=6Q")
"""A packed `Read`."""
REQUESTS, BYTES, TOTAL_COST, SAMPLE_AT_NS = range(4)
"""The items of a drive's *load*: what threads wait for there, the cost of all that they have ever
read from it, and when its next uncached read is given back as a sample for the node."""
_WAITING, _SERVED, _GIVEN_BACK, _COLLECTED = range(4)
_REPLY = struct.Struct("=I4xQ")

Tally = tuple[int, int, int, int, int]
"""A file handle, a number of reads, their bytes, and their mean and longest time in nanoseconds.
They are all small or all large, and their times fall into one bucket of a `Meter`."""


class Read(NamedTuple):
    """A request of the kernel. Its offset is in the disk."""

    fh: int
    unique: int
    offset: int
    size: int
    began_ns: int
    oid: int


class Files(NamedTuple):
    """A node whose files may be read."""

    owner: object
    node: Node
    load: array[int]
    most_requests: int
    most_bytes: int
    """Uncached reads are given back while the load has reached either limit."""
    sample_ns: int


@dataclass
class _Request:
    read: Read
    batch: Batch | None = None
    reply: bytes = b""
    stage: int = _WAITING
    took_ns: int = 0
    was_accepted: bool | None = None
    """Set once the reply is written, and cleared once that is counted."""


@dataclass
class _Job:
    files: Files | None
    epoch: int
    requests: list[_Request] = field(default_factory=list)
    is_flushed: bool = False
    is_done: bool = False


class Threads:
    """The jobs of one mount. Only the loop may call methods other than `work`.

    Args:
        bell: an eventfd that rings when there is something to `collect`.
        forget: is told by `collect` the number of each request whose reply has been written.
        most_running: the compiled form wakes no thread while so many are working.
    """

    def __init__(
        self, device: int, bell: int, forget: Callable[[int], None] | None, most_running: int, /
    ) -> None:
        self._device, self._bell, self._forget = device, bell, forget
        self._jobs: list[_Job] = []
        self._queue: SimpleQueue[_Job | None] = SimpleQueue()
        self._served: defaultdict[tuple[int, bool, int], list[_Request]] = defaultdict(list)
        self._answered = 0
        self._mutex = Lock()
        self._spare = -most_running
        """How many more threads may go to a drive."""
        self._is_muted = self._is_lacking = self._is_closed = False

    def read(self, files: Files, epoch: int, packed: bytes, /) -> bool:
        """Take a `READ` of whole blocks, unless the view lacks its object or no job has room."""
        read = Read._make(READ.unpack(packed))
        batch = Batch(files.node, epoch, {0: (read.oid, read.offset % OBJECT_SIZE, read.size)})
        if (read.offset | read.size) % BLOCK_SIZE or not batch.cold_requests():
            return False
        return self._add(files, epoch, _Request(read, batch))

    def reply(self, unique: int, data: bytes, /) -> bool:
        """Take the reply to a request that has succeeded, unless no job has room."""
        read = Read(0, unique, 0, len(data), 0, 0)
        return self._add(None, 0, _Request(read, None, data, _COLLECTED))

    def _add(self, files: Files | None, epoch: int, request: _Request) -> bool:
        if request.read.size > JOB_BYTES or self._is_closed:
            return False
        for job in self._jobs:
            size = sum([each.read.size for each in (*job.requests, request)])
            has_room = len(job.requests) < JOB_REQUESTS and size <= JOB_BYTES
            if has_room and not job.is_flushed and job.files is files and job.epoch == epoch:
                job.requests.append(request)
                return True
        if len(self._jobs) == MOST_JOBS:
            return False
        self._jobs.append(_Job(files, epoch, [request]))
        return True

    def flush(self) -> None:
        """Let the threads begin what has been taken."""
        for job in self._jobs:
            if not job.is_flushed:
                job.is_flushed = True
                self._queue.put(job)

    def mute(self, is_muted: bool, /) -> None:
        """While muted, ring only for reads that are given back. `collect` after unmuting."""
        self._is_muted = is_muted

    def collect(self) -> tuple[list[bytes], list[bytes]]:
        """Return each `READ` that was served since the last call, and each that was given back."""
        found: dict[int, list[bytes]] = {_SERVED: [], _GIVEN_BACK: []}
        jobs, self._jobs = self._jobs, [job for job in self._jobs if not job.is_done]
        for request in [request for job in jobs for request in job.requests]:
            was_accepted, stage, read = request.was_accepted, request.stage, request.read
            if stage in found:
                request.stage = _COLLECTED
                found[stage].append(READ.pack(*read))
            if stage == _SERVED:
                bucket = (request.took_ns // 1000).bit_length()
                self._served[read.fh, read.size > LARGE, bucket].append(request)
            if was_accepted is not None:
                request.was_accepted = None
                self._answered += was_accepted
                if self._forget:
                    self._forget(read.unique)
        return found[_SERVED], found[_GIVEN_BACK]

    def report(self) -> tuple[int, list[Tally], dict[tuple[int, bool], int], bool]:
        """Sum up what was collected since the last call.

        Returns how many replies the kernel has accepted, the served reads, the cost of the reads in
        flight by (file handle, is large), and whether a read was given back for lack of a thread.
        """
        tallies = []
        while self._served:
            (fh, _, _), alike = self._served.popitem()
            times, size = [each.took_ns for each in alike], sum([each.read.size for each in alike])
            tallies.append((fh, len(alike), size, sum(times) // len(alike), max(times)))
        costs: Counter[tuple[int, bool]] = Counter()
        for job in self._jobs:
            for read in [each.read for each in job.requests if each.stage != _COLLECTED]:
                costs[read.fh, read.size > LARGE] += REQUEST_COST + read.size
        answered, self._answered = self._answered, 0
        with self._mutex:
            is_lacking, self._is_lacking = self._is_lacking, False
        return answered, tallies, dict(costs), is_lacking

    def withdraw_file(self, fh: int, /) -> None:
        """Give back an open file's reads whose replies have not begun."""
        for job in self._jobs:
            for request in job.requests:
                if request.read.fh == fh:
                    self._give_back(request)

    def withdraw_late(self, owner: object, before_ns: int, /) -> int:
        """Do the same for a node's older jobs; return how many of them may still use its files."""
        its = [job for job in self._jobs if job.files and job.files.owner is owner]
        late = [job for job in its if not job.is_done and job.requests[0].read.began_ns < before_ns]
        for job in late:
            for request in job.requests:
                self._give_back(request)
        return len(late)

    def close(self) -> None:
        """Take no more requests, and let each call of `work` return when no job is left for it."""
        self._is_closed = True
        self._queue.put(None)

    def work(self) -> None:
        """Be one of the threads. If compiled, it never takes the GIL."""
        with self._mutex:
            self._spare += 1
        for job in iter(self._queue.get, None):
            if job.files:
                self._do_reads(job.files, job.requests)
            else:
                for request in job.requests:
                    self._write(request, request.reply)
            job.is_done = True
            self._ring()
        with self._mutex:
            self._spare -= 1
        self._queue.put(None)  # This ends the next thread.

    def _do_reads(self, files: Files, requests: list[_Request]) -> None:
        reads = [(request, request.batch) for request in requests if request.batch]
        for _, batch in reads:
            batch.read_cached()
        cold = [(request, batch) for request, batch in reads if batch.cold_requests()]
        with self._mutex:
            cold = cold[self._count_declined(files, len(cold)) :]
            count = sum([batch.cold_requests() for _, batch in cold])
            size = sum([request.read.size for request, _ in cold])
            self._add_load(files, bool(cold), count, size)
            files.load[TOTAL_COST] += count * REQUEST_COST + size
        self._answer([each for each in reads if each not in cold])
        self._ring()
        for _, batch in cold:
            batch.read_from_drive()
        with self._mutex:
            self._add_load(files, -bool(cold), -count, -size)
        self._answer(cold)

    def _count_declined(self, files: Files, cold: int) -> int:
        """Return how many of a job's uncached reads may not go to the drive."""
        load, now_ns, declined = files.load, monotonic_ns(), 0
        if load[REQUESTS] >= files.most_requests or load[BYTES] >= files.most_bytes:
            declined = cold
        elif cold and self._spare <= 0:
            declined, self._is_lacking = cold, True
        elif cold and now_ns > load[SAMPLE_AT_NS]:
            declined = 1
        if declined:
            load[SAMPLE_AT_NS] = now_ns + files.sample_ns
        return declined

    def _add_load(self, files: Files, threads: int, requests: int, size: int) -> None:
        self._spare -= threads
        files.load[REQUESTS] += requests
        files.load[BYTES] += size

    def _answer(self, reads: list[tuple[_Request, Batch]]) -> None:
        for request, batch in reads:
            served: Served = {}
            batch.validate()
            batch.deliver(served)
            request.took_ns = monotonic_ns() - request.read.began_ns
            if not served:
                self._give_back(request)
            elif self._decide(request, _SERVED):
                self._write(request, served[0])

    def _decide(self, request: _Request, stage: int) -> bool:
        with self._mutex:
            if is_waiting := request.stage == _WAITING:
                request.stage = stage
        return is_waiting

    def _give_back(self, request: _Request) -> None:
        if self._decide(request, _GIVEN_BACK):
            os.eventfd_write(self._bell, 1)

    def _ring(self) -> None:
        if not self._is_muted:
            os.eventfd_write(self._bell, 1)

    def _write(self, request: _Request, data: Buffer) -> None:
        try:
            os.write(self._device, _REPLY.pack(_REPLY.size + len(data), request.read.unique) + data)
        except OSError:  # The request was interrupted, or the mount is gone.
            request.was_accepted = False
        else:
            request.was_accepted = True
