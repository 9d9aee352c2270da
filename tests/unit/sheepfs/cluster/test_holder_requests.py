"""What one host asks of another takes its time, or one of them goes away meanwhile."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeEtcd
from sheepfs.cluster.holder_requests import (
    ANSWER_TIMEOUT_S,
    OnProgress,
    RequestServer,
    ask,
    ignore_progress,
)
from sheepfs.core.kv import KeyValue
from sheepfs.core.records import RequestRecord

LONG_S = 2 * ANSWER_TIMEOUT_S


async def never_free() -> bool:
    return False


async def ask_of(holder: FakeEtcd, asking: FakeEtcd, work: Callable[[], Awaitable[None]]) -> None:
    """Have a holder do some work, and wait for it."""

    async def serve(of: str, request: RequestRecord, on_progress: OnProgress) -> bool:
        await work()
        return True

    lease = await asking.grant(3600)
    request = RequestRecord("snapshot", {"tag": "daily"})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(RequestServer(holder, "/requests/", serve).run)
        with trio.move_on_after(LONG_S + 1):
            await ask(asking, "/requests/7/", request, lease, ignore_progress, never_free)
        await trio.sleep(LONG_S)
        nursery.cancel_scope.cancel()


async def test_a_holder_that_works_for_long_is_waited_for(
    fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    """A snapshot waits until replicas are equal after a crash: minutes, with a large disk."""
    done: list[float] = []

    async def work() -> None:
        await trio.sleep(LONG_S)
        done.append(trio.current_time())

    began = trio.current_time()
    await ask_of(fake_etcd, fake_etcd, work)
    assert done == [began + LONG_S]


async def test_nobody_goes_on_with_what_is_not_waited_for_any_more(
    fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    done: list[str] = []

    async def work() -> None:
        await trio.sleep(LONG_S + 2)
        done.append("once")

    await ask_of(fake_etcd, fake_etcd, work)
    assert not done


async def test_nothing_is_done_twice_if_etcd_is_away_when_it_is_done(
    fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    done: list[str] = []
    holder = FakeEtcd(fake_etcd.server)

    async def work() -> None:
        done.append("once")
        if len(done) == 1:
            holder.partition()
            nursery.start_soon(come_back)

    async def come_back() -> None:
        await trio.sleep(8)
        holder.heal()

    async with trio.open_nursery() as nursery:
        await ask_of(holder, fake_etcd, work)
    assert done == ["once"]


class SlowLists(FakeEtcd):
    """The answer to a list is under way for a while."""

    async def list(self, prefix: str) -> tuple[list[KeyValue], int]:
        """See Store."""
        found = await super().list(prefix)
        await trio.sleep(0.03)
        return found


async def test_what_ends_while_a_list_is_under_way_is_not_done_again(
    fake_etcd: FakeEtcd, autojump_clock: MockClock
) -> None:
    done: list[str] = []

    async def serve(of: str, _: RequestRecord, on_progress: OnProgress) -> bool:
        done.append(of)
        await trio.sleep(0.05 if of == "7" else 1)
        return True

    lease = await fake_etcd.grant(3600)

    async def ask_later(vdi: int, after_s: float) -> None:
        await trio.sleep(after_s)
        request = RequestRecord("clone", {"name": "web"})
        await ask(fake_etcd, f"/requests/{vdi}/", request, lease, ignore_progress, never_free)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(RequestServer(SlowLists(fake_etcd.server), "/requests/", serve).run)
        async with trio.open_nursery() as asking:
            asking.start_soon(ask_later, 7, 0.5)
            asking.start_soon(ask_later, 8, 0.57)
        nursery.cancel_scope.cancel()
    assert sorted(done) == ["7", "8"]
