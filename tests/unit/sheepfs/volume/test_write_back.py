"""Writes that programs are told are done before every member has them."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio
import trio.testing

from fakes.static_mount import StaticMount
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.wire import Op
from sheepfs.volume.write_back import MOST_AHEAD
from unit.sheepfs.volume.cached_writes import BLOCK, held_up, written_once


async def test_a_write_is_done_at_once_and_a_flush_waits_for_it(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (cluster, mount), trio.open_nursery() as nursery:
        with held_up(cluster) as go_on:
            await mount.write_back(0, b"b" * BLOCK)
            flushed = trio.Event()

            async def flush() -> None:
                await mount.flush()
                flushed.set()

            nursery.start_soon(flush)
            await trio.testing.wait_all_tasks_blocked(0.01)
            assert not flushed.is_set()
            go_on()
            await flushed.wait()


async def test_a_read_sees_what_is_written_without_waiting_for_it(tmp_path):
    async with written_once(tmp_path) as (cluster, mount):
        await mount.write(2 * BLOCK, b"a" * BLOCK)
        await mount.flush()
        with held_up(cluster), trio.fail_after(30):
            await mount.write_back(0, b"b" * 2 * BLOCK)
            await mount.write_back(BLOCK, b"c" * BLOCK)
            assert await mount.read(0, 3 * BLOCK) == b"b" * BLOCK + b"c" * BLOCK + b"a" * BLOCK
            assert await mount.read(BLOCK - 512, 1024) == b"b" * 512 + b"c" * 512


@pytest.mark.parametrize("then", [bytes(BLOCK), b"c" * BLOCK], ids=["hole", "made again"])
async def test_a_slow_read_outlives_the_object_that_a_discard_frees(tmp_path, monkeypatch, then):
    async with written_once(tmp_path) as (_, mount):
        await mount.write(OBJECT_SIZE, b"a" * BLOCK)
        await mount.flush()
        objects = mount.volume._reads.objects
        ask = objects._ask

        async def late(oid, *arguments, **options):
            monkeypatch.setattr(objects, "_ask", ask)
            await mount.volume.punch(0, OBJECT_SIZE)
            await mount.flush()
            try:
                while True:
                    await ask(oid, *arguments, **options)
            finally:
                if any(then):
                    await mount.write(0, then)

        monkeypatch.setattr(objects, "_ask", late)
        await mount.write_back(0, b"b" * BLOCK)
        assert await mount.read(0, BLOCK) == then


async def test_the_next_process_writes_what_the_last_one_had_not_sent(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (cluster, mount):
        with held_up(cluster) as go_on:
            await mount.write_back(0, b"b" * BLOCK)
            await mount.write_back(0, b"c" * BLOCK)
            await mount.write_back(BLOCK, b"d" * BLOCK)
            for node in cluster.nodes.values():
                # As if nothing of it had left the host.
                node.server.handlers[Op.WRITE] = lambda client, header, payload: None
            await mount.write_back(0, b"e" * BLOCK)
            await mount.end()
            go_on()
        for node in cluster.nodes.values():
            node.server.handlers[Op.WRITE] = node.replica.handle
        following = StaticMount(cluster, mount.etcd, mount)
        await following.start()
        await following.volume.attach()
        assert await following.read(0, 2 * BLOCK) == b"e" * BLOCK + b"d" * BLOCK
        await following.flush()
        assert not following.journal.writes.unfinished(mount.etcd.record.id)


async def test_what_is_discarded_later_does_not_come_back(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (cluster, mount), trio.open_nursery() as nursery:
        await mount.write_back(OBJECT_SIZE, b"a" * BLOCK)
        with held_up(cluster, Op.PUNCH), held_up(cluster):
            await mount.write_back(0, b"b" * BLOCK)
            discarded = trio.Event()

            async def discard() -> None:
                await mount.volume.punch(0, OBJECT_SIZE)
                discarded.set()

            nursery.start_soon(discard)
            await trio.testing.wait_all_tasks_blocked(0.01)
            assert not discarded.is_set(), "the next process would write it again"
        await discarded.wait()
        assert not mount.journal.writes.unfinished(mount.etcd.record.id)
        assert await mount.read(0, BLOCK) == bytes(BLOCK)


async def test_a_write_waits_for_its_answer_when_a_node_is_full(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (cluster, mount):
        space = cluster.nodes[1].directory.space
        space._early_room = 1 << 60  # Every tick of the store looks anew.
        space.look()
        await mount.write_back(0, b"b" * BLOCK)  # Its answer says so.
        await mount.flush()
        with held_up(cluster) as go_on, pytest.raises(trio.TooSlowError):
            with trio.fail_after(0.1):
                await mount.write_back(0, b"c" * BLOCK)
        go_on()


@pytest.mark.parametrize(("size", "most"), [(BLOCK, MOST_AHEAD), (32 * BLOCK, 32)])
async def test_a_flush_never_has_much_to_wait_for(tmp_path: Path, size: int, most: int) -> None:
    async with written_once(tmp_path) as (cluster, mount):
        done = 0
        with held_up(cluster), trio.move_on_after(DEADLINE_S) as patience:
            while True:
                await mount.write_back(0, b"b" * size)
                done += 1
                if done == most:
                    patience.deadline = trio.current_time() + 1
        assert done == most


async def test_who_writes_much_at_once_waits_for_one_write_not_for_all(tmp_path: Path) -> None:
    async with written_once(tmp_path) as (cluster, mount), trio.open_nursery() as nursery:
        done: list[int] = []

        async def write(number: int) -> None:
            await mount.write_back(0, bytes([number]) * BLOCK)
            done.append(number)

        with held_up(cluster) as go_on:
            for number in range(MOST_AHEAD + 10):
                nursery.start_soon(write, number)
            await wait_until(lambda: len(done) == MOST_AHEAD)
            await trio.testing.wait_all_tasks_blocked(0.01)
            assert len(done) == MOST_AHEAD
            go_on()
        await wait_until(lambda: len(done) == MOST_AHEAD + 10)
        await mount.flush()
