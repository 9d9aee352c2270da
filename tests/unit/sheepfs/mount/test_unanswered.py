"""The requests that a process keeps for the next one, against a model of the kernel."""

from __future__ import annotations

import mmap
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from sheepfs.core.errors import UsageError
from sheepfs.mount import unanswered
from sheepfs.mount.protocol import MAX_WRITE, Op
from sheepfs.mount.unanswered import SLOTS_AT, WARM_BYTES, Unanswered
from sheepfs.runtime import journal as journals
from sheepfs.runtime.journal import CACHE_SIZE, REQUESTS_VERSION, Journal, create_file
from unit.sheepfs.mount.tapped import Kernel


class Killed(BaseException):
    """Ends a process between two lines."""


@pytest.fixture
def file() -> Iterator[int]:
    file = create_file()
    yield file
    os.close(file)


def is_killed(work: Callable[[], object], module: object, lines: int) -> bool:
    """Do some work, but only so many lines of a module."""
    left, former = count(lines, -1), sys.gettrace()

    def trace(frame, event, argument):
        if event == "line" and not next(left):
            raise Killed
        return trace if frame.f_globals is vars(module) else None

    sys.settrace(trace)
    try:
        with suppress(Killed):
            work()
            return False
    finally:
        sys.settrace(former)
    return True


def test_a_kill_at_any_line_leaves_just_what_has_no_reply() -> None:
    def serve() -> None:
        kept = kernel.next_process(memory)
        first, second = kernel.send(kept, 4136), kernel.send(kept, 40)
        kernel.reply(kept, first)
        kernel.send(kept, 8, Op.INTERRUPT, second | 1)
        kernel.reply(kept, kernel.send(kept, 4136))
        kernel.send(kept, 4000)  # Into the slot of the first.
        kernel.send(kept, 8, Op.FORGET)
        kernel.send(kept, 0)
        kept = kernel.next_process(memory)
        kernel.reply(kept, second)
        kernel.send(kept, 40)

    for lines in count():
        kernel, memory = Kernel(), mmap.mmap(-1, 2 * SLOTS_AT)
        was_killed = is_killed(serve, unanswered, lines)
        kernel.send(kernel.next_process(memory), 100)
        kernel.next_process(memory)
        if not was_killed:
            break
    assert lines > 100


def test_requests_of_all_sizes_lie_side_by_side(file: int) -> None:
    kernel, memory = Kernel(), Journal(file).request_memory()
    kept = Unanswered(memory)
    for power in range(MAX_WRITE.bit_length()):
        for more in (0, 40, 71, 72, 73):
            kernel.send(kept, (1 << power) + more)
    kernel.next_process(memory)


def test_the_memory_of_a_long_queue_is_given_back(file: int) -> None:
    kernel, memory = Kernel(), Journal(file).request_memory()
    kept = Unanswered(memory)
    for _ in range(2):
        numbers = [kernel.send(kept, MAX_WRITE + 40) for _ in range(48)]
        for unique in numbers[:30] + numbers[31:]:
            kernel.reply(kept, unique)
        assert os.fstat(file).st_blocks * 512 < 2 * WARM_BYTES
    kernel.next_process(memory)


def test_without_room_requests_are_still_served(caplog: pytest.LogCaptureFixture) -> None:
    kernel, kept = Kernel(), Unanswered(mmap.mmap(-1, SLOTS_AT + 8192))
    for unique in [kernel.send(kept, 4136) for _ in range(5)]:
        kernel.reply(kept, unique)
    assert caplog.text.count("too many requests wait") == 1


def test_a_kill_while_the_journal_makes_room_loses_no_record() -> None:
    for lines in count():
        file = create_file()
        journal = Journal(file)
        journal.change({"init": "ab" * 5000})
        was_killed = is_killed(journal.request_memory, journals, lines)
        journal = Journal(file)
        assert not any(journal.request_memory()[:20_000])
        journal.change({"lease": 1})
        assert Journal(file).document == {"init": "ab" * 5000, "lease": 1}
        os.close(file)
        if not was_killed:
            break
    assert lines > 10


def test_the_bytes_of_version_1_are_read_and_written(file: int) -> None:
    """Each line of the fixture has an offset in the memory for requests, and what is there."""
    lines = Path(__file__).with_name("requests_1.txt").read_text().splitlines()
    pinned = mmap.mmap(-1, 2 * SLOTS_AT)
    for offset, data in map(str.split, lines):
        pinned.seek(int(offset))
        pinned.write(bytes.fromhex(data))
    kernel, journal = Kernel(), Journal(file)
    kept = Unanswered(journal.request_memory())
    numbers = [kernel.send(kept, size) for size in (8, 300, 16, 24)]
    kernel.reply(kept, numbers[1])
    assert os.pread(file, 8, 32) == (1).to_bytes(8, "little")
    assert os.pread(file, len(pinned), mmap.PAGESIZE + CACHE_SIZE) == pinned[:]
    kernel.next_process(pinned)


def test_requests_of_a_newer_version_are_refused(file: int) -> None:
    Journal(file).request_memory()
    os.pwrite(file, (REQUESTS_VERSION + 1).to_bytes(8, "little"), 32)
    with pytest.raises(UsageError, match="list of requests has version 2"):
        Journal(file)


def test_long_queues_of_one_size_after_another_leave_room() -> None:
    """A slot serves one size only, and each of these queues takes most of the room."""
    kernel, memory = Kernel(), mmap.mmap(-1, SLOTS_AT + (12 << 20))
    kept = Unanswered(memory)
    for size in (1024, 2048, 4096):
        numbers = [kernel.send(kept, size + 40) for _ in range((10 << 20) // size)]
        kept = kernel.next_process(memory)
        for unique in numbers:
            kernel.reply(kept, unique)


def test_the_memory_of_a_long_queue_of_small_writes_is_given_back(file: int) -> None:
    kernel, kept = Kernel(), Unanswered(Journal(file).request_memory())
    for unique in [kernel.send(kept, 4136) for _ in range(3 * WARM_BYTES // 4096)]:
        kernel.reply(kept, unique)
    assert os.fstat(file).st_blocks * 512 < 2 * WARM_BYTES
