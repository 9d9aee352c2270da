"""In a daemon, awaited work reaches its thread through the poller."""

from threading import Event, get_ident
from unittest.mock import Mock

import pytest
import trio

from fakes.waiting import wait_until
from sheepfs.runtime import poller
from storaged.replica import diskwork


def test_results_and_errors_come_from_a_thread():
    async def main():
        work = diskwork.DiskWork(lambda _: None)
        assert await work.read(get_ident) != get_ident()
        with pytest.raises(ZeroDivisionError):
            await work.write(divmod, 1, 0)
        assert not work.is_busy

    poller.run(main)


def test_cancelled_work_is_awaited_if_it_has_a_thread_and_else_never_runs(monkeypatch):
    monkeypatch.setattr(diskwork, "WRITERS", 1)
    may_end, ended = Event(), []

    async def main():
        work = diskwork.DiskWork(lambda _: None)
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(work.write, lambda: ended.append(may_end.wait(60)))
            await wait_until(lambda: work.is_writing == 2)
            nursery.cancel_scope.cancel()
            with trio.CancelScope(shield=True):
                await wait_until(lambda: work.is_writing < 2)
                assert await work.read(int) == 0
            still_writing = work.is_writing
            may_end.set()
        assert (still_writing, ended) == (1, [True])
        assert await work.write(int) == 0

    poller.run(main)


def test_work_fails_if_no_thread_can_be_started(monkeypatch):
    refusal = RuntimeError("can't start new thread")
    monkeypatch.setattr(trio.lowlevel, "start_thread_soon", Mock(side_effect=refusal))
    with pytest.raises(RuntimeError, match="new thread"):
        poller.run(diskwork.DiskWork(Mock()).write, int)
