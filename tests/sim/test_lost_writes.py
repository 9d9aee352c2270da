"""Stories about writes that every disk has lost before they were flushed."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from e2e.soak import in_soak, slow
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.errors import SheepError
from sheepfs.runtime.callbacks import read_bytes
from sheepfs.volume.volume import Volume
from sim.power_cuts import SIZE, cut_power, is_flushed
from sim.stories import MIB, assert_found, change, cut_off, tell, write
from sim.world import World


@asynccontextmanager
async def written(cluster: Cluster) -> AsyncIterator[Volume]:
    """Have a disk of which "a" was flushed, and then "b" written in its place."""
    await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
    await change(cluster, "v1.raw", 0, b"a" * SIZE)
    volume = await cluster.open((await cluster.lookup("v1.raw")).id)
    assert isinstance(volume, Volume)
    try:
        await volume.attach()
        await write(volume, 0, b"b" * SIZE)
        yield volume
    finally:
        with suppress(SheepError):  # The last flush, too, tells of what was lost.
            await volume.close()


def test_a_flush_fails_after_a_power_cut_of_all_nodes() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        async with written(cluster) as volume:
            await cut_power(world)
            assert not await is_flushed(volume)

    tell(story)


@in_soak
def test_a_disk_is_stalled_while_the_repair_after_a_loss_waits() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        async def watched(seconds: int) -> str:
            for _ in range(seconds):
                await trio.sleep(1)
                reason = volume.stalled
            return reason

        async with written(cluster) as volume:
            await write(volume, 8 * MIB, b"c" * SIZE)
            cut_off(world, "mount", *(node.name for node in world.nodes))
            await cut_power(world)
            reason = await watched(30)
            world.network.repair()
            assert "unflushed writes were lost" in reason
            assert not await is_flushed(volume)
            assert not await watched(3)

    tell(story)


def test_a_flush_fails_when_no_disk_can_sync() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        async with written(cluster) as volume:
            for node in world.nodes:
                assert node.process is not None
                node.process.fail_next["fdatasync"] = errno.EIO
            assert not await is_flushed(volume)

    tell(story)


@slow
def test_what_was_being_written_in_a_power_cut_can_be_read_and_stays_as_it_is_read() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        async with written(cluster) as volume:
            await cut_power(world)
            data = await read_bytes(volume, 0, SIZE)
            assert set(data) <= set(b"ab")
            await cut_power(world)
            assert await read_bytes(volume, 0, SIZE) == data

    tell(story)


@slow
def test_an_object_that_was_discarded_and_written_again_survives_a_power_cut() -> None:
    """The stored map still names it, so its absence would pass for a loss."""

    async def story(world: World, cluster: Cluster) -> None:
        async with written(cluster) as volume:
            await volume.punch(0, 4 * MIB)
            await write(volume, 0, b"c" * SIZE)
            for node in world.nodes:
                # As a commit of the file system's journal does: the names last, the data does not.
                node.disk.fsync_dir("tmp")
                node.disk.fail_write_back()
            await cut_power(world)
            assert set(await read_bytes(volume, 0, SIZE)) <= set(b"abc\0")

    tell(story)


TOLD: dict[str, Callable[[], None]] = {
    "retry_failed_sync": test_a_flush_fails_when_no_disk_can_sync,
    "take_each_end_for_a_clean_stop": test_a_flush_fails_after_a_power_cut_of_all_nodes,
}
"""Planted bugs that these stories find."""


@pytest.mark.parametrize("bug", TOLD)
def test_a_planted_bug_is_found_by_its_story(bug: str) -> None:
    assert_found(bug, TOLD[bug])
