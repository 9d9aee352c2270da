"""What a daemon knows of clients that went: whether they have ended, or are out of sight."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import cast

import pytest
import trio
from trio.testing import MockClock

from fakes.waiting import wait_until
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.wire import Op
from sheepfs.net.link import connect_node
from sheepfs.net.transport import TCP
from storaged.control import Control
from storaged.leader.leader import Leader
from storaged.net.presence import REMEMBERED, SILENT_S, Presence
from storaged.net.server import Server


@dataclass
class Client:
    name: str
    pinged: float = 0.0


async def test_a_client_is_heard_until_it_is_silent(autojump_clock: MockClock) -> None:
    client = Client("one", trio.current_time())
    presence = Presence([client])
    assert presence.describe("one")["heard"]
    await trio.sleep(SILENT_S + 1)
    assert presence.describe("one") == {
        "heard": False,
        "ended": False,
        "known": True,
        "silent_s": SILENT_S + 1,
    }


async def test_silence_counts_from_the_start_of_who_tells(autojump_clock: MockClock) -> None:
    await trio.sleep(1000)
    presence = Presence([])
    await trio.sleep(3)
    assert presence.describe("unknown") == {
        "heard": False,
        "ended": False,
        "known": False,
        "silent_s": 3,
    }


async def test_who_has_another_connection_has_not_ended(autojump_clock: MockClock) -> None:
    clients = [Client("one", 1.0)]
    presence = Presence(clients)
    presence.went(Client("one"), ended=True)
    assert not presence.describe("one")["ended"]
    presence.went(clients.pop(), ended=True)
    assert presence.describe("one")["ended"]
    clients.append(Client("one", 1.0))
    assert not presence.describe("one")["ended"]


async def test_thousands_may_go_at_once(autojump_clock: MockClock) -> None:
    """For each, a look at all others would stall the daemon for seconds."""

    class Unseen(list[Client]):
        def __iter__(self) -> Iterator[Client]:
            pytest.fail("it looked")

    Presence(Unseen()).went(Client("one"), ended=True)


async def test_only_so_many_clients_are_remembered(autojump_clock: MockClock) -> None:
    presence = Presence([])
    for number in range(REMEMBERED + 1):
        presence.went(Client(str(number)), ended=True)
    assert not presence.describe("0")["ended"]
    assert presence.describe("1")["ended"]


async def test_a_closed_connection_is_the_end_of_a_client_unless_it_says_that_it_goes_on(
    nursery: trio.Nursery,
) -> None:
    control = Control(
        cast(Leader, None), lambda: ClusterMap(1, "c"), print, print, list, dict, dict
    )
    server = Server("c", control.handlers, lambda: {"node": 1, "incarnation": 1})
    listener = await TCP.listen("127.0.0.1:0")
    nursery.start_soon(server.serve, listener)
    for has_asked, goes_on in (True, False), (True, True), (False, False):
        name = f"asked: {has_asked}, goes on: {goes_on}"
        async with connect_node(f"127.0.0.1:{listener.port}", "c", client=name) as link:
            if has_asked:
                await link.call(Op.PING)
            if goes_on:
                link.give_up()
        await wait_until(lambda: not server.clients)
        assert server.presence.describe(name)["ended"] == (has_asked and not goes_on)
