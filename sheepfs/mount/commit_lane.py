"""What the commit lane may do in a mount, its accounts, and the commits that it cannot finish.

Always holds:
- Each commit's request gets one reply: from a run, from `accepted`, or from an ordinary flush.
- A commit reports no error. If it fails or takes long, an ordinary flush takes its place, which
  retries, reports losses and names a stall (I12).
- A lease may set the timer, because a run ends before that is due.
Source: docs/internals/commit-lane.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from time import monotonic_ns
from typing import Any

from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Header
from sheepfs.kernels import lane, mount_commits
from sheepfs.kernels.mount_commits import FileLease
from sheepfs.mount.file_requests import Requests
from sheepfs.mount.handles import Handle, Node
from sheepfs.mount.replies import Answer
from sheepfs.mount.stalled_requests import Request
from sheepfs.net.link import Link
from sheepfs.replication.object_writes import ObjectWrite
from sheepfs.replication.sending import Sender
from sheepfs.runtime.poller import Poller
from sheepfs.runtime.scheduler import REQUEST_COST, SMALL_COST, Party
from sheepfs.runtime.tasks import until_tick
from sheepfs.volume.write_back import CONTENDED_AHEAD_COST, MOST_AHEAD

TICK_S = lane.RUN_S
SLOW_TICKS = 2
"""At this tick of its life, a commit becomes a request that may be abandoned to free QEMU."""
LAST_TICK = 10
"""At this one, an ordinary flush takes its place."""
REST_TICKS = 40
"""For so long, Python flushes a disk whose commit was that slow, or overlapped other writes."""
_AHEAD_COST = MOST_AHEAD * (REQUEST_COST + BLOCK_SIZE)


class Commit:
    """The lane's attempt at a flush: a `PendingChange`.

    Attributes:
        unique, thread: of the kernel's request.
        size: of the synchronous write that it ends; 0 for an FSYNC.
        stamp, version: the disk's when it began.
        ahead: the incomplete writes that it covers -> the numbers of their attempts.
    """

    __slots__ = (
        "ahead", "began_ns", "fh", "left", "owner", "request", "size", "stamp", "thread", "ticks",
        "unique", "version",
    )  # fmt: skip

    def __init__(
        self, owner: CommitLane, fh: int, unique: int, thread: int, size: int, began_ns: int,
        stamp: int, version: int,
    ) -> None:  # fmt: skip
        self.owner = owner
        self.fh, self.unique, self.thread = fh, unique, thread
        self.size, self.began_ns = size, began_ns
        self.stamp, self.version = stamp, version
        self.ahead: dict[ObjectWrite, int] = {}
        self.request = self.left = self.ticks = 0

    def answer(self, link: Link, header: Header | None, payload: memoryview | None) -> None:
        """See `PendingChange`."""
        if header is None or header.status:
            self.owner.give_up(self)
        else:
            self.owner.accepted({self.request: self})


class CommitLane:
    """The Python side of `mount_commits`.

    Args:
        files: the open files that are not fenced, by handle.
        links: those that the lane has sent on, by descriptor.
    """

    def __init__(
        self, poller: Poller, files: dict[int, Handle], requests: Requests, links: dict[int, Link]
    ) -> None:
        self.shared = mount_commits.Shared(
            self._lease, ObjectWrite, partial(Commit, self), links, {}, {}, []
        )
        self._poller = poller
        self._files = files
        self._requests = requests
        self._leased: list[tuple[Node, FileLease]] = []
        """To the present run."""
        self._slow: dict[Commit, Answer] = {}
        """Commits that only Python may finish, and what ends their requests."""
        self._gathering: dict[Sender, Any] = {}
        """Senders for which the lane has gathered writes -> their first one at the last tick."""
        self._resting: dict[int, int] = {}
        """Open files whose flushes are left to Python -> for how many more ticks."""
        self._is_ticking = False

    # -- runs -----------------------------------------------------------------------------------

    def _lease(self, fh: int) -> FileLease | None:
        handle = self._files.get(fh)
        if handle is None or handle.node.id in self._requests.stalled.stalls:
            return None
        if not (disk := self._lease_disk(handle)):
            return None
        node, throttle = handle.node, handle.node.volume.throttle
        most_cost = _most_cost(node) if disk.cache.is_used else 0
        admit = throttle.admit if throttle else None
        lease = FileLease(most_cost, self._may_flush(handle), admit, [], [], disk)
        self._leased.append((node, lease))
        self.shared.files[disk.replicator] = fh
        self._gathering.setdefault(disk.sender)
        if not self._is_ticking:
            self._tick_after(TICK_S)
        return lease

    def _may_flush(self, handle: Handle) -> bool:
        return handle.fh not in self._resting and handle.fh not in self._requests.stalled.late

    def _lease_disk(self, handle: Handle) -> mount_commits.DiskLease | None:
        if not handle.may_change or handle.fh in self._requests.unreported:
            return None
        disk: mount_commits.DiskLease | None = handle.node.volume.lease_commits()
        return disk

    def settle(self) -> int:
        """Count what a run has done; return its replies."""
        leased, self._leased, replies = self._leased, [], 0
        for node, lease in leased:
            if written := lease.written:
                node.holder.changes += len(written)
                node.lanes.writes.charge(len(written) * REQUEST_COST + sum(written))
                node.volume.note_lane_writes()
        # Only now: a disk may have been written through one file, and flushed through another.
        for node, lease in leased:
            replies += len(lease.done)
            for size, took_ns in lease.done:
                (node.traffic.write if size else node.traffic.flush).add(took_ns, size)
            if lease.done and not (lease.disk.cached or lease.disk.unflushed.groups):
                node.holder.note_flushed(node.holder.changes)
        while self.shared.unsent:
            commit = self.shared.unsent.pop(0)
            self.shared.flights[commit] = None
            self.give_up(commit)
        return replies

    def pending_flushes(self, least_age_ns: int) -> Iterator[tuple[int, Party]]:
        """See `Scheduler.lane_flushes`."""
        latest_ns = monotonic_ns() - least_age_ns
        for commit in self.shared.flights:
            if commit.began_ns > latest_ns:
                return
            if handle := self._files.get(commit.fh):
                yield commit.began_ns, handle.node.lanes.party

    # -- commits that end in Python -------------------------------------------------------------

    def accepted(self, attempts: Mapping[int, Commit]) -> None:
        """See `ChangeOwner`."""
        for commit in attempts.values():
            commit.left -= 1
            if not commit.left:
                self._finish(commit)

    def _finish(self, commit: Commit) -> None:
        if not (answer := self._withdraw(commit)):
            return
        handle = self._files.get(commit.fh)
        disk = self._lease_disk(handle) if handle else None
        if disk and commit.version != disk.replicator.last_version:
            self._resting[commit.fh] = REST_TICKS
        if not (handle and disk and mount_commits.has_succeeded(commit, disk)):
            self._flush(commit, answer)
            return
        disk.unflushed.note_all_durable()
        handle.node.holder.note_flushed(handle.node.holder.changes)
        self._count(commit, answer, 0)

    def give_up(self, commit: Commit) -> None:
        """Let an ordinary flush take a commit's place, unless one has done so before."""
        if answer := self._withdraw(commit):
            self._flush(commit, answer)

    def _withdraw(self, commit: Commit) -> Answer | None:
        """Return what ends a commit's request; None if the commit no longer stands for it."""
        if self._requests.is_closed:
            return None
        if commit in self.shared.flights:
            self._adopt(commit)
        return self._slow.pop(commit, None)

    def _adopt(self, commit: Commit) -> None:
        """Take a commit from the lane, and let its request wait as any other flush does."""
        del self.shared.flights[commit]
        handle, stalled = self._files.get(commit.fh), self._requests.stalled
        if commit.size or handle is None:
            self._slow[commit] = partial(self._requests.end_change, commit.unique, commit.size)
            return
        # Behind another stalled request, this one begins too late for the commit's result.
        is_late = handle.node.id in stalled.stalls

        def work(_: Request, answer: Answer) -> None:
            if is_late:
                self._flush(commit, answer)
            else:
                self._slow[commit] = answer

        stalled.run(Request(commit.unique, commit.thread, handle, None, work), commit.ticks)

    def _flush(self, commit: Commit, answer: Answer) -> None:
        self._requests.sync(commit.unique, commit.fh, partial(self._count, commit, answer))

    def _count(self, commit: Commit, answer: Answer, code: int) -> bool:
        if handle := self._files.get(commit.fh):
            meter = handle.node.traffic.write if commit.size else handle.node.traffic.flush
            if code:
                meter.errors += 1
            else:
                meter.add(monotonic_ns() - commit.began_ns, commit.size)
        # A kept error is for the file's next fsync, even if a write has got it too.
        return answer(code) and not commit.size

    # -- the timer ------------------------------------------------------------------------------

    def _tick_after(self, delay_s: float) -> None:
        self._is_ticking = True
        self._poller.call_later(delay_s, self._tick)

    def _tick(self) -> None:
        if self._requests.is_closed:
            return
        for commit in [*self.shared.flights, *self._slow]:
            commit.ticks += 1
            if commit.ticks == SLOW_TICKS and commit in self.shared.flights:
                self._adopt(commit)
            elif commit.ticks == LAST_TICK:
                self._resting[commit.fh] = REST_TICKS
                self.give_up(commit)
        self._resting = {fh: ticks - 1 for fh, ticks in self._resting.items() if ticks > 1}
        self._send_unflushed()
        for replicator in [each for each in self.shared.files if not each.sender.under_way]:
            del self.shared.files[replicator]
        self._is_ticking = False
        if self.shared.flights or self._slow or self._resting or self.shared.files:
            # Together with the other timers, because each of them ends a run.
            self._tick_after(until_tick(TICK_S))

    def _send_unflushed(self) -> None:
        """Send the writes that no flush has followed for a whole tick."""
        gathering, self._gathering = self._gathering, {}
        for sender, first in gathering.items():
            if first in sender.gathered:
                sender.send_gathered()
            elif sender.gathered:
                self._gathering[sender] = next(iter(sender.gathered))


def _most_cost(node: Node) -> int:
    """Return how much a disk may have in the cache without asking the scheduler for a turn."""
    lanes = node.lanes
    if lanes.writes.waiting or lanes.large_writes.waiting:
        return 0
    if lanes.party.gives_way:
        return SMALL_COST
    return CONTENDED_AHEAD_COST if lanes.writes.scheduler.is_contended else _AHEAD_COST
