"""Stories in which an administrator asks afterwards why a VM was slow."""

import json
import time

import pytest
import trio

from e2e.soak import in_soak, slow
from sim.drive_queue import Batch, Rate
from sim.enumeration.admin import Admin
from sim.kernel import SimMount
from sim.neighbour import LOADS, MIB, Neighbour, full_disk, set_drives
from sim.scenario import Size, run
from sim.world import down

DRIVE = Rate(2000, 20e6)


class Site:
    """Three nodes, and a quiet disk on the first of two hosts."""

    def __init__(self, world, mounts, disk):
        self.world, self.mounts, self.disk, self.admin = world, mounts, disk, Admin(world)

    async def commit(self, count):
        for _ in range(count):
            await self.disk.write(0, b"q" * 4096)
            await self.disk.fsync()
            await trio.sleep(0.1)

    async def next_minute(self):
        await trio.sleep(62 - time.time() % 60)

    def id_of(self, node):
        return next(one.id for one in self.world.map().nodes.values() if one.zone == node.name)

    async def history(self, options):
        code, output = await self.admin.run(f"cluster history hour {options}")
        assert code == 0, output
        return json.loads(output) if "--json" in options else output

    async def causes(self):
        (episode,) = (await self.history("--disk db --json"))["episodes"]
        return [(one["kind"], one["node"] or one["vdi"]) for one in episode["causes"]]


def tell(story):
    def prepare(world):
        world.knobs.clear()
        world.scrub_every_s, world.out_after_s = 0.0, 600.0

    async def main(world, *_):
        async with world.running():
            await world.wait_nodes()
            mounts = [SimMount(world, name) for name in ("host1", "host2")]
            for mount in mounts:
                await mount.start()
            site = Site(world, mounts, await full_disk(mounts[0], "db.raw", MIB))
            await world.wait_whole()
            set_drives(world, DRIVE)
            await site.commit(20)
            await site.next_minute()
            try:
                with site.admin.installed():
                    await story(site)
            except AssertionError as error:
                world.fail(error)

    outcome = run(0, Size(nodes=3), main, prepare)
    if outcome.problem:
        pytest.fail("\n".join([*outcome.history[-20:], outcome.problem]), pytrace=False)


@slow
def test_a_pausing_drive_is_named_after_restarts_a_move_and_the_death_of_its_host():
    async def story(site):
        assert "db.raw was not slower than usual" in await site.history("--disk db")
        *others, pausing = site.world.nodes
        node = site.id_of(pausing)
        pausing.queue.submit(Batch(is_read=False, times_s=[2.0]))
        await site.commit(5)
        await site.disk.close()
        await site.mounts[0].unmount()
        site.disk = await site.mounts[1].open("db.raw")
        await site.commit(5)
        await site.next_minute()
        point = (await site.history("--json"))["points"][-1]
        assert point["worst_s"] == pytest.approx(2, abs=0.2)
        assert point["flush_latency_s"] > 0.1
        for other in others:
            await other.stop()
            await trio.sleep(2)
            await site.world.wait_whole()
        with down(pausing):
            await pausing.kill(power=True)
            assert await site.causes() == [("drive", node)]
            told = await site.history("--disk db")
            assert "on host1, host2: waited about 2.0 s" in told
            assert f"not read: node {node}" in told
            for options in ("--top", f"--node {node}"):
                assert "2.0 s" in await site.history(options)

    tell(story)


@in_soak
def test_a_busy_neighbour_on_another_host_is_named():
    async def story(site):
        busy = await full_disk(site.mounts[1], "busy.raw", 8 * MIB)
        async with trio.open_nursery() as nursery:
            Neighbour(busy, 8 * MIB, LOADS["stream"]).work(nursery, 4)
            await site.commit(30)
        await site.next_minute()
        assert await site.causes() == [("neighbour", busy.vdi)]

    tell(story)


@in_soak
def test_an_idle_cluster_records_nothing():
    async def story(site):
        before = [node.disk.blocks_of("history") for node in site.world.nodes]
        await site.next_minute()
        assert [node.disk.blocks_of("history") for node in site.world.nodes] == before

    tell(story)


@in_soak
def test_a_host_that_lost_power_is_named():
    async def story(site):
        dead = site.world.nodes[2]
        with down(dead):
            await dead.kill(power=True)
            await site.commit(5)
            await site.next_minute()
            assert await site.causes() == [("node", site.id_of(dead))]

    tell(story)


@in_soak
def test_the_disks_own_limit_is_named():
    async def story(site):
        await site.admin.must("vdi limit db --iops 5")
        for _ in range(50):
            await site.disk.read(0, 4096)
            await trio.sleep(0.02)
        await site.next_minute()
        assert await site.causes() == [("limit", None)]

    tell(story)
