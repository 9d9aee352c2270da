"""The copies of several members are suspects while all of them are `sync`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio

from fakes.static_cluster import StaticCluster, static_cluster
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import InDoubtError, SheepError
from sheepfs.core.geometry import data_object, make_layer, pg_of
from sheepfs.core.wire import FLAG_CREATE, Op
from sheepfs.net.router import Router
from storaged.store.entry import SUSPECT

BLOCK = 4096
OID = data_object(make_layer(1, 2, 3), 0)
PG = pg_of(OID, 4)
V = 1 << 40
Ask = Callable[..., Awaitable[bytes]]


def asking(cluster: StaticCluster, router: Router) -> Ask:
    """Return a function that asks one node for something about the object."""

    async def ask(node: int, op: Op, body: bytes = b"", **fields: int) -> bytes:
        link = router.link(node)
        assert link is not None
        fields |= {"oid": OID, "pool": 3, "pg": PG, "vdi": 2, "token": 1}
        with trio.fail_after(DEADLINE_S):
            _, answer = await link.call(op, body, epoch=cluster.map.epoch, **fields)
        return bytes(answer)

    return ask


async def prepare(cluster: StaticCluster, ask: Ask, in_doubt: tuple[int, ...]) -> None:
    """Write 8 blocks everywhere; then some copies become suspects, and miss a write."""
    for node in cluster.nodes:
        await ask(node, Op.WRITE, b"a" * 8 * BLOCK, span=8 * BLOCK, version=V, flags=FLAG_CREATE)
        await ask(node, Op.FLUSH)
    for node in cluster.nodes:
        if node in in_doubt:
            catalog = cluster.nodes[node].store.directory.catalog
            catalog.judge(catalog.get(OID), SUSPECT)
        else:
            await ask(node, Op.WRITE, b"b" * 4 * BLOCK, span=4 * BLOCK, prev=V, version=V + 1)


async def read(ask: Ask, node: int) -> bytes:
    """Read as a client does: again, while the node says that it will be able to."""
    with trio.fail_after(60):
        while True:
            try:
                return await ask(node, Op.READ, span=8 * BLOCK)
            except InDoubtError:
                await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("first", [1, 2, 3])
async def test_when_all_copies_are_in_doubt_one_is_taken_and_the_others_follow(
    tmp_path: Path, first: int, monkeypatch
) -> None:
    # No wait may run out: a request would fail first.
    monkeypatch.setattr("storaged.replica.requests.HOLD_PATIENCE_S", 3600)
    monkeypatch.setattr("storaged.replica.resync_from_peer.PATIENCE_S", 3600)
    async with static_cluster(tmp_path, 3) as (cluster, router):
        ask = asking(cluster, router)
        await prepare(cluster, ask, (1, 2, 3))
        found = {}

        async def note(node: int) -> None:
            found[node] = await read(ask, node)

        await note(first)
        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:
                nursery.start_soon(note, node)
        assert len(set(found.values())) == 1
        assert found[1] == b"a" * 8 * BLOCK
        entries = [node.store.get(OID) for node in cluster.nodes.values()]
        assert len({(e.version, e.lineage, e.state) for e in entries if e}) == 1


async def test_all_who_ask_at_once_are_answered(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        ask = asking(cluster, router)
        await prepare(cluster, ask, (1, 2, 3))
        found = set()

        async def note(node: int) -> None:
            found.add(await read(ask, node))

        async with trio.open_nursery() as nursery:
            for node in (3, 2, 1, 2, 3, 1):
                nursery.start_soon(note, node)
        assert len(found) == 1


async def test_a_copy_beyond_doubt_is_the_truth_for_those_in_doubt(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        ask = asking(cluster, router)
        await prepare(cluster, ask, (1, 2))
        for node in (1, 2, 3):
            assert await read(ask, node) == b"b" * 4 * BLOCK + b"a" * 4 * BLOCK


async def test_nobody_is_taken_at_its_word_while_a_member_is_silent(tmp_path: Path) -> None:
    async with static_cluster(tmp_path, 3) as (cluster, router):
        ask = asking(cluster, router)
        await prepare(cluster, ask, (1, 2, 3))
        cluster.nodes[3].stop()
        await wait_until(lambda: 3 not in cluster.nodes[1].router.links)
        with pytest.raises(SheepError):
            await ask(1, Op.READ, span=BLOCK)
        assert list(cluster.nodes[1].store.suspects) == [OID]
