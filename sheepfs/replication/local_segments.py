"""Reading from the segments of nodes on this host, by their views (sheepfs.core.segment_view).

Always holds:
- A read returns what the node would have answered at some moment of it, in this mount's epoch.
  So the mount keeps no table, and its writes need not pass here.
- The event loop reads only from the page cache. Files are opened and closed, and the disk is waited
  for, in threads of that node alone. A late read is given back, for another member.
- Each batch that waits for the disk has its own thread, so it never waits for another batch.
- Files are open only as long as their node can be reached, so its disk can be unmounted.
"""

from __future__ import annotations

import fcntl
import logging
import mmap
import os
import resource
from array import array
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from operator import attrgetter, itemgetter
from threading import Event, Thread
from time import monotonic
from typing import TypeAlias
from weakref import WeakKeyDictionary

from sheepfs import kernels
from sheepfs.core import segment_view
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.kernels import local_blocks
from sheepfs.kernels.io_threads import BYTES, REQUESTS, TOTAL_COST, Files
from sheepfs.kernels.local_blocks import Ranges, Served
from sheepfs.net.link import Link
from sheepfs.net.router import Router
from sheepfs.replication.cached_file import CachedFile
from sheepfs.runtime import buffers, poller, syscalls
from sheepfs.runtime.scheduler import REQUEST_COST

log = logging.getLogger(__name__)

DEPTH = 64
"""While so many requests wait for a node's disk, further reads go to the node."""
MOST_BYTES = 8 << 20
"""The same for their bytes, so that a hard disk can read them within `PATIENCE_S`."""
PATIENCE_S = 0.5
"""A read is given back after one to two times this."""
SAMPLE_S = 0.1
"""So often a cold read goes to the node with the number of the others: its background work gives
way to clients, and its watchdog looks at their reads."""
MOST_OPEN = 16_384
"""Files of all nodes, of 1 GiB each; also capped at a quarter of the descriptor limit."""
RETRY_S = 5.0
"""No file is opened for so long after one could not be."""
_FILES = 1 << 16

Answer: TypeAlias = Callable[[Served, Collection[int]], None]
"""Gets the data of some reads by their keys, and the keys of those that need the general path."""
Ended: TypeAlias = tuple[Answer, Served, Collection[int]]
"""A batch's answer, and the arguments for it."""
_read_ranges = kernels.pick(local_blocks.read_ranges)
_Reader = kernels.pick(local_blocks.Reader)
_queue_length = attrgetter("waiting")
_length_of = itemgetter(2)
_open_files: set[CachedFile] = set()


class LocalNode:
    """One run of a node. Raises OSError, or one of the errors of malformed data."""

    def __init__(self, link: Link) -> None:
        fd, words = _open_view(**{key: link.view[key] for key in ("layout", "pid", "fd", "name")})
        try:
            self.bell = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        except OSError:
            os.close(fd)
            raise
        self.open = local_blocks.Node(words, fd, array("Q", bytes(16 * _FILES)), set(), {})
        self.overdue = 0
        """Batches that were given back, and still wait for the disk: the node is left alone."""
        self.unreported = 0
        """Reads from its disk that the node has not been told of. The node charges each as a read
        of one block, so a larger read counts as several."""
        self._directory = link.directory
        self._files: list[CachedFile] = []
        self._opener: Thread | None = None
        self._open_at = self._sample_at = 0.0
        self._poller = poller.current()
        self._readers: list[Thread] = []
        self.waiting = 0
        """Requests that wait for its disk. A scattered read makes one for each run."""
        self._waiting_bytes = 0
        self._queue = _Reader(self.open, self.bell)
        self._batches: dict[int, tuple[Ranges, Answer, int, int]] = {}
        """Those that wait for the disk, with their requests and bytes."""
        self._started = 0
        self._threads_load = array("q", [0, 0, 0, 0])
        """What the mount's I/O threads ask of its disk. Only they change it."""
        self._reported_cost = 0
        self._borrowers: dict[Event, Callable[[], None]] = {}
        self._is_watched = self.is_closed = False

    def read(
        self,
        epoch: int,
        ranges: Ranges,
        served: Served,
        answer: Answer | None,
        is_direct: bool = False,
    ) -> None:
        """Move to `served` what is in memory; with `answer`, begin to read what is not.

        `ranges` keeps all others.
        """
        if cold := _read_ranges(self.open, epoch, ranges, served):
            ranges |= self.start(epoch, cold, answer, is_direct) if answer else cold
        if self.open.wanted:
            self.open_wanted()

    def lend(self, on_close: Callable[[], None]) -> Event:
        """Keep the files open, even after `close`, until the result is set."""
        self._borrowers[returned := Event()] = on_close
        return returned

    def files_for_threads(self) -> Files:
        """Return what the mount's I/O threads may ask of it, beside the batches that wait now."""
        room = DEPTH - self.waiting, MOST_BYTES - self._waiting_bytes
        return Files(self, self.open, self._threads_load, *room, int(SAMPLE_S * 1e9))

    def take_unreported(self) -> int:
        """Return the `span` of a READS frame that is about to go to this node."""
        cost = self._threads_load[TOTAL_COST] - self._reported_cost
        self._reported_cost += cost
        self.unreported += round(cost / (REQUEST_COST + BLOCK_SIZE))
        unreported, self.unreported = self.unreported & 0xFFFFFFFF, 0
        return unreported

    def open_wanted(self) -> None:
        """Begin to open the files that reads have lacked."""
        numbers = list(self.open.wanted)
        self.open.wanted.clear()
        if monotonic() >= self._open_at and not (self._opener and self._opener.is_alive()):
            self._opener = _start(partial(self._open_files, numbers))

    def _open_files(self, numbers: list[int]) -> None:
        table, size = self.open.files, self.open.words[segment_view.SPAN] * BLOCK_SIZE
        most = min(MOST_OPEN, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)
        try:
            for number in [each for each in numbers if not table[2 * each + 1]]:
                if len(_open_files) >= most:
                    raise OSError(f"{most} are open")
                folder = "tables" if number % 2 else "segments"
                self._files.append(
                    file := CachedFile(f"{self._directory}/{folder}/{number // 2}", size)
                )
                _open_files.add(file)
                table[2 * number], table[2 * number + 1] = file.fd, file.address
        except OSError as error:
            log.debug("a file in %s is not read: %s", self._directory, error)
            self._open_at = monotonic() + RETRY_S

    def start(self, epoch: int, cold: Ranges, answer: Answer, is_direct: bool = False) -> Ranges:
        """Read from the disk; return the ranges that are left to the node."""
        is_full = (
            self.waiting + self._threads_load[REQUESTS] >= DEPTH
            or self._waiting_bytes + self._threads_load[BYTES] >= MOST_BYTES
        )
        if is_full or not (self._poller and self._find_thread(self._poller)):
            return cold
        left = {}
        if (now := monotonic()) > self._sample_at:
            self._sample_at = now + SAMPLE_S
            left = dict([cold.popitem()])
        if cold:
            self._started += 1
            size_bytes = sum(map(_length_of, cold.values()))
            into = buffers.take(size_bytes) if is_direct else None
            requests = self._queue.start(self._started, epoch, cold, into)
            cost = requests * REQUEST_COST + size_bytes
            self.unreported += round(cost / (REQUEST_COST + BLOCK_SIZE))
            self.waiting += requests
            self._waiting_bytes += size_bytes
            self._batches[self._started] = cold, answer, requests, size_bytes
            if not self._is_watched:
                self._watch(self._poller, 0)
        return left

    def _find_thread(self, loop: poller.Poller) -> bool:
        """Return whether a thread is free for another batch; start one if necessary."""
        if len(self._readers) > len(self._batches):
            return True
        if not (thread := _start(self._queue.work)):
            return False
        if not self._readers:
            loop.watch(self.bell, self._collect)
        self._readers.append(thread)
        return True

    def take_ended(self) -> list[Ended]:
        """Return the batches for which the `bell` has rung. The caller must answer each."""
        try:
            count = 0 if self.is_closed else os.eventfd_read(self.bell)
        except BlockingIOError:  # The read lane has taken them.
            return []
        batches = []
        for _ in range(count):
            ended = self._queue.collect()
            assert ended, "the bell rings only after a batch has ended"
            if ended[0] in self._batches:
                batches.append(self._end(*ended))
            else:
                self.overdue -= 1
        return batches

    def _collect(self) -> None:
        for answer, served, left in self.take_ended():
            answer(served, left)

    def _end(self, number: int, served: Served) -> Ended:
        left, answer, requests, size_bytes = self._batches.pop(number)
        self.waiting -= requests
        self._waiting_bytes -= size_bytes
        return answer, served, left

    def _watch(self, loop: poller.Poller, last_due: int) -> None:
        self._give_back(last_due)
        self._is_watched = bool(self._batches)
        if self._is_watched:
            loop.call_later(PATIENCE_S, partial(self._watch, loop, self._started))

    def _give_back(self, last: int) -> None:
        for number in [each for each in self._batches if each <= last]:
            self.overdue += 1
            answer, served, left = self._end(number, {})
            answer(served, left)

    def close(self) -> None:
        """Give all reads back, and close everything once no thread uses it."""

        def close() -> None:
            for thread in filter(None, (self._opener, *self._readers)):
                thread.join()
            for returned in self._borrowers:
                returned.wait()
            self._borrowers.clear()
            _open_files.difference_update(self._files)
            for file in self._files:
                file.close()
            os.close(self.open.lock)
            os.close(self.bell)
            del self._queue  # It holds the view.
            _unmap(self.open.words)

        self.is_closed = True
        if self._poller and self._readers:
            self._poller.unwatch(self.bell)
        self._queue.close()
        for on_close in self._borrowers.values():
            on_close()
        _start(close)
        self._give_back(self._started)


class LocalSegments:
    """The nodes on this host that one router has links to. All its VDIs share them.

    Attributes:
        here: all of them, whether or not they can be read directly.
    """

    def __init__(self, router: Router) -> None:
        self.nodes: dict[Link, LocalNode] = {}
        self.here: set[Link] = set()
        router.on_link.append(self._add)
        router.on_lost.append(self._remove)
        for link in router.links.values():
            self._add(link)

    def read(
        self, epoch: int, ranges: Ranges, answer: Answer | None = None, is_direct: bool = False
    ) -> Served:
        """Return what is in memory; with `answer`, begin to read what is not.

        `ranges` keeps all others. A node that is asked with FLAG_SHOW adds them to its view.
        If it `is_direct`, the only range is read past the page cache.
        """
        served: Served = {}
        # If several nodes show an object, the drive with the shortest queue reads it.
        for node in sorted(self.nodes.values(), key=_queue_length):
            if not ranges:
                break
            if not node.overdue:
                node.read(epoch, ranges, served, answer, is_direct)
        return served

    def _add(self, link: Link) -> None:
        if link.directory:
            self.here.add(link)
        if link.directory and link.view:
            try:
                self.nodes[link] = LocalNode(link)
            except (OSError, ValueError, TypeError, KeyError) as error:
                log.info("node %d is on this host, but is not read directly: %s", link.node, error)

    def _remove(self, link: Link) -> None:
        self.here.discard(link)
        if node := self.nodes.pop(link, None):
            node.close()


_of_router: WeakKeyDictionary[Router, LocalSegments] = WeakKeyDictionary()


def local_segments(router: Router) -> LocalSegments:
    """Return those of a router."""
    if router not in _of_router:
        _of_router[router] = LocalSegments(router)
    return _of_router[router]


def _open_view(layout: int, pid: int, fd: int, name: str) -> tuple[int, memoryview]:
    path, target = f"/proc/{pid:d}/fd/{fd:d}", f"/memfd:{name} (deleted)"
    if layout != segment_view.LAYOUT:
        raise ValueError(f"its view has layout {layout}")
    # In another PID namespace the path names some other file, which must not even be opened.
    if not target.startswith("/memfd:sheepfs-view-") or os.readlink(path) != target:
        raise ValueError("its process is not visible")
    own = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        is_same = os.readlink(f"/proc/self/fd/{own}") == target
        if not is_same or not fcntl.fcntl(own, syscalls.F_GET_SEALS) & syscalls.F_SEAL_SHRINK:
            raise ValueError("its shared index does not match its description")
        return own, memoryview(mmap.mmap(own, segment_view.SIZE, prot=mmap.PROT_READ)).cast("Q")
    except BaseException:
        os.close(own)
        raise


def _unmap(words: memoryview) -> None:
    """Free a view's memory at once: garbage may refer to its node for a long time."""
    mapping = words.obj
    assert isinstance(mapping, mmap.mmap)
    with suppress(BufferError):  # A kernel still holds it, so it goes with its last user.
        words.release()
        mapping.close()


def _start(work: Callable[[], None]) -> Thread | None:
    """Return a running thread; None if the process may have no more."""
    with suppress(RuntimeError):
        (thread := Thread(target=work, name="local reads", daemon=True)).start()
        return thread
    return None
