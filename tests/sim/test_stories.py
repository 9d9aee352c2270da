"""Short stories in the simulated world, each about one thing that once went wrong."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio

from e2e.soak import gate_cases, slow
from sheepfs.admin.nodes.loss_assessment import waiting_groups
from sheepfs.cluster import range_copy
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import join
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.core.records import LeaderRecord
from sheepfs.core.wire import Op
from sheepfs.runtime.callbacks import OperationError, completion, read_bytes
from sheepfs.volume.volume import Volume
from sim.health import health_of
from sim.machine import HOST
from sim.stories import LONGEST_WAIT_S, MIB, assert_found, change, cut_off, is_joining, tell, write
from sim.world import CLUSTER, World
from storaged.scrub.mapreading import MapReading


def test_a_clone_of_a_vdi_that_was_attached_more_often_takes_all_writes() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        for turn in range(5):
            await change(cluster, "v1.raw", 0, bytes([turn + 1]) * 4096)
        await cluster.clone((await cluster.lookup("v1.raw")).id, "x1.raw")
        for place in range(3):
            await change(cluster, "v1.raw", place * 4 * MIB, b"v" * 4096)
        for place in range(3):
            await change(cluster, "x1.raw", place * 4 * MIB, b"x" * 4096)
        for turn in range(6):
            async with cluster.opened((await cluster.lookup("x1.raw")).id) as volume:
                assert isinstance(volume, Volume)
                if turn:
                    await volume.attach()
                for place in range(3):
                    assert await read_bytes(volume, place * 4 * MIB, 4096) == b"x" * 4096

    tell(story)


@asynccontextmanager
async def flushing(
    cluster: Cluster, name: str, fault: Callable[[], None]
) -> AsyncIterator[trio.Event]:
    """Write and flush beside the block, after a fault; gives what is set when that is done."""
    async with cluster.opened((await cluster.lookup(name)).id) as volume:
        await volume.attach()
        fault()
        done = trio.Event()

        async def write() -> None:
            await completion(lambda done: volume.write(0, b"b" * 4096, done))
            await completion(volume.flush)
            done.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            yield done
            await done.wait()


def test_a_mount_goes_on_soon_after_it_was_cut_off_from_a_node_for_long() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        async with flushing(cluster, "v1.raw", lambda: cut_off(world, "mount", "n1")) as done:
            await trio.sleep(30)
            assert not done.is_set()
            world.network.repair()
            with trio.fail_after(10):
                await done.wait()

    tell(story)


def test_a_flush_does_not_wait_for_a_node_that_has_vanished() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            await volume.attach()
            await completion(lambda done: volume.write(0, b"b" * 4096, done))
            cut_off(world, "n3", "n1", "n2", "mount")
            world.clients["n3"].partition(silent=True)
            with trio.fail_after(15):
                await completion(volume.flush)
            world.clients["n3"].heal()
            world.network.repair()

    tell(story)


def test_the_first_flush_of_a_vdi_waits_for_etcd_and_does_not_fail() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)

        def lose_etcd() -> None:
            world.etcd.is_down = True

        async with flushing(cluster, "v1.raw", lose_etcd) as done:
            await trio.sleep(30)
            assert not done.is_set()
            world.etcd.elect()
            with trio.fail_after(10):
                await done.wait()

    tell(story)


def test_no_mount_levels_a_vdi_whose_holder_has_only_lost_etcd() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        other = world.network.host("other")
        HOST.set(other)
        async with join(
            world.etcd_client(other), CLUSTER, "other", stays=True, network=other
        ) as bystander:
            HOST.set(world.network.host("mount"))
            async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
                await volume.attach()
                await completion(lambda done: volume.write(0, b"a" * 4096, done))
                await completion(volume.flush)
                world.clients["mount"].partition(silent=True)
                await trio.sleep(60)
                assert not await bystander.attachments.is_held(volume.record.id)
                await completion(lambda done: volume.write(0, b"b" * 4096, done))
                await completion(volume.flush)
                world.clients["mount"].heal()
                with trio.fail_after(10):
                    while not await bystander.attachments.is_held(volume.record.id):
                        await trio.sleep(0.1)
                await completion(volume.flush)

    tell(story)


def test_a_mount_levels_a_vdi_whose_holder_died() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        dead = world.network.host("dead")
        HOST.set(dead)
        with trio.CancelScope() as life:
            async with join(world.etcd_client(dead), CLUSTER, "dead", network=dead) as dying:
                volume = await dying.open((await dying.lookup("v1.raw")).id)
                assert isinstance(volume, Volume)
                await volume.attach()
                await completion(lambda done: volume.write(0, b"a" * 4096, done))
                dead.die(silent=False)
                volume.fence("its mount was killed")
                life.cancel()
                await trio.lowlevel.checkpoint()
        other = world.network.host("other")
        HOST.set(other)
        async with join(world.etcd_client(other), CLUSTER, "other", stays=True, network=other):
            with trio.fail_after(60):
                while not (await cluster.catalog.vdis.get("v1.raw"))[0].clean:
                    await trio.sleep(0.1)
        HOST.set(world.network.host("mount"))

    tell(story)


def test_a_node_whose_disk_fails_while_it_catches_up_leaves_though_no_client_asks() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        node = world.nodes[2]
        node.kept_down += 1
        await node.kill(power=False)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        node.start()
        while not is_joining(world):
            await trio.sleep(0.001)
        assert node.process is not None
        node.process.fail_next["pwrite"] = errno.EIO
        with trio.fail_after(10):
            await node.ended()
        node.kept_down -= 1

    # Another group that is whole would be flushed and reported, and that would end the node.
    tell(story, groups=1)


def test_reclaim_takes_nothing_that_a_snapshot_took_over_while_it_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reading, go_on = trio.Event(), trio.Event()
    pages = MapReading.pages

    async def slow_pages(
        self: MapReading, layer: int, maps: int, settled: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        reading.set()
        await go_on.wait()
        async for page in pages(self, layer, maps, settled):
            yield page

    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        vdi = (await cluster.lookup("v1.raw")).id
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        # From here on the first object is frozen, and only the VDI's own map names it.
        await cluster.snapshot(vdi, "old")
        await cluster.delete("v1@old.raw")
        await cluster.catalog.trash.purge_all()
        monkeypatch.setattr(MapReading, "pages", slow_pages)
        with trio.fail_after(60):
            await reading.wait()
        await cluster.snapshot(vdi, "new")
        await change(cluster, "v1.raw", 0, b"b" * 4096)
        go_on.set()
        with trio.fail_after(60):
            while await cluster.catalog.reclaim.all():
                await trio.sleep(0.1)
        for name, data in (("v1@new.raw", b"a"), ("v1.raw", b"b")):
            async with cluster.opened((await cluster.lookup(name)).id) as volume:
                assert await read_bytes(volume, 0, 4096) == data * 4096

    tell(story)


@slow
@pytest.mark.parametrize("name", ["n1", "n2", "n3"])
def test_a_disk_that_hangs_stops_nobody_for_long_and_its_node_comes_back(name: str) -> None:
    """One of them leads."""

    async def story(world: World, cluster: Cluster) -> None:
        for vdi in ("v1.raw", "v2.raw"):
            await cluster.catalog.vdis.create(vdi, 16 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        with world.threads.hanging(name):
            with trio.fail_after(10):
                await change(cluster, "v1.raw", 0, b"b" * 4096)
            assert world.state_of(name) is NodeState.DOWN
            with trio.fail_after(2):  # To wait for its answer would take longer.
                await change(cluster, "v2.raw", 0, b"b" * 4096)
            await trio.sleep(60)
            assert world.state_of(name) is NodeState.DOWN
        with trio.fail_after(10):
            await world.wait_whole()

    tell(story)


def test_disks_that_hang_all_at_once_lose_nothing_and_the_status_says_who_waits() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            await volume.attach()
            await completion(lambda done: volume.write(0, b"a" * 4096, done))
            # Disks are looked at each full second: all must see the flush before the same look.
            await trio.sleep_until(int(trio.current_time()) + 2.1)
            async with trio.open_nursery() as nursery:
                with world.threads.hanging("n1", "n2", "n3"):
                    nursery.start_soon(completion, volume.flush)
                    await trio.sleep(60)
                    found = await stalled(cluster)
                    health = await health_of(cluster)
            assert found == ["v1.raw: a flush waits for node 1, 2, 3"]
            assert health.verdict == "down"
            assert "disk-stalled v1.raw" in [each.name for each in health.findings]
            await completion(lambda done: volume.write(0, b"b" * 4096, done))
            with trio.fail_after(10):
                await completion(volume.flush)
                while await stalled(cluster):
                    await trio.sleep(0.1)

    tell(story)


def test_what_a_disk_that_hangs_is_to_read_comes_from_others() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        offsets = (0, 4 * MIB, 8 * MIB)  # Each object is read from another member.
        for offset in offsets:
            await change(cluster, "v1.raw", offset, b"a" * 4096)
        for node in world.nodes:
            node.disk.is_cold = True
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            with world.threads.hanging("n2"):
                for offset in offsets:
                    with trio.fail_after(10):
                        assert await read_bytes(volume, offset, 4096) == b"a" * 4096
                assert world.state_of("n2") is NodeState.DOWN

    tell(story)


async def stalled(cluster: Cluster) -> list[str]:
    """Return what a daemon's status says that volumes wait for."""
    while True:
        for link in list(cluster.router.links.values()):
            with suppress(UnreachableError):  # It has just left, or comes back.
                return list((await link.call_json(Op.STATUS))["stalled"])
        await trio.sleep(0.1)


def test_one_vdi_of_one_copy_keeps_no_other_from_being_attached_when_a_node_dies() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await cluster.catalog.vdis.create("scratch.raw", 16 * MIB, 1)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        await change(cluster, "scratch.raw", 0, b"a" * 4096)
        world.nodes[2].kept_down += 1
        await world.nodes[2].kill(power=True)
        with trio.fail_after(15):
            await change(cluster, "v1.raw", 0, b"b" * 4096)
        world.nodes[2].kept_down -= 1

    tell(story)


def test_a_pool_that_nobody_uses_any_more_does_not_wait_for_a_dead_node() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        def waits() -> bool:
            found = world.map()
            return found is None or bool(waiting_groups(found))

        await cluster.catalog.vdis.create("scratch.raw", 16 * MIB, 1)
        await change(cluster, "scratch.raw", 0, b"a" * 4096)
        world.nodes[2].kept_down += 1
        await world.nodes[2].kill(power=True)
        while not waits():
            await trio.sleep(0.1)
        await trio.sleep(15)
        assert waits(), "it may have all there is of the disk"
        await cluster.catalog.vdis.delete("scratch.raw", keep_s=0)
        with trio.fail_after(15):
            while waits():
                await trio.sleep(0.1)
        await cluster.catalog.vdis.create("again.raw", 64 * MIB, 1)
        with trio.fail_after(60):  # They take a second each where the network is slow.
            for place in range(16):
                await change(cluster, "again.raw", place * 4 * MIB, b"b" * 4096)
        world.nodes[2].kept_down -= 1
        await world.wait_whole()

    tell(story, groups=8)


@gate_cases("2", "3")
@slow
@pytest.mark.parametrize("nodes", [2, 3, 5])
def test_a_leader_that_only_reaches_etcd_stops_nobody_for_long(nodes: int) -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 64 * MIB, 3)
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            await volume.attach()
            leader = LeaderRecord.decode(world.etcd.keys[world.keys.leader].value)
            name = leader.address.partition(":")[0]
            cut_off(world, name, *(other for other in world.network.hosts if other != name))
            until = trio.current_time() + 60
            try:
                while trio.current_time() < until:
                    with trio.fail_after(LONGEST_WAIT_S):
                        for place in range(16):
                            await write(volume, place * 4 * MIB, b"b" * 4096)
                        await completion(volume.flush)
                    await trio.sleep(0.1)
            finally:
                world.network.repair()
            found = world.map()
            assert found is not None
            down = [n.id for n in found.nodes.values() if n.state is NodeState.DOWN]
            assert down == [leader.node]

    tell(story, nodes=nodes, as_it_is=True)


TOLD: dict[str, Callable[[], None]] = {
    "keep_the_leader_key": lambda: test_a_leader_that_only_reaches_etcd_stops_nobody_for_long(5),
    "fence_for_every_pool": (
        test_one_vdi_of_one_copy_keeps_no_other_from_being_attached_when_a_node_dies
    ),
    "never_give_up_a_hung_disk": partial(
        test_a_disk_that_hangs_stops_nobody_for_long_and_its_node_comes_back, "n2"
    ),
}
"""Planted bugs that a story finds; all others are found by seeds."""


@slow
@pytest.mark.parametrize("bug", TOLD)
def test_a_planted_bug_is_found_by_its_story(bug: str) -> None:
    assert_found(bug, TOLD[bug])


def test_a_large_disk_is_shared_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(range_copy, "SHARE_AT_ONCE", 1)

    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 8 * MIB, 3)
        await cluster.catalog.vdis.create("copy.raw", 0, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        await change(cluster, "v1.raw", 4 * MIB, b"b" * 4096)
        async with (
            cluster.opened((await cluster.lookup("v1.raw")).id) as source,
            cluster.opened((await cluster.lookup("copy.raw")).id) as copy,
        ):
            assert await cluster.copy_range(source, 0, copy, 0, 8 * MIB) == 4 * MIB
            assert await cluster.copy_range(source, 4 * MIB, copy, 4 * MIB, 4 * MIB) == 4 * MIB
            assert await read_bytes(copy, 0, 8 * MIB) == await read_bytes(source, 0, 8 * MIB)

    tell(story)


def test_what_is_shared_but_not_stored_is_given_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing keeps reclaim from it: its VDI may be deleted for good before the map is stored."""

    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 4 * MIB, 3)
        await cluster.catalog.vdis.create("copy.raw", 0, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        async with (
            cluster.opened((await cluster.lookup("v1.raw")).id) as source,
            cluster.opened((await cluster.lookup("copy.raw")).id) as copy,
        ):
            with monkeypatch.context() as patch:
                patch.setattr(copy, "flush", lambda done: done(errno.EIO))
                with pytest.raises(OperationError):
                    await cluster.copy_range(source, 0, copy, 0, 4 * MIB)
            assert await read_bytes(copy, 0, 4096) == bytes(4096)

    tell(story)


@slow
def test_a_vm_that_restarts_while_another_host_takes_snapshots_keeps_its_disk() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        vdi = (await cluster.lookup("v1.raw")).id
        host = world.network.host("other")
        HOST.set(host)
        async with join(world.etcd_client(host), CLUSTER, "other", network=host) as other:

            async def take_snapshots() -> None:
                HOST.set(host)
                for number in range(60):
                    with suppress(SheepError):
                        await other.snapshot(vdi, f"s{number}")

            HOST.set(world.network.host("mount"))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(take_snapshots)
                for turn in range(60):
                    await change(cluster, "v1.raw", 0, bytes([turn + 1]) * 4096)
                nursery.cancel_scope.cancel()

    tell(story)
