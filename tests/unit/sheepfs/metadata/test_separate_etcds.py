"""Endpoints that lead to several etcds, or to one that is not what it was: real etcds."""

from __future__ import annotations

import json
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from e2e.soak import slow
from fakes.etcd_process import EtcdProcess
from sheepfs.core.errors import UnreachableError
from sheepfs.core.kv import Put, Transaction
from sheepfs.metadata.etcd import DEADLINE_S, Etcd
from sheepfs.metadata.etcd_identity import SeparateError
from sheepfs.metadata.history import WentBackError

pytestmark = slow


DEBIAN = "http://localhost:2380"
"""What a member advertises that nobody has told anything."""
WAIT_S = 60.0
Make = Callable[..., EtcdProcess]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    """A function that makes an etcd, which is not started."""
    made: list[EtcdProcess] = []

    def new(name: str, advertised: str = "") -> EtcdProcess:
        made.append(EtcdProcess(tmp_path / name, name, advertised))
        return made[-1]

    yield new
    for process in made:
        process.stop()


@pytest.fixture
def three(make: Make) -> list[EtcdProcess]:
    """A cluster of three members."""
    members = [make(f"host{number}") for number in (1, 2, 3)]
    for member in members:
        member.join(other for other in members if other is not member)
        member.launch()
    for member in members:
        member.wait()
    return members


def endpoints(*processes: EtcdProcess) -> str:
    return ",".join(process.endpoint for process in processes)


def reinstall(member: EtcdProcess, make: Make) -> EtcdProcess:
    """Have an etcd of its own at the address of a member, as after `apt-get install`."""
    member.stop()
    alone = make("alone", DEBIAN)
    alone.endpoint = member.endpoint
    alone.start()
    return alone


async def put(etcd: Etcd, key: str) -> int | None:
    return await etcd.commit(Transaction([], [Put(key, b"")]))


@pytest.mark.parametrize("advertised", ["", DEBIAN], ids=["other ids", "equal ids"])
async def test_etcds_that_were_made_alone_are_refused(make: Make, advertised: str) -> None:
    first, second = make("host1", advertised), make("host2", advertised)
    first.start()
    second.start()
    async with Etcd(endpoints(first, second)) as both:
        for _ in range(2):
            with pytest.raises(SeparateError) as caught:
                await put(both, "a")
    for process, name in ((first, "host1"), (second, "host2")):
        assert f"{process.endpoint} leads to {name}" in str(caught.value)
        async with Etcd(process.endpoint) as alone:
            assert await alone.get("a") is None


def test_cluster_status_tells_which_address_leads_where(make: Make) -> None:
    first, second = make("host1", DEBIAN), make("host2", DEBIAN)
    first.start()
    second.start()
    line = [sys.executable, "-m", "sheepctl", "cluster", "status"]
    done = subprocess.run(
        [*line, "--etcd", endpoints(first, second)], capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert f"{second.endpoint} leads to host2" in done.stderr


async def test_one_member_by_two_names_is_one(make: Make) -> None:
    member = make("host1", DEBIAN)
    member.start()
    localhost = member.endpoint.replace("127.0.0.1", "localhost")
    async with Etcd(f"{member.endpoint},{localhost}") as etcd:
        assert await put(etcd, "a")


async def test_members_that_hang_or_are_down_delay_a_start_by_a_moment(
    three: list[EtcdProcess],
    record_stall,
) -> None:
    async with Etcd(endpoints(*three)) as etcd:
        assert await put(etcd, "a")
    three[2].pause()
    started = time.monotonic()
    async with Etcd(endpoints(*three)) as etcd:
        assert await etcd.get("a")
    # The one that hangs may have been the leader, so this can hold an election too.
    record_stall("a start while a member hangs", time.monotonic() - started, DEADLINE_S)
    three[2].stop()
    async with Etcd(endpoints(*three)) as etcd:
        assert await put(etcd, "b")


async def test_members_that_were_just_added_or_removed_are_fine(make: Make) -> None:
    first, second = make("host1"), make("host2")
    first.start()

    def change(what: str, **how: object) -> dict[str, Any]:
        url = f"http://{first.endpoint}/v3/cluster/member/{what}"
        with urllib.request.urlopen(url, json.dumps(how).encode(), timeout=WAIT_S) as reply:
            answer: dict[str, Any] = json.load(reply)
        return answer

    added = change("add", peerURLs=[second.peer])["member"]["ID"]
    second.join([first], "existing")
    second.start()
    async with Etcd(endpoints(first, second)) as etcd:
        assert await put(etcd, "a")
        change("remove", ID=added)
        async with Etcd(endpoints(first, second)) as other:
            assert await put(other, "b")
        assert await put(etcd, "c")


async def test_who_runs_goes_on_with_the_others_when_a_member_was_made_anew(
    three: list[EtcdProcess], make: Make
) -> None:
    async with Etcd(endpoints(*three)) as etcd:
        lease = await etcd.grant(60)
        for _ in range(5):
            await put(etcd, "a")
        alone = reinstall(three[0], make)
        async with Etcd(alone.endpoint) as wrong:
            with trio.fail_after(WAIT_S):
                last = await put(etcd, "b")
                assert await etcd.keep_alive(lease)
            # It does not matter how many changes the wrong one sees.
            for _ in range(20):
                await put(wrong, "c")
            three[1].stop()
            three[2].stop()
            with pytest.raises(UnreachableError):
                await etcd.get("b")
            three[1].launch()
            three[2].start()
            with trio.fail_after(WAIT_S):
                while True:
                    try:
                        found = await etcd.get("b")
                        break
                    except UnreachableError:
                        await trio.sleep(0.1)
            assert found is not None
            assert found.mod_revision == last
            assert await wrong.get("b") is None


async def test_a_cluster_that_went_back_is_refused_also_by_a_member_that_comes_later(
    three: list[EtcdProcess],
) -> None:
    async with Etcd(endpoints(*three)) as etcd:
        for _ in range(5):
            await put(etcd, "a")
        for member in three:
            member.forget()
        three[0].launch()
        three[1].start()
        with pytest.raises(WentBackError):
            await etcd.get("a")
        async with Etcd(endpoints(*three[:2])) as other:
            for _ in range(20):
                await put(other, "a")
        three[2].start()
        for _ in range(5):
            with pytest.raises(WentBackError):
                await etcd.get("a")
            await trio.sleep(0.3)
