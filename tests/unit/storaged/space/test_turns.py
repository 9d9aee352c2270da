"""Removing many objects on a slow file system: requests have their turn meanwhile."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import trio

from fakes.slow_layer import slow_layer
from fakes.static_cluster import PG_COUNT, StaticNode, static_cluster
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.geometry import data_object, make_layer, pg_of
from sheepfs.core.wire import Buffer, Header, Op
from sheepfs.net.link import next_request
from sheepfs.runtime import turns
from storaged.net.server import Client
from storaged.space.leftovers import Leftovers
from storaged.space.live import Order
from storaged.space.removal import Removal

LAYER = make_layer(2, 2, 2)
COUNT = 20
OFTEN = COUNT // 2 - 1
"""Two tasks that are ready have their turns in any order: after every second object, at least."""


def fill(nodes: list[StaticNode], pg: int | None = None) -> None:
    """Give nodes as many objects, of one placement group or of all."""
    every = [data_object(LAYER, index) for index in range(COUNT * PG_COUNT * 3)]
    oids = [oid for oid in every if pg in (None, pg_of(oid, PG_COUNT))][:COUNT]
    for node in nodes:
        for oid in oids:
            node.probe.write(oid, 0, b"a" * 4096, 5, create=True)


async def turns_during(
    node: StaticNode,
    slow_s: float,
    monkeypatch: pytest.MonkeyPatch,
    remove: Callable[[], object],
    name: str = "delete",
) -> int:
    """Return after how many of the objects another task had its turn; each takes `slow_s`.

    `name`: what the store is asked to do with each.
    """
    delete = getattr(node.store, name)
    taken = 0
    seen: set[int] = set()

    def slowly(oid: int, **more) -> None:
        nonlocal taken
        time.sleep(slow_s)
        delete(oid, **more)
        taken += 1

    async def other() -> None:
        while True:
            await trio.lowlevel.checkpoint()
            seen.add(taken)

    monkeypatch.setattr(node.store, name, slowly)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(other)
        await remove()  # type: ignore[misc]
        nursery.cancel_scope.cancel()
    assert taken == COUNT
    return len(seen - {0, COUNT})


@pytest.mark.parametrize("slow", [False, True])
async def test_reclaim_gives_others_their_turn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: bool
) -> None:
    monkeypatch.setattr(turns, "TURN_S", 0.002 if slow else 60.0)
    async with static_cluster(tmp_path, copies=2) as (cluster, _):
        node = cluster.nodes[1]
        fill([node])
        remove = Removal(node.replica)
        order = Order(LAYER, [], keep_maps=False)
        ran = await turns_during(node, 0.003, monkeypatch, lambda: remove.remove(order))
        assert ran >= OFTEN if slow else not ran


@pytest.mark.parametrize("slow", [False, True])
async def test_what_has_moved_away_gives_others_their_turn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: bool
) -> None:
    monkeypatch.setattr(turns, "TURN_S", 0.002 if slow else 60.0)
    async with static_cluster(tmp_path, nodes=3, copies=2) as (cluster, _):
        fill(list(cluster.nodes.values()))
        cluster.publish([2, 3])
        node = cluster.nodes[1]
        with trio.fail_after(60):
            while len(node.router.links) < 2:
                await trio.sleep(0.005)
        ran = await turns_during(node, 0.003, monkeypatch, Leftovers(node.replica).look)
        # Without that, between two groups.
        assert ran >= OFTEN if slow else ran < PG_COUNT


@pytest.mark.parametrize("slow", [False, True])
async def test_what_nobody_else_has_any_more_gives_others_their_turn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: bool
) -> None:
    monkeypatch.setattr(turns, "TURN_S", 0.002 if slow else 60.0)
    async with static_cluster(tmp_path, nodes=2, copies=2) as (cluster, _):
        cluster.publish([1])
        node = cluster.nodes[2]
        fill([node], pg=0)

        async def catch_up() -> None:
            cluster.publish([1], [2])
            await wait_until(lambda: node.store.usage().quarantined == COUNT)

        ran = await turns_during(node, 0.003, monkeypatch, catch_up, "quarantine")
        assert ran >= OFTEN if slow else not ran


async def test_requests_that_came_together_give_others_their_turn(tmp_path):
    handled = 0
    seen: set[int] = set()

    def slowly(client: Client, header: Header, payload: Buffer) -> None:
        nonlocal handled
        time.sleep(0.001)
        handled += 1
        client.reply(header)

    async def other() -> None:
        while True:
            await trio.lowlevel.checkpoint()
            seen.add(handled)

    async with static_cluster(tmp_path, nodes=1, copies=1) as (cluster, router):
        cluster.nodes[1].server.handlers[Op.PING] = slowly
        link = router.link(1)
        assert link is not None
        answers = trio.Event()
        count = 100
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other)
            for number in range(count):
                last = number == count - 1
                link.request(
                    Op.PING, next_request(), lambda *_, last=last: answers.set() if last else None
                )
            await answers.wait()
            nursery.cancel_scope.cancel()
    assert len(seen - {0, count}) >= count // 20


async def test_vdis_that_flush_at_the_same_time_do_not_wait_for_what_others_wrote(
    tmp_path: Path,
) -> None:
    async with static_cluster(tmp_path, nodes=1, copies=1) as (cluster, router):
        node, link = cluster.nodes[1], router.links[1]
        *layers, large = [make_layer(serial, 2, 1) for serial in (2, 3, 4)]
        with slow_layer(node, large), trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                for layer in layers:
                    node.probe.write(data_object(layer, 0), 0, b"a" * 4096, 5, create=True)
                    nursery.start_soon(partial(link.call, Op.FLUSH, version=layer, vdi=2, token=1))
            assert not node.probe.is_flushed
