"""The simulation runs the read lane on both sides, and notices bugs in it."""

import os
from collections import Counter

import pytest
import trio

from e2e.soak import slow
from sheepfs.volume.read_lease import READER_LEASE_S
from sim import lanes
from sim.kernel import SimMount
from sim.network import DEVICE
from sim.open_files import BLOCK, DISK, close, commit, written
from sim.scenario import Size, run
from sim.stories import MIB
from storaged.store.waiting import ask

pytestmark = slow


class Reader:
    """A program that reads the first block of a disk with two copies, on two nodes."""

    def __init__(self, world, seen: Counter[str]):
        self.world, self.seen = world, seen
        self.mount, self.other = SimMount(world, "a"), SimMount(world, "b")

    async def start(self):
        await self.world.wait_nodes()
        await self.mount.start()
        await self.other.start()
        await self.mount.call(lambda cluster: cluster.catalog.vdis.create(DISK, 8 * MIB, 2))
        self.file = await written(self.mount)
        await self.put_in_place()
        await self.read_in_lanes("mount", "node")

    async def put_in_place(self):
        for node in self.world.nodes:
            reads = node.host.descriptors[DEVICE].handler.__self__
            await ask(reads._replica.store._segments.settle)

    async def expect(self, letter):
        with trio.fail_after(30):
            data = await self.file.read(0, BLOCK)
        assert data == letter * BLOCK, "stale data"

    async def read_in_lanes(self, *sides):
        before = self.seen.copy()
        for _ in range(5):
            await self.expect(b"a")
        assert all((self.seen - before)[f"{side} lane replies"] for side in sides)


async def a_cached_write(reader, monkeypatch):
    for letter in b"b", b"c", b"d":
        await reader.file.write(0, letter * BLOCK)
        await reader.expect(letter)


async def a_lost_link(reader, monkeypatch):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reader.expect, b"a")
        await trio.sleep(1e-6)
        for link in list(reader.mount.cluster.router.links.values()):
            link.connection.transport.break_off()
    assert reader.seen["mount lane handovers"]


async def a_fenced_reader(reader, monkeypatch):
    """After the snapshot, the reader's cached map names an object that keeps the old data."""
    await close(reader.file)
    await reader.other.call(lambda cluster: cluster.snapshot(reader.file.vdi, "s"))
    reader.file = await reader.mount.open(DISK, os.O_RDONLY)
    await reader.read_in_lanes("mount", "node")
    volume, given_back = reader.mount.cluster.volumes.get(reader.file.vdi), []
    assert volume.lease_reads()[0].until_ns / 1e9 < reader.world.network.now + READER_LEASE_S
    volume.read_many({7: (4 * MIB, BLOCK)}, lambda served, left: given_back.extend(left))
    assert given_back == [7], "a hole reaches no node that could refuse the token"
    await written(reader.other, b"n")
    await reader.expect(b"n")


async def a_block_that_is_rewritten_under_a_read(reader, monkeypatch):
    async def slow_drive(ring, read):
        await trio.sleep(0.5)
        return read()

    monkeypatch.setattr(lanes.SimRing, "wait_for_drive", slow_drive)
    reader.world.cold_share = 1.0
    async with trio.open_nursery() as nursery:
        nursery.start_soon(reader.expect, b"a")
        await trio.sleep(0.01)
        assert reader.seen["node lane adoptions"]
        await commit(reader.file, b"n")
        await reader.put_in_place()
    await reader.expect(b"n")


async def a_commit_on_a_hung_drive(reader, monkeypatch):
    for letter in b"b", b"c":
        await commit(reader.file, letter)
    before = reader.seen["node lane writes"]
    async with trio.open_nursery() as nursery:
        with reader.world.threads.hanging("n1"):
            nursery.start_soon(commit, reader.file, b"n")
            await trio.sleep(0.3)
            assert reader.seen["node lane writes"] > before
            assert nursery.child_tasks, "flushed without the drive"


STORIES = {
    "answer_flushes_before_their_append": (a_commit_on_a_hung_drive, "without the drive"),
    "lease_objects_with_cached_writes": (a_cached_write, "AssertionError: stale data"),
    "drop_adopted_reads_with_their_link": (a_lost_link, "TooSlowError"),
    "lease_to_any_token": (a_fenced_reader, "AssertionError: stale data"),
    "adopt_without_pinning": (a_block_that_is_rewritten_under_a_read, "changed under a read"),
}
"""Planted bug -> the story that finds it, and how that fails."""


@pytest.mark.parametrize("bug", STORIES)
def test_a_story_fails_only_with_its_planted_bug(bug, monkeypatch):
    story, symptom = STORIES[bug]

    async def scenario(world, size, outcome):
        async with world.running():
            reader = Reader(world, outcome.stores)
            try:
                await reader.start()
                await story(reader, monkeypatch)
            finally:
                reader.mount.kill()
                reader.other.kill()

    problem = run(0, Size(nodes=2, has_lanes=True), scenario).problem
    assert not problem, problem
    assert symptom in run(0, Size(nodes=2, has_lanes=True, bug=bug), scenario).problem
