"""Stories about space: it comes back by itself, also on a node that was down when it was freed."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from fakes.faulty_disk import UNFILLED
from fakes.small_store import SMALL_STORE
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import QuarantineRecord
from sheepfs.runtime.callbacks import OperationError, completion
from sheepfs.volume.volume import Volume
from sim.promises import QUIET
from sim.stories import MIB, assert_found, change, is_joining, tell, write
from sim.world import World
from storaged.replica.requests import Requests

pytestmark = slow


OBJECTS = 8


async def delete(cluster: Cluster, volume: Volume) -> None:
    await volume.close()
    await cluster.catalog.vdis.delete("v1.raw", keep_s=0)


async def trim(cluster: Cluster, volume: Volume) -> None:
    await volume.punch(0, OBJECTS * 4 * MIB)
    await completion(volume.flush)
    await volume.close()


@pytest.mark.parametrize("free", [delete, trim])
def test_what_was_freed_while_a_node_was_down_is_freed_there_too(
    free: Callable[[Cluster, Volume], Awaitable[None]],
) -> None:
    async def story(world: World, cluster: Cluster) -> None:
        keep = Put(world.keys.setting("quarantine"), QuarantineRecord(keep_s=100).encode())
        world.etcd.commit(Transaction([], [keep]))
        await cluster.catalog.vdis.create("v1.raw", OBJECTS * 4 * MIB, 3)
        volume = await cluster.open((await cluster.lookup("v1.raw")).id)
        assert isinstance(volume, Volume)
        await volume.attach()
        for index in range(OBJECTS):
            await completion(lambda done, at=index * 4 * MIB: volume.write(at, b"a" * 4096, done))  # type: ignore[misc]
        await completion(volume.flush)
        node = world.nodes[2]
        node.kept_down += 1
        await node.kill(power=False)
        await trio.sleep(10)
        await free(cluster, volume)
        await trio.sleep(20)
        node.kept_down -= 1
        await world.wait_whole()
        await trio.sleep(30)
        assert len(Drive(node.disk).quarantined()) >= OBJECTS, "what is stray is kept for a while"
        with trio.fail_after(300):
            while Drive(node.disk).quarantined():
                await trio.sleep(1)

    tell(story)


def test_what_is_deleted_while_a_node_catches_up_does_not_come_back() -> None:
    """It copies what the others have not removed yet, perhaps after it was asked itself."""

    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", OBJECTS * 4 * MIB, 3)
        volume = await cluster.open((await cluster.lookup("v1.raw")).id)
        assert isinstance(volume, Volume)
        await volume.attach()
        for turn in range(2):
            for index in range(OBJECTS):
                data, at = b"%d" % turn * 4096, index * 4 * MIB
                await completion(lambda done, at=at, data=data: volume.write(at, data, done))  # type: ignore[misc]
            await completion(volume.flush)
            if turn == 0:
                node = world.nodes[0]
                node.kept_down += 1
                await node.kill(power=False)
                await trio.sleep(10)
        node.kept_down -= 1
        with trio.fail_after(60):
            while not is_joining(world):
                await trio.sleep(0.01)
        await delete(cluster, volume)
        await world.wait_whole()
        with trio.fail_after(120):
            while any(key.startswith(world.keys.layers) for key in world.etcd.keys):
                await trio.sleep(1)
        await trio.sleep(10)
        assert not any(Drive(each.disk).objects() for each in world.nodes)

    tell(story)


def test_writes_go_on_when_one_node_is_full_and_others_have_room(monkeypatch) -> None:
    monkeypatch.setattr("sim.world.SMALL_STORE", SMALL_STORE._replace(pool=64))

    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 1000 * 4 * MIB, 3)
        volume = await cluster.open((await cluster.lookup("v1.raw")).id)
        assert isinstance(volume, Volume)
        await volume.attach()

        async def write(index: int) -> None:
            await completion(lambda done: volume.write(index * 4 * MIB, b"a" * 4096, done))

        async def write_to_all_groups(first: int) -> bool:
            try:
                for index in range(first, first + 40):
                    await write(index)
                await completion(volume.flush)
            except OperationError as error:
                if error.errno != errno.ENOSPC:
                    raise
                return False
            return True

        assert await write_to_all_groups(0)
        node = world.nodes[2]
        node.disk.fill(0)
        with monkeypatch.context() as unnoticed:  # The leader's next poll may come at any time.
            unnoticed.setattr("storaged.leader.relief.Relief.look", lambda *_: {})
            for first in 300, 400, 500:
                if not await write_to_all_groups(first):  # Its pool of blocks lasts a while.
                    break
            assert not await write_to_all_groups(100)
        with trio.fail_after(60):
            while not await write_to_all_groups(200):
                await trio.sleep(1)
        found = world.map()
        assert found is not None
        full = [n for n, entry in found.nodes.items() if entry.is_full]
        assert len(full) == 1
        for group in found.pools[3]:
            assert full[0] not in group.sync
        # With room it takes part again.
        node.disk.capacity = UNFILLED
        with trio.fail_after(120):
            while found.nodes[full[0]].is_full or is_joining(world):
                await trio.sleep(1)
                found = world.map() or found
        await volume.close()

    tell(story, groups=8, nodes=5)


def test_on_full_disks_a_discard_makes_room_for_what_is_written_next() -> None:
    reserve = 1 << 30

    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 1000 * 4 * MIB, 3)
        volume = await cluster.open((await cluster.lookup("v1.raw")).id)
        assert isinstance(volume, Volume)
        await volume.attach()

        async def write(number: int) -> None:
            await completion(lambda done: volume.write(number * MIB, bytes([7]) * MIB, done))

        async def write_all(numbers: range) -> None:
            for number in numbers:
                await write(number)

        for node in world.nodes:
            node.disk.fill(reserve + 20 * MIB)
        await write_all(range(16))
        await completion(volume.flush)
        with pytest.raises(OperationError, match="ENOSPC"):
            await write_all(range(16, 30))
        await volume.punch(0, 16 * MIB)
        await completion(volume.flush)
        await write_all(range(40, 52))
        await completion(volume.flush)
        for node in world.nodes:
            node.disk.capacity = UNFILLED
        await volume.close()

    tell(story)


def test_nobody_waits_for_the_space_of_a_large_discard() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 2 * OBJECTS * 4 * MIB, 3)
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            assert isinstance(volume, Volume)
            await volume.attach()
            for index in range(OBJECTS):
                await write(volume, index * 4 * MIB, b"a" * MIB)  # Less would not be punched.
            await completion(volume.flush)
            for node in world.nodes:
                node.process.has_slow_punches = True
            await volume.punch(0, OBJECTS * 4 * MIB)
            await completion(volume.flush)
            for _ in range(100):
                with trio.fail_after(QUIET.io.seconds):
                    await write(volume, OBJECTS * 4 * MIB, b"b" * 4096)
                await trio.sleep(0.1)

    tell(story, as_it_is=True)


def test_the_planted_bug_is_found_by_its_story() -> None:
    assert_found(
        "free_deleted_objects_in_the_loop", test_nobody_waits_for_the_space_of_a_large_discard
    )


def test_what_was_held_when_its_vdi_was_deleted_goes_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica that is being repaired, say, is not removed just then."""

    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 4 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 4096)
        with monkeypatch.context() as held:
            held.setattr(Requests, "is_held", lambda self, oid: True)
            await cluster.catalog.vdis.delete("v1.raw", keep_s=0)
            await trio.sleep(10)
        with trio.fail_after(200):
            while any(key.startswith(world.keys.layers) for key in world.etcd.keys):
                await trio.sleep(1)

    tell(story)
