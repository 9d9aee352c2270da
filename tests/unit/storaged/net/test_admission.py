"""Strangers with thousands of connections: memory and descriptors stay bounded, mounts get in."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.features import FEATURES
from sheepfs.core.wire import MAX_FRAME, REPLY, VERSION, Header, Op, encode
from sheepfs.net.link import connect_node
from sheepfs.net.transport import TCP
from storaged.net import admission, server
from storaged.net.admission import Turns, next_of, surplus, too_large
from storaged.net.server import Client, Server

CLUSTER = "c" * 32


@dataclass(eq=False)
class One:
    host: str
    since: float = 0.0
    pinged: float = -math.inf
    memory_bytes: int = 0


@given(st.lists(st.integers(0, 5), max_size=40), st.integers(0, 50))
def test_hosts_share_the_connections_that_there_may_be(hosts: list[int], most: int) -> None:
    connected = [One(str(host)) for host in hosts]
    gone = surplus(connected, most)
    before = Counter(one.host for one in connected)
    left = before - Counter(one.host for one in gone)
    assert left.total() == min(most, len(connected))
    # Who lost any has no less than all others, but for one that cannot be shared.
    for one in gone:
        assert left[one.host] >= max(left.values(), default=0) - 1


def test_who_never_sent_a_ping_goes_first_then_who_is_silent() -> None:
    silent = One("a", pinged=10.0)
    mount = One("a", pinged=20.0)
    old, new = One("a", since=1.0), One("a", since=9.0)
    order = [old, new, silent, mount]
    for most in range(4):
        assert surplus([mount, new, silent, old], most) == order[: 4 - most]


def test_the_largest_of_the_largest_host_go_until_the_others_fit() -> None:
    mount = One("a", memory_bytes=40)
    strangers = [One("b", memory_bytes=size) for size in (10, 30, 20)]
    assert too_large([mount, *strangers], 100) == []
    assert too_large([mount, *strangers], 99) == [strangers[1]]
    assert too_large([mount, *strangers], 45) == [strangers[1], mount]


def test_a_host_of_which_few_wait_is_next_and_of_a_host_the_newest() -> None:
    strangers = [One("b", since=since) for since in (2.0, 9.0, 5.0)]
    mount = One("a", since=1.0)
    assert next_of([*strangers, mount]) is mount
    assert next_of(strangers) is strangers[1]


async def test_turns_go_on_when_one_who_waits_gives_up(
    autojump_clock: trio.testing.MockClock,
) -> None:
    turns, done = Turns(), []

    async def work(one: One, patience_s: float) -> None:
        with trio.move_on_after(patience_s):
            async with turns.turn(one):
                await trio.sleep(1)
                done.append(one.since)

    async with trio.open_nursery() as nursery:
        # Those with 1 s of patience are called when it ends.
        for since, patience_s in enumerate((9.0, 9.0, 1.0, 0.5, 1.0)):
            nursery.start_soon(work, One("a", since), patience_s)
            await trio.testing.wait_all_tasks_blocked()
    assert done == [0.0, 1.0]
    async with turns.turn(One("a")):
        pass


class Stranger:
    """Connections from a host of their own."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.open: list[trio.SocketStream] = []

    async def connect(self) -> trio.SocketStream:
        stream = await trio.open_tcp_stream("127.0.0.1", self._port, local_address="127.0.0.66")
        self.open.append(stream)
        return stream

    async def greet(self) -> int:
        """Connect and greet; gives the session."""
        stream = await self.connect()
        hello = json.dumps({"protocol": VERSION, "features": FEATURES, "cluster": CLUSTER}).encode()
        await stream.send_all(encode(0, Op.HELLO, 1, hello) + hello)
        answer = await stream.receive_some()
        assert answer[4] == Op.HELLO | REPLY
        return int(json.loads(answer[72:])["session"])


@asynccontextmanager
async def serving(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Server, str, Stranger]]:
    """Run a daemon's port at which 40 may be connected, and 16 that have not greeted."""
    monkeypatch.setattr(admission, "MAX_CONNECTIONS", 40)
    monkeypatch.setattr(admission, "MAX_ARRIVING", 16)

    def ping(client: Client, header: Header, payload: object) -> None:
        client.pinged = trio.current_time()
        client.reply(header)

    port = Server(CLUSTER, {Op.PING: ping}, lambda: {"node": 1, "incarnation": 1})
    listener = await TCP.listen("0.0.0.0:0")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(port.serve, listener)
        stranger = Stranger(listener.port)
        try:
            yield port, f"127.0.0.1:{listener.port}", stranger
        finally:
            for stream in stranger.open:
                stream.socket.close()
        nursery.cancel_scope.cancel()


async def test_a_frame_that_is_only_declared_takes_no_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with serving(monkeypatch) as (port, _, stranger):
        for _ in range(20):
            session = await stranger.greet()
            header = bytearray(encode(session, Op.WRITE, 2))
            header[:4] = MAX_FRAME.to_bytes(4, "little")
            await stranger.open[-1].send_all(header)
        await wait_until(lambda: all(c.connection.received_bytes > 200 for c in port.clients))
        await trio.testing.wait_all_tasks_blocked()
        assert len(port.clients) == 20
        assert sum(client.memory_bytes for client in port.clients) < 20 * (16 << 10)


async def test_who_hang_up_together_are_seen_to_one_by_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Thousands in one turn of the event loop would stall all others for seconds."""
    async with serving(monkeypatch) as (port, _, stranger):
        for _ in range(30):
            await stranger.greet()
        for stream in stranger.open:
            stream.socket.close()
        left = [30]
        with trio.fail_after(DEADLINE_S):
            while left[-1]:
                await trio.lowlevel.checkpoint()
                left.append(len(port.clients))
        assert max(before - after for before, after in pairwise(left)) <= 2


@pytest.mark.parametrize("greets", [False, True])
async def test_a_mount_gets_in_and_stays_whatever_strangers_open(
    monkeypatch: pytest.MonkeyPatch, greets: bool
) -> None:
    async with (
        serving(monkeypatch) as (port, address, stranger),
        connect_node(address, CLUSTER) as first,
    ):
        for _ in range(200):
            await (stranger.greet() if greets else stranger.connect())
        async with connect_node(address, CLUSTER) as second:
            for link in (first, second):
                await link.call(Op.PING, timeout_s=DEADLINE_S)
        assert len(port.clients) <= 40
        assert port.refusals.status()["connection"] >= 160


async def test_what_all_connections_take_together_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    most_bytes = 8 << 20
    monkeypatch.setattr(server, "MAX_MEMORY_BYTES", most_bytes)
    async with (
        serving(monkeypatch) as (port, address, stranger),
        connect_node(address, CLUSTER) as mount,
    ):
        for _ in range(8):
            header = bytearray(encode(await stranger.greet(), Op.WRITE, 2))
            header[:4] = MAX_FRAME.to_bytes(4, "little")
            with suppress(trio.BrokenResourceError):  # It may be the one that has to go.
                await stranger.open[-1].send_all(header + bytes(2 << 20))
        await wait_until(lambda: port.refusals.status()["connection"] > 0)
        await wait_until(lambda: sum(c.memory_bytes for c in port.clients) <= most_bytes)
        await mount.call(Op.PING, timeout_s=DEADLINE_S)


async def test_who_does_not_take_replies_is_read_no_further_when_all_hold_much(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "MAX_MEMORY_BYTES", 64 << 20)
    async with serving(monkeypatch) as (port, address, stranger):
        port.handlers[Op.READ] = lambda client, header, payload: client.reply(
            header, bytes(1 << 20)
        )
        async with connect_node(address, CLUSTER) as mount:
            for _ in range(20):
                session = await stranger.greet()
                # In one piece: the daemon may hang up as soon as it holds the first replies.
                reads = (encode(session, Op.READ, number) for number in range(2, 30))
                await stranger.open[-1].send_all(b"".join(reads))
                await mount.call(Op.PING, timeout_s=DEADLINE_S)
            held = [client.memory_bytes for client in port.clients]
            await wait_until(lambda: sum(c.memory_bytes for c in port.clients) <= 64 << 20)
            assert max(held) < 32 << 20
            await mount.call(Op.READ, timeout_s=DEADLINE_S)
