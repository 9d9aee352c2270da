"""Handlers of descriptors behave the same with a poller and without, and starve nobody."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Awaitable, Callable, Iterator

import pytest
import trio

from fakes.waiting import DEADLINE_S
from sheepfs.net.transport import TCP
from sheepfs.runtime import poller

Run = Callable[[Callable[[], Awaitable[None]]], None]


@pytest.fixture(params=[poller.run, trio.run], ids=["poller", "tasks"])
def run(request: pytest.FixtureRequest) -> Run:
    async def in_time(main: Callable[[], Awaitable[None]]) -> None:
        with trio.fail_after(DEADLINE_S):
            await main()

    return lambda main: request.param(in_time, main)


@pytest.fixture
def ready() -> Iterator[int]:
    """Return a descriptor that stays readable."""
    fd = os.eventfd(1)
    yield fd
    os.close(fd)


def test_this_version_of_trio_lets_the_poller_work_and_idle_is_idle() -> None:
    async def main() -> None:
        assert poller.current() is not None
        began = time.thread_time()
        await trio.sleep(0.2)
        assert time.thread_time() - began < 0.05

    poller.run(main)
    assert poller.current() is None


def test_a_handler_is_called_until_it_has_enough_or_raises(run: Run, ready: int) -> None:
    async def main() -> None:
        answers = [True, False, True]
        await poller.while_readable(ready, answers.pop)
        assert answers == [True]
        with pytest.raises(IndexError):
            await poller.while_readable(ready, answers.pop)

    run(main)


def test_a_busy_handler_holds_up_no_task_timer_or_thread(run: Run, ready: int) -> None:
    async def main() -> None:
        called = trio.Event()

        def handle() -> bool:
            called.set()
            return True

        async with trio.open_nursery() as nursery:
            nursery.start_soon(poller.while_readable, ready, handle)
            await called.wait()
            await trio.sleep(0.01)
            await trio.to_thread.run_sync(time.sleep, 0.01)
            nursery.cancel_scope.cancel()
        called = trio.Event()
        await trio.sleep(0.01)
        assert not called.is_set(), "it was cancelled"

    run(main)


def test_a_busy_task_holds_up_no_handler(run: Run, ready: int) -> None:
    async def main() -> None:
        answers = [False, True, True]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(poller.while_readable, ready, answers.pop)
            while answers:
                await trio.lowlevel.checkpoint()

    run(main)


def test_short_turns_of_trio_share_one_round_of_a_lane(monkeypatch):
    now, rounds = [0.0], []
    monkeypatch.setattr(poller, "monotonic", lambda: now[0])
    loop = poller.Poller()
    loop.replace_wait(loop.epoll.poll, lambda timeout_s, most: rounds.append(now[0]) or [])
    loop.prefers_lane = True
    for now[0] in (1, 1.0002, 1.0004, 1.0006, 1.0008):
        loop.call_soon(lambda: rounds.append("soon"))
        loop.before_io_wait(0)
    loop.close()
    assert rounds == ["soon", 1, "soon", "soon", "soon", 1.0006, "soon"]


def test_who_waits_for_a_connection_is_told_when_it_is_closed(run: Run) -> None:
    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as server:
            for _ in range(2):  # The second one has the same number.
                transport = await TCP.connect(f"127.0.0.1:{server.getsockname()[1]}")
                trio.lowlevel.current_trio_token().run_sync_soon(transport.close)
                with pytest.raises(trio.ClosedResourceError):
                    await transport.while_readable(lambda: True)

    run(main)


def test_what_tasks_and_threads_leave_to_do_is_done() -> None:
    async def main() -> None:
        running = poller.current()
        assert running is not None
        first, second = trio.Event(), trio.Event()
        with trio.fail_after(DEADLINE_S):
            running.call_soon(first.set)
            await first.wait()
            trio.lowlevel.start_thread_soon(int, lambda _: running.call_from_thread(second.set))
            await second.wait()

    poller.run(main)


def test_an_error_that_no_task_waits_for_ends_the_program() -> None:
    async def main() -> None:
        running = poller.current()
        assert running is not None
        running.call_soon([].pop)
        with trio.fail_after(DEADLINE_S):
            while True:
                await trio.lowlevel.checkpoint()

    with pytest.raises(trio.TrioInternalError):
        poller.run(main)


@pytest.mark.parametrize("is_busy", [False, True])
def test_what_is_called_later_comes_by_its_time_whatever_trio_does(is_busy: bool) -> None:
    async def main() -> None:
        running, called, ended = poller.current(), [], trio.Event()
        running.call_later(3600, lambda: called.append("never"))
        running.call_later(0.2, ended.set)
        running.call_later(0.001, lambda: called.append("first"))
        running.call_soon(lambda: called.append("soon"))
        with trio.fail_after(DEADLINE_S):
            while is_busy and not ended.is_set():
                await trio.lowlevel.checkpoint()
            await ended.wait()
        assert called == ["soon", "first"]

    poller.run(main)


def test_a_sleep_lasts_until_its_deadline_or_its_cancellation(run):
    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(poller.sleep_until, trio.current_time() + 3600)
            await poller.sleep_until(deadline := trio.current_time() + 0.01)
            assert trio.current_time() >= deadline - 1e-6
            nursery.cancel_scope.cancel()
            await poller.sleep_until(0)
            pytest.fail("it is no checkpoint")
        assert not (poller.current() and poller.current()._later)

    run(main)


def test_a_sleep_that_is_cancelled_when_it_is_due_ends_once():
    async def main():
        with trio.CancelScope() as scope:
            poller.current().call_soon(scope.cancel)
            await poller.sleep_until(0)
        assert scope.cancelled_caught

    poller.run(main)
