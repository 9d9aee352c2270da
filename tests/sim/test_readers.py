"""A reader beside a node that was voted out, and does not know it, sees all that was flushed."""

from __future__ import annotations

import errno
import os
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from e2e.soak import gate_cases, in_soak, slow
from sheepfs.admin.transfer.access import Access
from sheepfs.core.clustermap import NodeState
from sheepfs.net import epoch_checks, fencing
from sheepfs.net.map_feed import MapFeed
from sheepfs.net.router import Router
from sheepfs.runtime.tasks import gather
from sheepfs.volume.reading import MapReader
from sim.open_files import BLOCK, DISK, close, commit, fails, on_two_hosts, written
from sim.stories import MIB, assert_found, cut_off
from storaged.net.server import Server

pytestmark = slow

HOLE = 8 * MIB


async def until(is_so) -> None:
    while not is_so():
        await trio.sleep(0.01)


def neighbour(mount) -> str:
    """Have a mount prefer one node, as if that were on its host; return its name."""
    world, router = mount.world, mount.cluster.router
    name = next(node.name for node in world.nodes if node is not world.leader())
    (number,) = (n.id for n in router.map.nodes.values() if n.address.startswith(f"{name}:"))
    router.links[number].directory = "/sim"
    return name


async def isolate(world, node, *beside, spared=()) -> None:
    """Cut a node and hosts beside it off from etcd and the rest; return when it is voted out."""
    inside = (node, *beside)
    for name in inside:
        cut_off(world, name, *(h for h in world.network.hosts if h not in (*inside, *spared)))
        world.clients[name].partition(silent=True)
    await until(lambda: world.state_of(node) is NodeState.DOWN)


@asynccontextmanager
async def expecting(world, read, letter):
    """Begin a read, which may wait until the network is repaired after the block."""

    async def check() -> None:
        assert await read() == letter * BLOCK

    async with trio.open_nursery() as nursery:
        nursery.start_soon(check)
        yield
        world.network.repair()
        for client in world.clients.values():
            client.heal()


@pytest.fixture
def unnoticed(monkeypatch):
    """No mount hears of a new map unless it asks."""
    monkeypatch.setattr(Server, "publish", lambda self, cluster_map: None)
    monkeypatch.setattr(MapFeed, "ping_answered", lambda *_: None)
    monkeypatch.setattr(Router, "_poll_map", lambda self: trio.sleep_forever())


@gate_cases("free-0", "held-8388608")
@pytest.mark.parametrize(
    ("disk", "offset"), [("free", 0), ("free", HOLE), ("held", 0), ("held", HOLE), ("empty", 0)]
)
def test_a_reader_whose_cable_is_pulled_waits_and_says_why(disk, offset) -> None:
    async def story(a, b, tool) -> None:
        if disk != "empty":
            writer = await written(a)
        if disk == "free":
            await close(writer)
        reader = await b.open(DISK, os.O_RDONLY)
        await reader.read(offset, BLOCK)
        await isolate(a.world, neighbour(b), "b")
        await commit(await a.open(DISK), b"n", offset)
        async with expecting(a.world, partial(reader.read, offset, BLOCK), b"n"):
            volume = b.cluster.volumes.get(reader.vdi)
            await until(lambda: "a read waits: no connection to node" in volume.stalled)

    on_two_hosts(story)


@gate_cases("file without etcd", "snapshot")
@pytest.mark.usefixtures("unnoticed")
@pytest.mark.parametrize("what", ["file", "file without etcd", "snapshot", "export"])
def test_a_reader_with_an_old_map_passes_the_node_over(what) -> None:
    async def story(a, b, tool) -> None:
        writer = await written(a)
        reader = await b.open(DISK, os.O_RDONLY)
        await reader.read(0, BLOCK)
        await isolate(a.world, neighbour(b), spared=["b"])
        await commit(writer, b"n")
        if what == "snapshot":
            await a.call(lambda cluster: cluster.snapshot(writer.vdi, "s"))
            reader = await b.open("v1@s.raw", os.O_RDONLY)
        elif what == "export":
            access = Access(b.cluster)
            reader = await access.image(await access.find(DISK))
        elif what == "file without etcd":
            a.world.clients["b"].partition(silent=True)
        assert await reader.read(0, BLOCK) == b"n" * BLOCK

    on_two_hosts(story)


def test_an_attach_waits_out_the_lease_of_a_reader_that_its_fence_misses(unnoticed) -> None:
    async def story(a, b, tool) -> None:
        await close(await written(a))
        reader, writer = await b.open(DISK, os.O_RDONLY), await a.open(DISK)
        await reader.read(0, BLOCK)
        node = neighbour(b)
        cut_off(a.world, "b", *(other.name for other in a.world.nodes if other.name != node))
        await isolate(a.world, node, spared=["b"])
        await a.cluster.router.refresh()
        await trio.sleep(5)  # Until its links to the others have ended.
        assert await reader.read(0, 1) == b"a", "etcd vouches for the token"
        await commit(writer, b"n")
        async with expecting(a.world, partial(reader.read, 0, BLOCK), b"n"):
            await trio.sleep(1)

    on_two_hosts(story)


@pytest.mark.parametrize("disk", ["free", "held", "empty"])
def test_a_reader_goes_on_without_etcd(disk) -> None:
    async def story(a, b, tool) -> None:
        if disk != "empty":
            writer = await written(a)
        if disk == "free":
            await close(writer)
        reader = await b.open(DISK, os.O_RDONLY)
        expected = await reader.read(0, 1)
        a.world.etcd.is_down = True
        for _ in range(10):
            await trio.sleep(0.7)
            with trio.fail_after(3):
                assert await reader.read(0, 1) == expected
                assert await reader.read(HOLE, 1) == b"\0"
        a.world.etcd.elect()

    on_two_hosts(story)


def test_a_reader_without_etcd_does_not_take_the_first_data_for_a_hole() -> None:
    async def story(a, b, tool) -> None:
        reader = await b.open(DISK, os.O_RDONLY)
        await reader.read(0, 1)
        a.world.clients["b"].partition(silent=True)
        await written(a, b"n")
        async with expecting(a.world, partial(reader.read, 0, BLOCK), b"n"):
            await until(lambda: "etcd" in b.cluster.volumes.get(reader.vdi).stalled)

    on_two_hosts(story)


def test_checks_are_few_for_a_busy_reader_and_none_for_an_idle_one(monkeypatch) -> None:
    checks, ask_group = [], epoch_checks.ask_group

    async def counted(router, group, **fields):
        checks.append(group)
        return await ask_group(router, group, **fields)

    for module in (epoch_checks, fencing):
        monkeypatch.setattr(module, "ask_group", counted)

    async def story(a, b, tool) -> None:
        await close(await written(a))
        reader = await b.open(DISK, os.O_RDONLY)
        with trio.move_on_after(1):
            while True:
                await reader.read(0, BLOCK)
        await trio.sleep(0.1)
        assert 0 < len(checks) < 15
        checks.clear()
        await trio.sleep(15)
        assert not checks

    on_two_hosts(story)


@in_soak
@pytest.mark.parametrize("disk", ["free", "held"])
def test_a_planted_bug_is_found_by_the_pulled_cable(disk) -> None:
    story = partial(test_a_reader_whose_cable_is_pulled_waits_and_says_why, disk, 0)
    assert_found("read_without_a_lease", story)


@in_soak
def test_a_planted_bug_is_found_by_the_quick_attach(unnoticed) -> None:
    story = partial(test_an_attach_waits_out_the_lease_of_a_reader_that_its_fence_misses, None)
    assert_found("attach_within_a_readers_lease", story)


def test_reads_that_fail_together_are_each_repeated_once(monkeypatch) -> None:
    async def story(a, b, tool) -> None:
        await close(await written(a))
        reader, tries = await b.open(DISK, os.O_RDONLY), []

        def fail(self, offset, length, done) -> None:
            tries.append(offset)
            a.world.network.at(trio.current_time() + 0.01, lambda: done(errno.EIO, ()))

        async def read(number) -> None:
            await trio.sleep(number * 0.004)
            with fails(errno.EIO), trio.fail_after(1):
                await reader.read(0, BLOCK)

        monkeypatch.setattr(MapReader, "read", fail)
        await gather(read, range(8))
        assert len(tries) == 16

    on_two_hosts(story)


def test_a_reader_without_etcd_waits_if_the_disk_has_moved_to_a_new_map():
    @on_two_hosts
    async def story(a, b, tool):
        writer = await written(a)
        reader = await b.open(DISK, os.O_RDONLY)
        await reader.read(0, BLOCK)
        b.world.clients[b.name].partition(silent=True)
        await tool.change_copies(writer.vdi, 2)
        await commit(writer, b"n")
        await trio.sleep(60)  # The former map is freed meanwhile.
        async with expecting(b.world, partial(reader.read, 0, BLOCK), b"n"):
            await trio.sleep(10)
            volume = b.cluster.volumes.get(reader.vdi)
            await until(lambda: volume.stalled)
            assert volume.stalled == "a read waits: etcd does not say where the disk's data is now"


def test_a_late_answer_of_etcd_from_before_a_move_fails_no_read(monkeypatch):
    @on_two_hosts
    async def story(a, b, tool):
        writer = await written(a)
        reader = await b.open(DISK, os.O_RDONLY)
        attacher, arrives = b.cluster.volumes.get(reader.vdi)._stored._attacher, trio.Event()
        ask = attacher.is_kept_in_order

        async def ask_slowly(vdi):
            found = await ask(vdi)
            await arrives.wait()
            return found

        monkeypatch.setattr(attacher, "is_kept_in_order", ask_slowly)
        await reader.read(0, BLOCK)
        await trio.sleep(1)
        b.world.clients[b.name].partition(silent=True)
        await tool.change_copies(writer.vdi, 2)
        await commit(writer, b"n")
        await trio.sleep(60)  # The former map is freed meanwhile.
        async with expecting(b.world, partial(reader.read, 0, BLOCK), b"n"):
            await trio.sleep(10)
            arrives.set()
            await trio.sleep(1)


def test_a_read_of_a_damaged_block_fails_even_if_etcd_is_always_slow(monkeypatch):
    @on_two_hosts
    async def story(a, b, tool):
        await written(a)
        reader = await b.open(DISK, os.O_RDONLY)
        attacher = b.cluster.volumes.get(reader.vdi)._stored._attacher
        read_record = attacher.read_record

        async def read_slowly(vdi):
            await trio.sleep(3)
            return await read_record(vdi)

        monkeypatch.setattr(attacher, "read_record", read_slowly)
        monkeypatch.setattr(MapReader, "read", lambda self, at, size, done: done(errno.EIO, ()))
        with trio.fail_after(15), fails(errno.EIO):
            await reader.read(0, BLOCK)
