"""Writes that share a frame, and flushes that are sent right behind them."""

from __future__ import annotations

from itertools import count
from pathlib import Path
from typing import Any

import pytest
import trio

from fakes.static_cluster import StaticCluster
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.geometry import MAP_ENTRIES_PER_BLOCK, OBJECT_SIZE
from sheepfs.core.wire import FLAG_BEHIND, FLAG_FLUSH, REPLY, Header, Op
from sheepfs.net import link
from sheepfs.replication import sending
from sheepfs.runtime import poller, turns
from storaged.net import client as clients
from storaged.net import disk_queues
from storaged.net.client import MOST_HELD_ACKS, Client
from unit.sheepfs.volume.cached_writes import BLOCK, held_up, written_once


@pytest.fixture
def seen(monkeypatch: pytest.MonkeyPatch, no_timed_flush: None) -> list[Header]:
    """Return the list of all requests that nodes get. Nothing is sent because time has passed."""
    headers: list[Header] = []
    dispatch = clients.dispatch

    def note(refuse: Any, client: Client, header: Header, payload: memoryview) -> None:
        headers.append(header)
        dispatch(refuse, client, header, payload)

    monkeypatch.setattr(disk_queues, "dispatch", note)
    monkeypatch.setattr(clients, "dispatch", note)
    monkeypatch.setattr(sending, "GATHER_S", 3600)
    monkeypatch.setattr("storaged.store.store.TICK_S", 3600)
    monkeypatch.setattr(turns, "TURN_S", 3600)
    return headers


def flushes(seen: list[Header]) -> list[int]:
    return [h.flags for h in seen if h.op == Op.FLUSH or (h.op, h.flags) == (Op.WRITES, FLAG_FLUSH)]


def is_durable(cluster: StaticCluster) -> bool:
    return all(node.probe.is_flushed for node in cluster.nodes.values())


async def test_a_commit_takes_one_round_trip(tmp_path: Path, seen: list[Header]) -> None:
    async with written_once(tmp_path) as (cluster, mount):
        await mount.write(0, b"a" * BLOCK)
        seen.clear()
        for letter in b"bcd":
            await mount.write_back(0, bytes([letter]) * BLOCK)
        await mount.flush()
        assert [h.span for h in seen if h.op == Op.WRITES] == [3] * 3
        assert flushes(seen) == [FLAG_BEHIND] * 3
        assert not any(h.op == Op.FLUSH for h in seen)
        assert is_durable(cluster)
        assert not mount.held.replicator.unflushed.groups, "a power cut would count as a loss"
        assert await mount.read(0, BLOCK) == b"d" * BLOCK


async def test_each_node_answers_a_commit_with_one_frame(tmp_path, seen, monkeypatch):
    frames = []
    handle = link.Link._handle

    def note(self, header, payload):
        if header.op in (Op.ACKS | REPLY, Op.FLUSH | REPLY):
            frames.append(len(payload) // 4)
        handle(self, header, payload)

    monkeypatch.setattr(link.Link, "_handle", note)
    async with written_once(tmp_path) as (cluster, mount):
        frames.clear()
        await mount.write_back(0, b"b" * BLOCK)
        await mount.flush()
        assert frames == [2] * 3
        assert is_durable(cluster)


@pytest.mark.parametrize("what", ["uncached", "many", "later"])
async def test_a_slow_flush_holds_up_no_writer(tmp_path, seen, what):
    async with written_once(tmp_path) as (cluster, mount):
        seen.clear()
        under_way, done = mount.held.replicator.sender.under_way, []
        with held_up(cluster, Op.FLUSH), trio.fail_after(DEADLINE_S):
            if what == "uncached":
                mount.volume.write(BLOCK, b"c", done.append)
            for _ in range(MOST_HELD_ACKS + 1 if what == "many" else 1):
                mount.volume.write(0, b"b" * BLOCK, done.append)
            mount.volume.flush(done.append)
            if what == "later":
                await wait_until(lambda: len(flushes(seen)) == 3)
                mount.volume.write(BLOCK, b"c", done.append)
            await wait_until(lambda: not under_way)
        await mount.flush()
        assert not any(done)
        assert is_durable(cluster)


async def test_a_flush_that_overtakes_a_write_does_not_count(
    tmp_path: Path, seen: list[Header]
) -> None:
    async with written_once(tmp_path) as (cluster, mount):
        handlers = cluster.nodes[1].server.handlers
        flush = handlers[Op.FLUSH]
        with held_up(cluster) as go_on:

            def flush_then_write(client: Client, header: Header, payload: object) -> None:
                flush(client, header, b"")
                go_on()

            handlers[Op.FLUSH] = flush_then_write
            await mount.write_back(0, b"b" * BLOCK)
            await mount.flush()
        assert is_durable(cluster)


async def test_a_write_that_is_sent_again_is_flushed_again(
    tmp_path: Path, seen: list[Header]
) -> None:
    async with written_once(tmp_path) as (cluster, mount):
        await mount.write_back(0, b"b" * BLOCK)
        cluster.publish([1, 2, 3])  # The write is refused for its epoch; the flush has none.
        await mount.flush()
        assert not mount.held.replicator.busy
        assert is_durable(cluster)


async def test_nobody_waits_for_more_writes_to_come(tmp_path: Path, seen: list[Header]) -> None:
    async with written_once(tmp_path) as (_, mount):
        await mount.write_back(0, b"b" * BLOCK)
        assert await mount.read(0, BLOCK) == b"b" * BLOCK
        await mount.write_back(0, b"c" * BLOCK)
        await mount.write_back(0, b"d")
        assert await mount.read(0, 2) == b"dc"
        await mount.write_back(0, b"e" * BLOCK)
        await mount.snapshot()


@pytest.fixture
def no_timed_flush(monkeypatch):
    monkeypatch.setattr("sheepfs.volume.flusher.FLUSH_EVERY_S", 3600)


async def test_a_single_write_is_sent_long_before_the_next_flush(tmp_path, no_timed_flush) -> None:
    async with written_once(tmp_path) as (_, mount):
        await mount.write_back(0, b"b" * BLOCK)
        await wait_until(lambda: not mount.held.replicator.busy)


def test_a_poller_sends_single_writes_too(tmp_path, no_timed_flush):
    async def main():
        async with written_once(tmp_path) as (_, mount):
            for letter in b"bc":
                await mount.write_back(0, bytes([letter]) * BLOCK)
                await wait_until(lambda: not mount.held.replicator.busy)

    poller.run(main)


@pytest.mark.parametrize("left", range(4))
async def test_request_numbers_may_run_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left: int
) -> None:
    """A busy mount uses all of them within days."""
    async with written_once(tmp_path) as (cluster, mount):
        monkeypatch.setattr(link, "_numbers", count((1 << 32) - left))
        await mount.write_back(0, b"b" * BLOCK)
        await mount.write_back(BLOCK, b"c" * BLOCK)
        await mount.flush()
        assert is_durable(cluster)
        assert await mount.read(BLOCK - 1, 2) == b"bc"


@pytest.mark.parametrize("pages", [1, 2, 3])
async def test_pages_of_the_map_go_with_their_flush(tmp_path, seen, monkeypatch, pages):
    monkeypatch.setattr("sheepfs.volume.flusher.PAGES_AT_ONCE", 2)
    async with written_once(tmp_path) as (cluster, mount):
        offsets = [(page * MAP_ENTRIES_PER_BLOCK + 1) * OBJECT_SIZE for page in range(pages)]
        for offset in offsets:
            await mount.write(offset, b"b" * BLOCK)
        seen.clear()
        await mount.flush()
        frames = [(h.span, h.flags) for h in seen if h.op == Op.WRITES]
        assert frames == [(pages % 2 or 2, FLAG_FLUSH)] * 3
        assert is_durable(cluster)
        await mount.volume.detach()
        assert [await mount.read(offset, 1) for offset in offsets] == [b"b"] * pages


async def test_a_cancelled_flush_behind_writes_leaves_them_unflushed(tmp_path, no_timed_flush):
    async with written_once(tmp_path) as (cluster, mount):
        replicator, codes = mount.held.replicator, []
        state = next(iter(replicator.objects.values()))
        with held_up(cluster, Op.FLUSH):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(
                    replicator.unflushed.flush_behind,
                    lambda: [replicator.change(state, Op.WRITE, 0, 1, b"b", codes.append)],
                )
                await wait_until(lambda: codes == [0])
                nursery.cancel_scope.cancel()
            assert replicator.unflushed.groups == {state.group}
        await mount.flush()
        assert is_durable(cluster)
