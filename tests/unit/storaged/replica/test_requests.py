"""Requests wait while somebody holds their object, and go on in order."""

from __future__ import annotations

from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from sheepfs.core.errors import NoSpaceError, RecoveringError, SheepError, Status
from sheepfs.core.wire import HEADER_SIZE, Header
from storaged.net.server import Client
from storaged.replica.gate import Refusal
from storaged.replica.requests import Requests

OID, OTHER = 5, 6


class Sender:
    """A client that counts what is held for it."""

    received_ns = 0

    def __init__(self) -> None:
        self.held = 0

    def hold(self, size_bytes: int) -> None:
        self.held += size_bytes


def request(number: int, oid: int = OID) -> Header:
    return Header(*[0] * len(Header._fields))._replace(oid=oid, request=number)


class Bench:
    """Notes the outcome of requests; those in `hold_again` hold the object when carried out."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.sender = Sender()
        self.client = cast(Client, self.sender)
        self.done: list[int | str] = []
        self.hold_again: set[int] = set()
        self.requests = Requests(self._handle, self._fail, nursery)

    def _handle(self, client: Client, header: Header, payload: Any) -> None:
        if header.oid in self.requests.waiting:
            self.requests.wait(client, header, payload)
            return
        self.done.append(header.request)
        if header.request in self.hold_again:
            self.requests.hold(header.oid)

    def _fail(self, client: Client, header: Header, error: SheepError | Refusal) -> None:
        self.done.append(str(error))

    def wait(self, number: int, oid: int = OID) -> None:
        self.requests.wait(self.client, request(number, oid), b"abc")


@pytest.fixture
def bench(nursery: trio.Nursery) -> Bench:
    return Bench(nursery)


async def test_what_waits_goes_on_in_order_and_is_counted_for_its_client(bench: Bench) -> None:
    for number in (1, 2, 3):
        bench.wait(number)
    bench.wait(4, OTHER)
    assert bench.sender.held == 4 * (HEADER_SIZE + 3)
    bench.requests.release(OID)
    assert bench.done == [1, 2, 3]
    assert bench.sender.held == HEADER_SIZE + 3
    assert bench.requests.is_held(OTHER)
    bench.requests.release(OTHER)
    assert not bench.requests.waiting


async def test_one_that_holds_the_object_again_keeps_those_after_it_waiting(bench: Bench) -> None:
    bench.hold_again = {2}
    for number in (1, 2, 3, 4):
        bench.wait(number)
    bench.requests.release(OID)
    assert bench.done == [1, 2]
    bench.requests.release(OID)
    assert bench.done == [1, 2, 3, 4]


async def test_who_wants_an_object_waits_for_its_release_but_not_for_ever(
    bench: Bench, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    async def use() -> None:
        async with bench.requests.holding(OID):
            bench.done.append("held")
            await trio.sleep(1)

    nursery.start_soon(use)
    nursery.start_soon(use)
    await trio.sleep(1.5)
    assert bench.done == ["held", "held"]
    bench.wait(1)
    await trio.sleep(1)
    assert bench.done[2:] == [1]
    bench.requests.hold(OID)
    with pytest.raises(RecoveringError):
        await bench.requests.until_free(OID)


async def test_a_cancelled_holder_releases(bench: Bench, nursery: trio.Nursery) -> None:
    with trio.CancelScope() as scope:
        async with bench.requests.holding(OID):
            bench.wait(1)
            scope.cancel()
            await trio.sleep_forever()
    assert bench.done == [1]


async def test_a_request_goes_on_after_the_work_that_it_needs_or_fails_with_it(
    bench: Bench,
) -> None:
    async def work(error: SheepError | None) -> None:
        bench.done.append("work")
        if error is not None:
            raise error

    for number, error in ((1, None), (2, NoSpaceError("full"))):
        bench.requests.after(bench.client, request(number), b"", work, error)
        bench.wait(number + 10)
        await wait_all_tasks_blocked()
    assert bench.done == ["work", 1, 11, "work", "full", "full"]


@pytest.mark.parametrize("error", [NoSpaceError("no"), Refusal(Status.BUSY, "no")])
async def test_an_error_of_the_task_that_answers_is_the_answer(
    bench: Bench, error: Exception
) -> None:
    async def work(client: Client, header: Header) -> None:
        raise error

    bench.requests.answer(bench.client, request(1), work, hold=True)
    bench.wait(2)
    await wait_all_tasks_blocked()
    assert bench.done == ["no", 2]
