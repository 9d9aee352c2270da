"""What the console asks the cluster for, and how often."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from console.cached_views import WANTED_S
from fakes.memory_console import ToldSession, memory_console
from fakes.waiting import wait_until
from sheepfs.admin.base.link_pool import OpenLinks
from sheepfs.admin.base.session import ask_node
from sheepfs.admin.platforms import console_users as users
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.wire import Op
from sheepfs.net.transport import TCP
from storaged.net.map_serving import answer_map_request
from storaged.net.server import Server

CLUSTER = "c" * 32


async def test_a_page_that_is_known_is_not_drawn_again(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setattr(users, "_COST", 2)
    async with memory_console() as console:
        alice = await console.user()
        for view in ("/", "/disks", "/hosts", "/trash"):
            known, status = "", 0
            with trio.fail_after(60):
                while status != 304:
                    page = await alice.get(view, if_none_match=known)
                    known, status = page.headers.get("etag", known), page.status
                    await trio.sleep(2)
            assert page.html == ""
        stranger = await console.user(is_read_only=True)
        assert (await stranger.get("/trash", if_none_match=known)).status == 200
        await alice.send("/disks", name="vm1", size="1G", copies="3")
        assert "vm1" in (await alice.get("/disks", if_none_match=known)).text


async def test_while_all_is_well_nodes_are_asked_seldom(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    monkeypatch.setattr(users, "_COST", 2)
    asked: list[Op] = []
    real = ToldSession.ask

    async def ask(self: ToldSession, nodes: Any, op: Op, question: Any = None) -> Any:
        asked.append(op)
        return await real(self, nodes, op, question)

    monkeypatch.setattr(ToldSession, "ask", ask)

    async with memory_console() as console:
        alice = await console.user()

        async def look_for_a_minute() -> int:
            asked.clear()
            for _ in range(30):
                await alice.get("/disks")
                await trio.sleep(2)
            return asked.count(Op.STATUS)

        assert await look_for_a_minute() <= 7
        del console.statuses[3]
        assert await look_for_a_minute() >= 20, "while something is wrong, every 2 s"
        await trio.sleep(WANTED_S + 10)
        asked.clear()
        await trio.sleep(600)
        assert asked == [], "nobody looks"


@asynccontextmanager
async def daemon() -> AsyncIterator[tuple[str, Server, trio.Nursery]]:
    """A daemon that only greets and pushes maps; it ends with the nursery."""
    handlers = {Op.MAP: lambda c, header, _: answer_map_request(c, header, ClusterMap(1, CLUSTER))}
    server = Server(CLUSTER, handlers, lambda: {"node": 1, "incarnation": 100})
    listener = await TCP.listen("127.0.0.1:0")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.serve, listener)
        yield f"127.0.0.1:{listener.port}", server, nursery
        nursery.cancel_scope.cancel()


async def test_a_link_stays_open_and_tells_of_maps_and_of_its_end() -> None:
    news: list[None] = []
    links = OpenLinks(lambda: news.append(None))

    async def number_of_link(address: str) -> object:
        async def question(link: Any) -> int:
            return id(link)

        return await ask_node(address, CLUSTER, question, links.connect)

    async with trio.open_nursery() as nursery:
        await nursery.start(links.run)
        async with daemon() as (address, server, its_nursery):
            first = await number_of_link(address)
            assert await number_of_link(address) == first
            await wait_until(lambda: any(client.wants_deltas for client in server.clients))
            server.publish(ClusterMap(2, CLUSTER))
            await wait_until(lambda: news)
            news.clear()
            its_nursery.cancel_scope.cancel()
            await wait_until(lambda: news)
            assert "refused" in str(await number_of_link(address))
        nursery.cancel_scope.cancel()


async def test_a_link_without_an_answer_is_not_used_again() -> None:
    links = OpenLinks(lambda: None)
    async with trio.open_nursery() as nursery, daemon() as (address, _, _):
        await nursery.start(links.run)
        with trio.CancelScope() as patience:
            async with links.connect(address, CLUSTER) as silent:
                patience.cancel()
                await trio.sleep_forever()
        async with links.connect(address, CLUSTER) as link:
            assert silent.lost
            assert not link.lost
        nursery.cancel_scope.cancel()
