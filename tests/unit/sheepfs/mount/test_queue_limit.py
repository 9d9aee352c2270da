"""The kernel's queue grows with the requests that wait in the mount, as far as memory allows."""

from __future__ import annotations

import mmap

import pytest
import trio

from sheepfs.mount.protocol import MAX_BACKGROUND, MAX_WRITE
from sheepfs.mount.queue_limit import KERNEL_MAXIMUM, STEP, QueueLimit
from sheepfs.mount.unanswered import SLOTS_AT, Unanswered
from unit.sheepfs.mount.tapped import Kernel, tap_with_a_disk

BUDGET_BYTES = 4 << 30


def fill(limit: QueueLimit, told: list[int], request_bytes: int) -> int:
    """Let requests come, unanswered, until the kernel blocks them; return how many came."""
    requests = 0
    limit.adjust(0, 0)
    while requests < told[-1]:
        requests += 1
        limit.adjust(requests, requests * request_bytes)
    return requests


@pytest.mark.parametrize("request_bytes", [0, 4096, 32 << 10])
def test_reads_and_small_writes_may_fill_the_largest_queue(request_bytes: int) -> None:
    told: list[int] = []
    assert fill(QueueLimit(told.append, BUDGET_BYTES), told, request_bytes) == KERNEL_MAXIMUM
    assert len(told) <= KERNEL_MAXIMUM // STEP + 1


@pytest.mark.parametrize("request_bytes", [128 << 10, MAX_WRITE])
def test_large_writes_end_at_the_budget(request_bytes: int) -> None:
    told: list[int] = []
    held_bytes = request_bytes * fill(QueueLimit(told.append, BUDGET_BYTES), told, request_bytes)
    assert BUDGET_BYTES - STEP * MAX_WRITE <= held_bytes <= BUDGET_BYTES


def test_the_limit_falls_again_and_a_short_queue_costs_no_call() -> None:
    told: list[int] = []
    limit = QueueLimit(told.append, BUDGET_BYTES)
    fill(limit, told, 0)
    told.clear()
    for requests in range(MAX_BACKGROUND // 2):
        limit.adjust(requests, requests * MAX_WRITE)
    assert told == [MAX_BACKGROUND]


async def test_free_slots_of_the_journal_count_against_the_budget(nursery: trio.Nursery) -> None:
    """Requests of other sizes cannot use them, and would find no room."""
    told: list[int] = []
    kernel, kept = Kernel(), Unanswered(mmap.mmap(-1, SLOTS_AT + 2 * MAX_WRITE))
    for unique in [kernel.send(kept, size) for size in (MAX_WRITE, 40)]:
        kernel.reply(kept, unique)
    async with tap_with_a_disk(nursery) as (tap, _, _):
        tap._limit, tap._kept = QueueLimit(told.append, STEP * MAX_WRITE), kept
        tap._asked = MAX_BACKGROUND
        tap._read(lambda _: None)
    assert told == [MAX_BACKGROUND]
