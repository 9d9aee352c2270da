"""A slow etcd is waited for, a silent member is passed over, and no call queues for ever."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from fakes.etcd_process import EtcdProcess
from fakes.slow_relay import relay_to
from sheepfs.core.errors import UnreachableError
from sheepfs.core.kv import Put, Transaction
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.etcd_call import Call
from sheepfs.metadata.outcomes import Outcomes

WAIT_S = 120.0
DEADLINE_S = 30.0
MANY = 15
"""Endpoints: with them a try's share is a second, and the deadline still outlasts any overload."""


async def test_an_answer_counts_that_comes_after_the_next_try_has_begun(
    etcd_process: EtcdProcess,
) -> None:
    async with (
        relay_to(etcd_process.endpoint) as relay,
        relay_to(etcd_process.endpoint) as silent,
        Etcd(",".join([relay.endpoint, *[silent.endpoint] * (MANY - 1)]), DEADLINE_S) as etcd,
    ):
        silent.hold()
        revision = await etcd.commit(Transaction([], [Put("/slow/a", b"")]))
        relay.hold()

        async def release_late() -> None:
            # Only the first try can get an answer: no other member gives one, nor a new connection.
            while etcd._current == 0:
                await trio.sleep(0.02)
            relay.release()

        with trio.fail_after(WAIT_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(release_late)
                found = await etcd.get("/slow/a")
        assert found is not None
        assert found.mod_revision == revision


async def test_a_silent_member_is_passed_over_and_a_change_is_made_once(
    etcd_process: EtcdProcess,
) -> None:
    async with relay_to(etcd_process.endpoint) as relay:
        relay.hold()
        endpoints = ",".join([relay.endpoint, *[etcd_process.endpoint] * (MANY - 1)])
        async with Etcd(endpoints, DEADLINE_S) as etcd:
            revision = await etcd.commit(Transaction([], [Put("/silent/a", b"")]))
            found = await etcd.get("/silent/a")
        assert relay.connections
        assert found is not None
        assert found.create_revision == found.mod_revision == revision


async def test_a_slow_try_is_not_ended_by_those_that_fail_beside_it() -> None:
    call: Call[str] = Call(DEADLINE_S, send_once=False)
    others_failed = trio.Event()

    def slow() -> None:
        trio.from_thread.run(others_failed.wait)
        call.answers.append("late")

    async with trio.open_nursery() as nursery:
        assert not await call.start(slow, nursery, 1000)
        assert await call.start(lambda: None, nursery, 1)
        others_failed.set()
    assert call.answers == ["late"]


def test_a_change_is_sent_by_one_try_and_nothing_after_the_end() -> None:
    change: Call[None] = Call(WAIT_S, send_once=True)
    assert [change.may_send(), change.may_send()] == [True, False]
    read: Call[None] = Call(WAIT_S, send_once=False)
    assert [read.may_send(), read.may_send()] == [True, True]
    read.end()
    assert not read.may_send()


async def test_no_thread_waits_for_the_comparison_of_members_beyond_its_deadline(
    etcd_process: EtcdProcess,
) -> None:
    async with Etcd(f"{etcd_process.endpoint},{etcd_process.endpoint}") as etcd:
        with etcd._comparing, trio.fail_after(WAIT_S):
            reason = ""
            while "being compared" not in reason:  # On a busy machine the read before may be late.
                call: Call[None] = Call(0.5, send_once=False)
                attempt = partial(etcd._try, 0, call, lambda *_: None)
                await trio.to_thread.run_sync(attempt, abandon_on_cancel=True)
                assert not call.was_sent
                reason = call.reason


async def test_changes_do_not_queue_for_the_lease_of_their_marks_without_end(
    autojump_clock: trio.testing.MockClock,
) -> None:
    class Silent:
        async def grant(self, ttl_s: int) -> int:
            await trio.sleep(5)
            raise UnreachableError("etcd does not answer")

    outcomes = Outcomes(Silent(), None, queue_s=5)

    async def commit() -> None:
        with pytest.raises(UnreachableError):
            await outcomes.commit(Transaction([], []), 30)

    with trio.fail_after(11):
        async with trio.open_nursery() as nursery:
            for _ in range(50):
                nursery.start_soon(commit)
