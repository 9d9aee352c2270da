"""Virtual machines of another host, by the requests that its service answers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest
import trio

from e2e.soak import slow
from ebs.all_machines import AllMachines
from ebs.api_errors import ApiError
from ebs.local_machines import LocalMachines
from fakes.memory_host import VM1, MemoryHost
from sheepfs.core.errors import RetryableError
from sim.two_hosts import Two, tell_two

pytestmark = slow


ANSWERED_S = 32.0


class Pair:
    """Two services; the other one's host has a virtual machine."""

    def __init__(self, two: Two) -> None:
        self.two = two
        self.there = MemoryHost(two.one.catalog)
        self.here = MemoryHost(two.other.catalog)
        self.here.known = {}
        self.asking = AllMachines(two.other, self.here)
        self.asked = AllMachines(two.one, self.there)


def in_pair(story: Callable[[Pair], Awaitable[None]]) -> None:
    async def told(two: Two) -> None:
        pair = Pair(two)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(pair.asking.run)
            nursery.start_soon(pair.asked.run)
            await trio.sleep(5)
            await story(pair)
            nursery.cancel_scope.cancel()

    tell_two(told)


def test_a_disk_comes_and_goes_on_another_host() -> None:
    async def story(pair: Pair) -> None:
        (told,) = (await pair.asking.instances()).values()
        assert (told.name, told.disks) == ("vm1", {})
        await pair.asking.do("attach", VM1, 7, device="/dev/sdf")
        assert (await pair.asking.instances())[VM1].disks == {"7": "/dev/sdf"}
        await pair.asking.do("detach", VM1, 7)
        assert (await pair.asking.instances())[VM1].disks == {}
        pair.there.known = {}
        await trio.sleep(5)
        assert await pair.asking.instances() == {}
        with pytest.raises(RetryableError, match="does not run any more"):
            await pair.asking.do("detach", VM1, 7)

    in_pair(story)


def test_a_machine_that_two_hosts_keep_is_changed_where_it_runs() -> None:
    async def story(pair: Pair) -> None:
        (record,) = pair.there.known.values()
        pair.here.known = {VM1: replace(record, host="host2", state="stopped")}
        await trio.sleep(5)
        for service in (pair.asking, pair.asked):
            assert (await service.instances())[VM1].host == "host1"
        await pair.asking.do("attach", VM1, 7, device="/dev/sdf")
        assert (pair.here.known[VM1].disks, pair.there.known[VM1].disks) == ({}, {"7": "/dev/sdf"})
        pair.there.known, pair.here.known = pair.here.known, pair.there.known
        # Both publish at the same moments, so the former host may have the last word twice.
        await trio.sleep(7)
        assert (await pair.asked.instances())[VM1].state == "running"

    in_pair(story)


def test_a_host_with_many_machines_tells_of_all() -> None:
    async def story(pair: Pair) -> None:
        (record,) = pair.there.known.values()
        pair.there.known = {f"i-{number:017x}": record for number in range(300)}
        await trio.sleep(5)
        assert len(await pair.asking.instances()) == 300
        pair.there.known = {}
        await trio.sleep(5)
        assert await pair.asking.instances() == {}

    in_pair(story)


def test_a_machine_that_is_switched_off_keeps_its_disks_while_its_host_is_away() -> None:
    async def story(pair: Pair) -> None:
        (record,) = pair.there.known.values()
        off = replace(record, state="stopped", disks={"7": "sda", "8": "sdb"})
        pair.there.known, pair.there.off = {VM1: off}, {VM1}
        pair.there.has_looked.set()
        await trio.sleep(5)
        pair.two.lose_etcd()
        await trio.sleep(60)
        assert (await pair.asking.instances())[VM1] == off
        await pair.asking.forget(VM1, 7)
        assert (await pair.asking.instances())[VM1].disks == {"8": "sdb"}
        await pair.asking.forget(VM1, 8)
        assert await pair.asking.instances() == {}
        pair.two.heal()
        await trio.sleep(15)
        assert (await pair.asking.instances())[VM1] == off
        pair.there.known = {}
        await trio.sleep(5)
        assert await pair.asking.instances() == {}

    in_pair(story)


def test_what_another_host_refuses_is_told_as_if_it_were_here() -> None:
    async def story(pair: Pair) -> None:
        pair.there.attach = LocalMachines.attach.__get__(pair.there)  # type: ignore[method-assign]
        with pytest.raises(ApiError, match="does not exist") as caught:
            await pair.asking.do("attach", VM1, 7, device="/dev/sdf")
        assert caught.value.code == "InvalidInstanceID.NotFound"
        with pytest.raises(ApiError, match="version is too old") as caught:
            await pair.asking.do("paint", VM1, 7)
        assert caught.value.code == "UnsupportedOperation"

    in_pair(story)


def test_a_host_that_does_not_answer_is_given_up() -> None:
    async def story(pair: Pair) -> None:
        pair.there.attach = hang  # type: ignore[method-assign, assignment]
        start = trio.current_time()
        with pytest.raises(RetryableError, match="did not answer"):
            await pair.asking.do("attach", VM1, 7, device="/dev/sdf")
        assert trio.current_time() - start < ANSWERED_S
        pair.two.lose_etcd()
        await trio.sleep(15)
        assert await pair.asking.instances() == {}

    async def hang(*_: object) -> None:
        await trio.sleep_forever()

    in_pair(story)
