"""A node's part in the history: it tallies its own drive, stores reports, and hands them out.

Always holds:
- A report is answered before it is written. A mount would count a late answer against this node.
- The history takes nothing of the drive's reserve, and frees nothing to make room for itself.
- One thread at most works on the file. A question keeps it busy for at most half of the time.
"""

from __future__ import annotations

import logging
import socket
from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import Any

import trio

from sheepfs.core.errors import (
    MALFORMED,
    NoSpaceError,
    ProtocolError,
    RetryableError,
    SheepError,
    UsageError,
)
from sheepfs.core.tallies import DRIVE, MAX_REPORT_BYTES, MINUTES, RINGS, Heading, Tally, select
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import Header
from sheepfs.monitoring.logs import Complaint
from sheepfs.monitoring.recorder import Recorder, TallyCounter
from sheepfs.net.router import Router
from sheepfs.runtime.tasks import wall_clock
from storaged.net.server import Client
from storaged.store import history_file
from storaged.store.directory import Directory

log = logging.getLogger(__name__)

MOST_WAITING = 128
"""Reports that wait for the drive."""
RETRY_S = 60.0
"""After a report could not be stored."""
SKEW_S = 1800
"""A clock that is further ahead would overwrite steps which are still wanted."""
STEPS_AT_ONCE = 8
PAGE_BYTES = 128 << 10
PAGE_S = 0.5
"""An answer ends once it has `PAGE_BYTES`, or after this time. The client asks for the rest."""
MOST_SUBJECTS = 8


class HistoryKeeper:
    """The reports that are stored on this node's drive."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._waiting: deque[str] = deque()
        self._has_news = trio.Event()
        self._file = trio.Lock()
        self._is_failing = False
        self._complaint = Complaint()

    def take(self, report: object) -> None:
        """Queue a report.

        Raises:
            UsageError: it is malformed.
            RetryableError: the drive is full or slow. The sender tries another node, or later.
        """
        if not isinstance(report, str) or len(report) > MAX_REPORT_BYTES:
            raise UsageError("a report of the history is a text of at most 64 KiB")
        if not report.isascii() or history_file.SEPARATOR in report + "\n":
            raise UsageError("a report of the history is ASCII without empty lines")
        try:
            heading = Heading.of(report)
        except ProtocolError as error:
            raise UsageError(str(error)) from error
        if not RINGS[heading.step_s].has(heading.at, wall_clock() + heading.step_s + SKEW_S):
            raise UsageError("a report of the history is too old, or the hosts' clocks differ")
        if self._is_failing or len(self._waiting) >= MOST_WAITING:
            raise RetryableError("this drive cannot store the history just now")
        self._waiting.append(report)
        self._has_news.set()

    async def run(self) -> None:
        """Write reports until cancelled."""
        while True:
            with trio.move_on_after(RETRY_S if self._is_failing else inf):
                await self._has_news.wait()
            self._has_news = trio.Event()
            await self.save()

    async def save(self) -> None:
        """Write the reports that wait, as far as the drive takes them."""
        async with self._file:
            try:
                while self._waiting:
                    await trio.to_thread.run_sync(self._store, self._waiting[0])
                    self._waiting.popleft()
            except (OSError, SheepError) as error:
                if self._complaint.due():
                    log.warning("the history of disks and drives is not stored here: %s", error)
            self._is_failing = bool(self._waiting)

    def _store(self, report: str) -> None:
        disk, space = self._directory.disk, self._directory.space
        self._directory.health.check()
        space.check_inode()
        # Not `space.check`, which would delete quarantined shards to make room (I4).
        if disk.space().free < space.reserve_bytes + history_file.SLOT_BYTES:
            raise NoSpaceError("only the reserve is left on the drive")
        history_file.store(disk, report)

    async def tell(self, client: Client, header: Header, question: dict[str, Any]) -> None:
        """Reply with `page`."""
        client.reply_json(header, await self.page(question))

    async def page(self, question: dict[str, Any]) -> dict[str, Any]:
        """Return the reports of the first steps that a question names, and the steps' count.

        Raises:
            UsageError: the question is malformed.
            RetryableError: the file cannot be read.
        """
        step_s, ends, subjects = _parse(question)
        reports: list[str] = []
        done = size_bytes = 0
        with trio.move_on_after(PAGE_S):
            while done < len(ends) and size_bytes < PAGE_BYTES:
                some = ends[done : done + STEPS_AT_ONCE]
                async with self._file:
                    began = trio.current_time()
                    found = await trio.to_thread.run_sync(self._read, step_s, some, subjects)
                    reports += found
                    size_bytes += sum(map(len, found))
                    done += len(some)
                    # People ask when drives are slow, so rest for as long as the read took.
                    await trio.sleep(trio.current_time() - began)
        return {"reports": reports, "steps": done}

    def _read(self, step_s: int, ends: list[int], subjects: list[tuple[str, int]]) -> list[str]:
        try:
            found = history_file.read_steps(self._directory.disk, step_s, ends)
        except OSError as error:
            raise RetryableError(f"its history cannot be read: {error.strerror}") from error
        return [text for one in found if (text := select(one, subjects))] if subjects else found


def _parse(question: dict[str, Any]) -> tuple[int, list[int], list[tuple[str, int]]]:
    try:
        step_s = RINGS[question["step_s"]].step_s
        ends = [int(at) for at in question["ends"][: MINUTES.steps]]
        subjects = [(str(kind), int(number)) for kind, number in question["of"][:MOST_SUBJECTS]]
    except MALFORMED as error:
        raise UsageError("a question about the history has step_s, ends and of") from error
    if not all(0 <= at < 1 << 40 for at in ends):
        raise UsageError("the ends of steps are seconds since 1970")
    return step_s, ends, list(dict.fromkeys(subjects))


def drive_recorder(
    node: int,
    router: Router,
    keeper: HistoryKeeper,
    traffic: Traffic,
    pulled_bytes: Callable[[], int],
) -> Recorder:
    """Return the recorder of a node's own requests, and of the bytes that its recovery copies."""
    counter, counted_bytes = TallyCounter(traffic), 0

    def take() -> Iterator[Tally]:
        nonlocal counted_bytes
        counter.look(trio.current_time())
        before, counted_bytes = counted_bytes, pulled_bytes()
        yield counter.take(DRIVE, node)._replace(recovered_bytes=counted_bytes - before)

    return Recorder(router, socket.gethostname(), take, (node, keeper.take))
