"""Changes of VDIs in a world whose etcd takes transactions and does not answer."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest
import trio

from sheepfs.cluster import layer_transactions
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.errors import OutcomeUnknownError, UnreachableError
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.runtime.callbacks import OperationError, completion, read_bytes
from sheepfs.volume.volume import Volume
from sim.stories import MIB, change, tell
from sim.world import World

FILLED = {0: b"a", 4 * MIB: b"b"}


async def assert_holds(cluster: Cluster, name: str, wanted: dict[int, bytes]) -> None:
    """Read as whoever comes next does."""
    async with cluster.opened((await cluster.lookup(name)).id) as volume:
        assert isinstance(volume, Volume)
        await volume.attach()
        assert {at: await read_bytes(volume, at, 1) for at in wanted} == wanted


async def fill(cluster: Cluster, name: str) -> None:
    for offset, data in FILLED.items():
        await change(cluster, name, offset, data * 4096)


def test_no_change_of_a_vdi_notices_that_answers_of_etcd_get_lost() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        world.clients["mount"].trouble = 0.4
        vdi = (await cluster.lookup("v1.raw")).id
        await fill(cluster, "v1.raw")
        await cluster.snapshot(vdi, "old")
        await change(cluster, "v1.raw", 0, b"c" * 4096)
        await cluster.clone(vdi, "clone.raw")
        await cluster.rollback(vdi, (await cluster.catalog.snapshots.get("v1.raw", "old")).record)
        await change(cluster, "v1.raw", 8 * MIB, b"d" * 4096)
        await cluster.change_copies(vdi, 2)
        await change(cluster, "v1.raw", 12 * MIB, b"e" * 4096)
        await cluster.catalog.vdis.create("copy.raw", 0, 3)
        copy = await cluster.open((await cluster.lookup("copy.raw")).id)
        async with cluster.opened(vdi) as source:
            done = 0
            while done < source.size:
                done += await cluster.copy_range(source, done, copy, done, source.size - done)
        await copy.close()
        await change(cluster, "copy.raw", 0, b"f" * 4096)
        await cluster.flatten((await cluster.lookup("clone.raw")).id)
        await cluster.delete("v1@old.raw")
        await cluster.catalog.trash.purge_all()
        with trio.fail_after(60):
            while await cluster.catalog.reclaim.all():
                await trio.sleep(0.1)
        rest = {4 * MIB: b"b", 8 * MIB: b"d", 12 * MIB: b"e"}
        await assert_holds(cluster, "v1.raw", {0: b"a", **rest})
        await assert_holds(cluster, "copy.raw", {0: b"f", **rest})
        await assert_holds(cluster, "clone.raw", {0: b"c", 4 * MIB: b"b", 8 * MIB: b"\0"})

    tell(story)


def before(
    world: World, wanted: Callable[[Transaction], bool], act: Callable[[], Awaitable[None]]
) -> None:
    """Have something done just before the mount's first transaction of a kind."""
    outcomes = world.clients["mount"]._outcomes
    send = outcomes._send

    async def watched(txn: Transaction) -> int | None:
        if wanted(txn):
            outcomes._send = send
            await act()
        return await send(txn)

    outcomes._send = watched


def begins_layers(world: World, number: int) -> Callable[[Transaction], bool]:
    """Tell of the transaction that is the second, say, to give birth to layers."""
    begun = 0

    def begins(txn: Transaction) -> bool:
        nonlocal begun
        begun += any(
            isinstance(c, Put) and c.key.startswith(world.keys.building) for c in txn.changes
        )
        return begun == number

    return begins


def makes_map(world: World) -> Callable[[Transaction], bool]:
    """Tell of a transaction that gives a VDI another map."""

    def makes(txn: Transaction) -> bool:
        keys = [change.key for change in txn.changes]
        ends = [c.key for c in txn.changes if isinstance(c, Delete)]
        return any(key.startswith(world.keys.vdis) for key in keys) and (
            sum(key.startswith(world.keys.building) for key in ends) == 2
        )

    return makes


@pytest.mark.parametrize("comes_back", [True, False])
def test_a_vdi_of_which_nobody_can_tell_which_map_it_has_waits_and_then_stops(
    monkeypatch: pytest.MonkeyPatch, comes_back: bool
) -> None:
    """What is told to be durable is there for whoever comes next."""

    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        vdi = (await cluster.lookup("v1.raw")).id
        await fill(cluster, "v1.raw")
        await cluster.snapshot(vdi, "old")
        snapshot = (await cluster.catalog.snapshots.get("v1.raw", "old")).record
        await change(cluster, "v1.raw", 0, b"c" * 4096)
        vanished = trio.Event()

        async def vanish() -> None:
            world.clients["mount"].lose_next_reply(for_good=True)
            vanished.set()

        before(world, makes_map(world), vanish)
        volume = await cluster.open(vdi)
        assert isinstance(volume, Volume)
        await volume.attach()
        assert await read_bytes(volume, 0, 1) == b"c"
        told: list[str] = []

        async def go_on() -> None:
            await vanished.wait()
            try:
                await completion(lambda done: volume.write(4 * MIB, b"d" * 4096, done))
                await completion(volume.flush)
                told.append("durable")
            except OperationError:
                told.append("failed")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(go_on)

            async def heal() -> None:
                await vanished.wait()
                await trio.sleep(15)
                assert bool(volume.stalled) == comes_back
                world.clients["mount"].heal()

            nursery.start_soon(heal)
            if comes_back:
                await cluster.rollback(vdi, snapshot)
            else:
                with pytest.raises(OutcomeUnknownError):
                    await cluster.rollback(vdi, snapshot)
        assert told == ["durable" if comes_back else "failed"]
        await volume.close()
        await assert_holds(cluster, "v1.raw", {0: b"a", 4 * MIB: b"d" if comes_back else b"b"})

    # If it went on at once with the wrong map, it would still find all that this one names.
    monkeypatch.setattr(layer_transactions, "MAP_PATIENCE_S", 30 if comes_back else 0)
    tell(story)


def test_what_was_appended_before_a_map_moves_is_there() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 0, 3)
        volume = await cluster.open((await cluster.lookup("v1.raw")).id)
        assert isinstance(volume, Volume)
        await volume.attach()
        await completion(partial(volume.write, 0, b"a" * 4096))
        # It is acknowledged, and no flush has saved the size that covers it.
        before(
            world,
            begins_layers(world, 2),
            lambda: completion(partial(volume.write, 4096, b"b" * 4096)),
        )
        await cluster.change_copies(volume.record.id, 2)
        await completion(volume.flush)
        await volume.close()
        async with cluster.opened(volume.record.id) as found:
            assert await read_bytes(found, 0, 1 << 20) == b"a" * 4096 + b"b" * 4096

    tell(story)


def test_a_snapshot_that_fails_without_etcd_does_not_hold_up_reclaim_while_its_mount_lives() -> (
    None
):
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        await fill(cluster, "v1.raw")

        async def vanish() -> None:
            world.clients["mount"].partition()

        before(world, begins_layers(world, 2), vanish)
        async with cluster.opened((await cluster.lookup("v1.raw")).id) as volume:
            assert isinstance(volume, Volume)
            await volume.attach()
            with pytest.raises(UnreachableError):
                await cluster.snapshot(volume.record.id, "s1")
            await trio.sleep(2)  # Not long enough for the mount's own lease to end.
            world.clients["mount"].heal()
            with trio.fail_after(30):
                while await cluster.catalog.layers.all_building():
                    await trio.sleep(0.1)

    tell(story)


def test_what_was_written_is_there_though_the_file_was_closed_while_etcd_was_away() -> None:
    async def story(world: World, cluster: Cluster) -> None:
        await cluster.catalog.vdis.create("v1.raw", 16 * MIB, 3)
        volume = await cluster.open((await cluster.lookup("v1.raw")).id)
        assert isinstance(volume, Volume)
        await volume.attach()
        await completion(partial(volume.write, 4 * MIB, b"a" * 4096))
        world.etcd.is_down = True
        with pytest.raises(OperationError):
            await volume.close()
        world.etcd.elect()
        await assert_holds(cluster, "v1.raw", {0: b"\0", 4 * MIB: b"a"})

    tell(story)
