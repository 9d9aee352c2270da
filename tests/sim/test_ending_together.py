"""Stories about daemons that all end at once: stopped in good order, or by a power cut."""

from __future__ import annotations

from functools import partial
from itertools import count

import pytest
import trio

from e2e.soak import gate_cases
from fakes.drive import Drive
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.geometry import data_object
from sheepfs.runtime.callbacks import completion, read_bytes
from sim.stories import MIB, change, tell
from sim.world import World


@gate_cases("at once-3", "in turn-2")
@pytest.mark.parametrize("copies", [1, 2, 3])
@pytest.mark.parametrize("gap_s", [0.0, 0.4], ids=["at once", "in turn"])
def test_daemons_that_stop_in_good_order_lose_nothing(copies: int, gap_s: float) -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, copies)
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            await volume.attach()

            async def write(place: int, data: bytes) -> None:
                await completion(lambda done: volume.write(place * 4 * MIB, data, done))

            async def commit() -> None:
                for turn in count(1):
                    for place in range(4):
                        await write(place, bytes([turn % 256]) * 4096)
                    await completion(volume.flush)
                    await trio.sleep(0.01)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(commit)
                # The second time they may stop before anybody has taken notice of them.
                for _ in range(2):
                    await trio.sleep(0.5)
                    async with trio.open_nursery() as stopping:
                        for node in world.nodes:
                            stopping.start_soon(node.stop)
                            await trio.sleep(gap_s)
                await world.wait_whole()
                await trio.sleep(1)
                nursery.cancel_scope.cancel()

    tell(story)


def test_a_damaged_block_is_no_match_for_two_good_ones_after_a_power_cut() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await change(cluster, "v1.raw", 0, b"a" * 8192)
        oid = data_object((await cluster.catalog.vdis.get("v1.raw"))[0].layer, 0)
        first, *others = world.nodes
        drive = Drive(first.disk)
        while not drive.is_in_place(oid, 1):
            await trio.sleep(0.1)
        drive.rot(oid, 1)
        for node in others:
            node.kept_down += 1
        async with trio.open_nursery() as nursery:
            for node in world.nodes:
                nursery.start_soon(partial(node.kill, power=True))
        # The group goes on with who is back first.
        with trio.fail_after(60):
            while not first.is_up or is_waited_for(world):
                await trio.sleep(0.1)

        async def read() -> None:
            async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
                assert await read_bytes(volume, 0, 8192) == b"a" * 8192

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.sleep(5)
            for node in others:
                node.kept_down -= 1
        await world.wait_whole()
        await read()

    tell(story)


def is_waited_for(world: World) -> bool:
    """Return whether a group has more than one of its last members left to wait for."""
    found = world.map()
    pools = found.pools.values() if found else ()
    return any(len(group.sync) > 1 for groups in pools for group in groups)
