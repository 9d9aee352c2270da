"""Stories about flushes that the nodes answer from their logs."""

import errno
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from fakes.drive import Drive
from sheepfs.core.errors import SheepError
from sheepfs.runtime.callbacks import completion, read_bytes
from sim.power_cuts import SIZE, cut_power, is_flushed
from sim.stories import MIB, assert_found, change, tell, write


def has_entries(node):
    """Return whether a start would replay any row."""
    with Drive(node.disk).view() as view:
        return any(payload for _, payload, _ in view.ring.replay(view.tail))


@asynccontextmanager
async def logged(world, cluster):
    """Have a disk whose "a" was overwritten by a "b" that a start would replay."""
    await cluster.catalog.vdis.create("v1.raw", 16 * MIB, len(world.nodes))
    await change(cluster, "v1.raw", 0, b"a" * SIZE)
    volume = await cluster.open((await cluster.lookup("v1.raw")).id)
    try:
        await volume.attach()
        await commit(volume, b"b")
        while not all(map(has_entries, world.nodes)):
            await commit(volume, b"b")
        yield volume
    finally:
        with suppress(SheepError):
            await volume.close()


def drives_hanging(world):
    """Let no drive work in the block, so that no checkpoint makes a write durable by chance."""
    return world.threads.hanging(*(node.name for node in world.nodes))


async def letters(volume):
    """Return the bytes that occur: pytest takes minutes to explain how long ones differ."""
    return {bytes([byte]) for byte in set(await read_bytes(volume, 0, SIZE))}


async def commit(volume, letter):
    await write(volume, 0, letter * SIZE)
    await completion(volume.flush)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_commit_survives_a_power_cut_of_all_nodes_at_its_answer(nodes):
    async def story(world, cluster):
        async with logged(world, cluster) as volume:
            async with trio.open_nursery() as nursery:
                with drives_hanging(world):
                    await write(volume, 0, b"c" * SIZE)
                    nursery.start_soon(completion, volume.flush)
                    await trio.sleep(2)
                    assert nursery.child_tasks, "answered before any disk has done anything"
            await cut_power(world)
            assert await letters(volume) == {b"c"}

    tell(story, nodes=nodes, as_it_is=True)


def test_a_replay_does_not_undo_a_later_flush_that_was_too_large_for_the_log():
    async def story(world, cluster):
        async with logged(world, cluster) as volume:
            for offset in range(0, 4 * MIB, MIB):
                await write(volume, offset, b"c" * MIB)
            await completion(volume.flush)
            await cut_power(world)
            assert await letters(volume) == {b"c"}

    tell(story, as_it_is=True)


def test_a_commit_survives_a_power_cut_as_soon_as_a_checkpoint_has_freed_the_log():
    async def story(world, cluster):
        async with logged(world, cluster) as volume:
            (node,) = world.nodes
            is_free, sync = trio.Event(), node.disk.fdatasync

            def watched(fd):
                sync(fd)
                if not has_entries(node):
                    is_free.set()

            node.disk.fdatasync = watched
            await is_free.wait()
            del node.disk.fdatasync
            await cut_power(world)
            assert await letters(volume) == {b"b"}

    tell(story, nodes=1, as_it_is=True)


def test_a_flush_fails_when_no_log_can_be_synced():
    async def story(world, cluster):
        async with logged(world, cluster) as volume:
            with drives_hanging(world):
                await write(volume, 0, b"c" * 4096)
                for node in world.nodes:
                    node.process.fail_next["fdatasync"] = errno.EIO
            assert not await is_flushed(volume)

    tell(story, as_it_is=True)


TOLD = {
    "leave_flushes_to_the_tick": partial(
        test_a_commit_survives_a_power_cut_of_all_nodes_at_its_answer, 3
    ),
    "retry_failed_sync": test_a_flush_fails_when_no_log_can_be_synced,
}
"""Planted bugs that these stories find."""


@pytest.mark.parametrize("bug", TOLD)
def test_a_planted_bug_is_found_by_its_story(bug):
    assert_found(bug, TOLD[bug])
