"""What the next holder finds, and must do, after one that ended without a detach."""

from __future__ import annotations

import dataclasses
import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from e2e.soak import slow
from fakes.static_cluster import StaticCluster, static_cluster
from fakes.static_mount import LAYER, StaticMount, StaticRecord
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import (
    CorruptError,
    FencedError,
    HeldElsewhereError,
    ObjectNotFoundError,
)
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.core.wire import Op
from sheepfs.replication import replicator
from sheepfs.runtime.callbacks import OperationError
from sheepfs.volume import crash_resync
from sheepfs.volume.mapping import sweep

OID = data_object(LAYER, 1)
BLOCK = 4096


def on_disk(cluster: StaticCluster, oid: int = OID) -> set[bytes]:
    return {node.probe.read(oid) for node in cluster.nodes.values()}


async def leave_differing(cluster: StaticCluster, etcd: StaticRecord) -> None:
    """A holder ends when only node 2 has its last write."""
    mount = StaticMount(cluster, etcd)
    await mount.start()
    await mount.write(OBJECT_SIZE, b"a" * BLOCK)
    await mount.flush()
    store = cluster.nodes[2].store
    entry = store.get(OID)
    assert entry is not None
    cluster.nodes[2].probe.write(OID, 0, b"b" * BLOCK, entry.version + 1)
    await mount.end()


async def test_all_replicas_become_equal_without_a_read(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_differing(cluster, etcd)
        mount = StaticMount(cluster, etcd)
        await mount.start()
        await mount.volume.attach()
        await wait_until(lambda: not mount.volume.is_resyncing)
        assert on_disk(cluster) == {b"b" * BLOCK}
        await mount.volume.detach()
        assert etcd.record.clean


async def test_a_holder_that_left_before_it_compared_all_leaves_that_to_the_next(
    tmp_path: Path,
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_differing(cluster, etcd)
        mount = StaticMount(cluster, etcd)
        await mount.start()
        await mount.volume.attach()
        await mount.volume.detach()
        assert not etcd.record.clean
        assert await mount.read(OBJECT_SIZE, BLOCK) == b"b" * BLOCK
        assert on_disk(cluster) == {b"b" * BLOCK}


async def test_beside_a_holder_that_may_live_all_reads_give_the_newest_copy(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_differing(cluster, etcd)
        etcd.may_live = True
        mount = StaticMount(cluster, etcd)
        await mount.start()
        found = {await mount.read(OBJECT_SIZE, BLOCK) for _ in range(6)}
        assert found == {b"b" * BLOCK}
        assert len(on_disk(cluster)) == 2, "a reader has changed copies"
        await mount.volume.attach()
        assert await mount.read(OBJECT_SIZE, BLOCK) == b"b" * BLOCK


async def test_an_object_is_made_anew_while_the_deleted_one_is_compared(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(0, b"a" * BLOCK)
        known = mount.held.replicator

        codes: list[int] = []

        async def compare() -> None:
            with pytest.raises(ObjectNotFoundError):
                await known.open(known.state(OID))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(compare)
            while not known.state(OID).opening:
                await trio.sleep(0)
            # A deletion whose answer was lost is sent again.
            state = known.state(OID)
            known.change(state, Op.DELETE, 0, 0, b"", codes.append)
            await mount.write(OBJECT_SIZE, b"a" * BLOCK)
        assert codes == [0]
        assert await mount.read(OBJECT_SIZE, BLOCK) == b"a" * BLOCK


async def test_an_object_that_is_made_anew_is_not_taken_for_the_former_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicator, "KNOWN_OBJECTS", 1)
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.volume.attach()
        known = mount.held.replicator
        known.state(OID)
        known.state(data_object(LAYER, 2))
        known.objects.pop(OID)  # As when it was deleted.
        made = known.state(OID)
        assert known.state(OID) is made


MADE = data_object(LAYER, 2)


def make_unnamed(cluster: StaticCluster, nodes: tuple[int, ...]) -> None:
    """Make an object that no map names on some nodes, as a holder does that dies before a flush."""
    for number in nodes:
        store = cluster.nodes[number].store
        last = store.get(OID)
        assert last is not None
        cluster.nodes[number].probe.write(MADE, 0, b"n" * BLOCK, last.version + 1, create=True)


async def wait_swept(cluster: StaticCluster) -> None:
    await wait_until(lambda: all(n.store.get(MADE) is None for n in cluster.nodes.values()))


async def test_a_holder_removes_what_is_of_no_use_when_it_is_asked_to(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(OBJECT_SIZE, b"a" * BLOCK)
        await mount.volume.detach()
        make_unnamed(cluster, (3,))
        await mount.volume.attach()
        assert not mount.volume.is_resyncing, "it was left in order"
        await mount.volume.as_holder(sweep)
        await mount.flush()
        await wait_swept(cluster)
        assert on_disk(cluster) == {b"a" * BLOCK}


@slow
@pytest.mark.parametrize("nodes", [(1,), (2,), (3,), (2, 3)])
async def test_what_a_holder_was_about_to_make_goes_wherever_it_is(
    tmp_path: Path, nodes: tuple[int, ...]
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_differing(cluster, etcd)
        make_unnamed(cluster, nodes)
        mount = StaticMount(cluster, etcd)
        await mount.start()
        await mount.volume.attach()
        await wait_until(lambda: not mount.volume.is_resyncing)
        await mount.flush()
        await wait_swept(cluster)
        assert on_disk(cluster) == {b"b" * BLOCK}


async def test_a_damaged_copy_is_levelled_with_a_good_one_although_it_is_newer(
    tmp_path: Path,
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_differing(cluster, etcd)
        await cluster.nodes[2].probe.spoil(OID)
        mount = StaticMount(cluster, etcd)
        await mount.start()
        await mount.volume.attach()
        assert await mount.read(OBJECT_SIZE, BLOCK) == b"a" * BLOCK
        await wait_until(lambda: not mount.volume.is_resyncing)
        assert on_disk(cluster) == {b"a" * BLOCK}


async def test_where_all_copies_differ_and_are_damaged_a_read_ends_with_an_error(
    tmp_path: Path,
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_differing(cluster, etcd)
        for node in cluster.nodes:
            await cluster.nodes[node].probe.spoil(OID)
        mount = StaticMount(cluster, etcd)
        await mount.start()
        await mount.volume.attach()
        with pytest.raises(OSError, match="Errno 5"):
            await mount.read(OBJECT_SIZE, BLOCK)


@pytest.mark.parametrize("differing", [False, True])
@pytest.mark.usefixtures("only_flushes_sync")
async def test_the_first_flush_covers_what_the_former_holder_wrote(
    tmp_path: Path, differing: bool
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        if differing:
            await leave_differing(cluster, etcd)
        else:
            former = StaticMount(cluster, etcd)
            await former.start()
            await former.write(OBJECT_SIZE, b"a" * BLOCK)
            await former.flush()
            await former.write(OBJECT_SIZE, b"b" * BLOCK)
            await former.end()
        mount = StaticMount(cluster, etcd)
        await mount.start()
        await mount.volume.attach()
        await mount.flush()
        assert await mount.read(OBJECT_SIZE, BLOCK) == b"b" * BLOCK
        await mount.flush()
        assert all(node.probe.is_flushed for node in cluster.nodes.values())


async def test_a_former_holder_can_do_nothing_any_more(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        former, mount = StaticMount(cluster, etcd), StaticMount(cluster, etcd)
        await former.start()
        await former.write(OBJECT_SIZE, b"a" * BLOCK)
        await former.flush()
        etcd.holder = None
        await mount.start()
        await mount.volume.attach()
        with pytest.raises(OSError, match="Errno 5"):
            await former.read(OBJECT_SIZE, BLOCK)
        former.volume.fence("taken over")
        for work in (former.flush(), former.write(0, b"x"), former.write(OBJECT_SIZE, b"x")):
            with pytest.raises(Exception, match="EIO"):
                await work
        with pytest.raises(OSError, match="Errno 5"):
            # Also where it knows of a hole: somebody may have written there.
            await former.read(0, BLOCK)
        await former.volume.detach()
        assert etcd.holder is mount


async def test_an_object_that_only_some_members_made_is_no_part_of_the_vdi(
    tmp_path: Path,
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord(2 * OBJECT_SIZE)
        former, mount = StaticMount(cluster, etcd), StaticMount(cluster, etcd)
        await former.start()
        await former.volume.attach()
        cluster.nodes[1].server.handlers[Op.WRITE] = lambda client, header, payload: None
        former.volume.write(OBJECT_SIZE, b"a" * BLOCK, lambda code: None)
        await wait_until(lambda: cluster.nodes[2].store.get(OID))
        await former.end()
        cluster.nodes[1].server.handlers[Op.WRITE] = cluster.nodes[1].replica.handle
        await mount.start()
        assert await mount.read(OBJECT_SIZE, BLOCK) == bytes(BLOCK)
        await mount.write(OBJECT_SIZE + BLOCK, b"b")
        assert on_disk(cluster) == {bytes(BLOCK)}


async def leave_data_beyond_the_end(cluster: StaticCluster, etcd: StaticRecord) -> None:
    """A holder ends when its data is stored and the size that covers it is not."""
    former = StaticMount(cluster, etcd)
    await former.start()
    await former.write(0, b"a" * 2 * BLOCK)
    await former.write(2 * OBJECT_SIZE, b"b" * BLOCK)
    await former.flush()
    await former.end()
    etcd.record = dataclasses.replace(etcd.record, size=BLOCK)


@pytest.mark.parametrize("resized", [False, True])
async def test_a_vdi_grows_with_zeros_over_what_the_former_holder_left_beyond_its_end(
    tmp_path: Path, resized: bool
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_data_beyond_the_end(cluster, etcd)
        mount = StaticMount(cluster, etcd)
        await mount.start()
        end = 3 * OBJECT_SIZE
        if resized:
            await mount.volume.resize(end)
        else:
            await mount.write(end - 1, b"\0")
        assert mount.volume.size == end
        assert await mount.read(0, 2 * BLOCK) == b"a" * BLOCK + bytes(BLOCK)
        assert await mount.read(2 * OBJECT_SIZE, BLOCK) == bytes(BLOCK)


async def test_a_second_crash_brings_back_nothing_that_a_vdi_grew_over(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_data_beyond_the_end(cluster, etcd)
        for _ in range(2):
            mount = StaticMount(cluster, etcd)
            await mount.start()
            await mount.volume.resize(3 * OBJECT_SIZE)
            assert await mount.read(0, 2 * BLOCK) == b"a" * BLOCK + bytes(BLOCK)
            assert await mount.read(2 * OBJECT_SIZE, BLOCK) == bytes(BLOCK)
            await mount.end()


async def test_growth_waits_for_a_flush_from_before_the_end_was_cleared(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_data_beyond_the_end(cluster, etcd)
        etcd.record = dataclasses.replace(etcd.record, size=OBJECT_SIZE)
        mount = StaticMount(cluster, etcd)
        await mount.start()
        await mount.volume.attach()
        held = mount.held
        async with held.flusher.paused():  # This stands for the running flush.
            await wait_until(lambda: held.map.is_dirty)
            assert not held.crash_resync.end_is_clear.is_set()
        await wait_until(held.crash_resync.end_is_clear.is_set)


async def test_a_lost_object_holds_up_neither_snapshots_nor_growth(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        former = StaticMount(cluster, etcd)
        await former.start()
        for index in range(2):
            await former.write(index * OBJECT_SIZE, b"a" * BLOCK)
        await former.flush()
        await former.end()
        for node in cluster.nodes.values():
            node.probe.delete(OID)
        mount = StaticMount(cluster, etcd)
        await mount.start()
        await mount.write(2 * OBJECT_SIZE, b"a" * BLOCK)
        snapshot = await mount.snapshot()
        assert snapshot.size == 2 * OBJECT_SIZE + BLOCK
        assert await mount.read(0, BLOCK) == b"a" * BLOCK
        with pytest.raises(OSError, match="read") as failure:
            await mount.read(OBJECT_SIZE, BLOCK)
        assert failure.value.errno == errno.EIO


async def test_growth_that_waits_for_a_clear_end_outlives_a_detach(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        await leave_data_beyond_the_end(cluster, etcd)
        mount = StaticMount(cluster, etcd)
        await mount.start()
        handlers, held = cluster.nodes[1].server.handlers, list[tuple[Any, ...]]()
        handle = handlers[Op.PUNCH]
        handlers[Op.PUNCH] = lambda *request: held.append(request)
        await mount.volume.attach()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mount.write, BLOCK, b"c" * BLOCK)
            nursery.start_soon(mount.volume.resize, 3 * OBJECT_SIZE)
            await wait_until(lambda: held)
            assert mount.volume.size == BLOCK
            nursery.start_soon(mount.volume.detach)
            await trio.testing.wait_all_tasks_blocked()
            handlers[Op.PUNCH] = handle
            for request in held:
                handle(*request)
        assert await mount.read(0, 3 * BLOCK) == b"a" * BLOCK + b"c" * BLOCK + bytes(BLOCK)
        assert await mount.read(2 * OBJECT_SIZE, BLOCK) == bytes(BLOCK)


@pytest.mark.parametrize("size", [0, BLOCK])
async def test_what_grew_and_was_cut_again_stays_cut_for_the_next_process(
    tmp_path: Path, size: int
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        former = StaticMount(cluster, etcd)
        await former.start()
        await former.write(0, b"a" * BLOCK)
        await former.volume.resize(size)
        await former.flush()
        await former.write(OBJECT_SIZE, b"a" * BLOCK)
        await former.volume.resize(size)
        await former.flush()
        await former.end()
        mount = StaticMount(cluster, etcd, former)
        await mount.start()
        await mount.volume.attach()
        assert mount.volume.size == size


async def test_what_no_map_names_is_gone_when_a_vdi_was_only_levelled(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        former = StaticMount(cluster, etcd)
        await former.start()
        await former.write(OBJECT_SIZE, b"a" * BLOCK)
        await former.end()
        mount = StaticMount(cluster, etcd)
        await mount.start()
        await mount.volume.resync()
        assert etcd.record.clean
        assert [node.store.get(OID) for node in cluster.nodes.values()] == [None] * 3


async def test_who_was_taken_over_waits_for_no_member_and_reads_no_more_of_the_map(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(OBJECT_SIZE, b"a" * BLOCK)
        await mount.flush()
        vdi_map, replicator = mount.held.map, mount.held.replicator
        cluster.nodes[2].stop()
        await wait_until(lambda: mount.router.link(2) is None)
        vdi_map.pages.clear()
        state = replicator.state(OID)
        state.distrust()
        loads: list[int] = []

        async def load(index: int) -> None:
            loads.append(index)
            raise CorruptError("no replica can give it")

        monkeypatch.setattr(vdi_map, "load", load)
        async with trio.open_nursery() as nursery:

            async def opened() -> None:
                with pytest.raises(FencedError):
                    await replicator.open(state)

            nursery.start_soon(opened)
            await trio.testing.wait_all_tasks_blocked()
            replicator.fence("another mount took it over")
            with trio.fail_after(DEADLINE_S):
                assert not await crash_resync.resync_all(vdi_map, replicator)
        assert len(loads) == 1


async def test_who_has_let_a_vdi_go_makes_no_replicas_equal(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(OBJECT_SIZE, b"a" * BLOCK)
        await mount.flush()
        cluster.nodes[2].stop()
        await wait_until(lambda: mount.router.link(2) is None)
        known = mount.held.replicator
        state = known.state(OID)
        state.distrust()

        async def opened() -> None:
            with pytest.raises(FencedError):
                await known.open(state)

        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(opened)
                await trio.testing.wait_all_tasks_blocked()
                await mount.volume.detach()


async def test_a_vdi_is_let_go_as_clean_though_an_object_that_is_looked_for_was_just_discarded(
    tmp_path: Path,
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        mount = StaticMount(cluster, etcd)
        volume = await mount.start()
        await mount.write(OBJECT_SIZE, b"a" * BLOCK)
        replicator = mount.held.replicator
        with pytest.raises(ObjectNotFoundError):
            await replicator.open(replicator.state(data_object(LAYER, 7)))
        await volume.detach()
        assert etcd.record.clean


async def test_who_was_taken_over_and_does_not_know_it_discards_nothing(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        here, there = StaticMount(cluster, etcd), StaticMount(cluster, etcd)
        await here.start()
        await there.start()
        await here.write(0, b"a" * BLOCK)
        await here.write(OBJECT_SIZE, b"b" * BLOCK)
        await here.flush()
        etcd.holder = None
        await there.volume.attach()
        with pytest.raises(FencedError):
            await here.volume.punch(0, OBJECT_SIZE)
        assert await there.read(0, BLOCK) == b"a" * BLOCK


@pytest.mark.parametrize("for_a_while", ["resync", "borrow"])
async def test_a_vdi_that_is_in_use_is_not_let_go_by_who_needs_it_for_a_while_only(
    tmp_path: Path, for_a_while: str
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        volume = await mount.start()
        async with trio.open_nursery() as nursery, volume._attaching:
            nursery.start_soon(volume.attach)
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(getattr(volume, for_a_while))
            await trio.testing.wait_all_tasks_blocked()
        await volume.give_back()
        assert volume.attachment is not None


async def test_what_waits_when_a_vdi_is_closed_does_not_hold_it_again(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        mount = StaticMount(cluster, etcd)
        volume = await mount.start()
        await mount.write(0, b"a" * BLOCK)
        codes: list[int] = []
        async with mount.held.gate.held():
            volume.write(0, b"b" * BLOCK, codes.append)
            await volume.close()
        await wait_until(lambda: codes)
        assert codes == [errno.EAGAIN]
        assert etcd.holder is None


async def test_a_vdi_that_is_used_before_it_is_given_back_stays(tmp_path: Path) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        volume = await mount.start()
        await volume.borrow()
        async with trio.open_nursery() as nursery, volume._map_lock:
            nursery.start_soon(volume.give_back)
            await trio.testing.wait_all_tasks_blocked()
            await volume.attach()
        assert volume.attachment is not None
        await volume.detach()
        assert volume.attachment is None


@pytest.mark.parametrize("good", [0, 1, 2])
async def test_part_of_a_damaged_block_is_changed_if_a_member_has_a_good_one(
    tmp_path: Path, good: int
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(OBJECT_SIZE, b"a" * BLOCK)
        await mount.flush()
        for node in range(good + 1, 4):
            await cluster.nodes[node].probe.spoil(OID)
        if good:
            await mount.write(OBJECT_SIZE + 1, b"b")
            assert on_disk(cluster) == {b"ab".ljust(BLOCK, b"a")}
            return
        with pytest.raises(OperationError, match="EIO"):
            await mount.write(OBJECT_SIZE + 1, b"b")
        await mount.write(OBJECT_SIZE, b"c" * BLOCK)
        await mount.write(OBJECT_SIZE + 1, b"d")
        assert on_disk(cluster) == {b"cd".ljust(BLOCK, b"c")}


@pytest.mark.parametrize("good", [0, 1])
async def test_a_damaged_object_is_copied_if_a_member_has_a_good_one(
    tmp_path: Path, good: int
) -> None:
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(OBJECT_SIZE, b"a" * BLOCK)
        await mount.snapshot()
        for node in range(good + 1, 4):
            await cluster.nodes[node].probe.spoil(OID)
        if good:
            await mount.write(OBJECT_SIZE + 1, b"b")
            assert await mount.read(OBJECT_SIZE, BLOCK) == b"ab".ljust(BLOCK, b"a")
            return
        with pytest.raises(OperationError, match="EIO"):
            await mount.write(OBJECT_SIZE + 1, b"b")


async def test_a_detach_ends_when_the_links_do_and_says_nothing_is_clean(tmp_path: Path) -> None:
    """As where a task of the mount fails for a reason of its own: all others are cancelled."""
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        mount = StaticMount(cluster, etcd)
        volume = await mount.start()
        await mount.write(OBJECT_SIZE, b"a" * BLOCK)
        cluster.nodes[2].stop()
        detached = trio.Event()

        async def detach() -> None:
            with trio.CancelScope(shield=True), pytest.raises(OperationError):
                await volume.detach()
            detached.set()

        cluster.nursery.start_soon(detach)
        flusher = mount.held.flusher
        await wait_until(lambda: flusher.is_asked)
        mount._scope.cancel()
        with trio.fail_after(DEADLINE_S):
            await detached.wait()
        assert etcd.holder is None
        assert not etcd.record.clean


@asynccontextmanager
async def borrowed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[StaticMount, StaticRecord]]:
    """Have a mount hold a VDI for a while, whose replicas it is making equal for long."""

    async def for_long(*_: object) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(crash_resync, "resync_all", for_long)
    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord(4 * OBJECT_SIZE)
        await leave_differing(cluster, etcd)
        mount = StaticMount(cluster, etcd)
        await (await mount.start()).borrow()
        yield mount, etcd


async def test_who_gives_way_does_so_wholly_though_nobody_waits_any_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever asked gives up after 5 s. Half a detach would keep everybody out."""
    async with borrowed(tmp_path, monkeypatch) as (mount, etcd):
        detach = mount.detach

        async def slowly(*arguments: Any, **more: Any) -> None:
            await trio.sleep(0.2)
            await detach(*arguments, **more)

        monkeypatch.setattr(mount, "detach", slowly)
        with trio.move_on_after(0.1) as patience:
            await mount.volume.give_way()
        assert patience.cancelled_caught
        assert etcd.holder is mount
        await wait_until(lambda: etcd.holder is None)
        assert mount.volume.attached is None


async def test_who_works_on_a_vdi_says_so_at_once_when_another_wants_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a crash; a flatten has begun, and is not done within the time that others wait."""
    async with borrowed(tmp_path, monkeypatch) as (mount, _):
        assert mount.held.gives_way
        monkeypatch.setattr(type(mount.held.gate), "is_busy", True)
        with pytest.raises(HeldElsewhereError, match="in use"):
            await mount.volume.give_way()


async def test_a_volume_is_forgotten_once_it_is_let_go_not_before(tmp_path: Path) -> None:
    """Its VM ends while another host's snapshot of it is under way here."""
    async with static_cluster(tmp_path) as (cluster, _):
        mount = StaticMount(cluster, StaticRecord())
        volume = await mount.start()
        await volume.attach()
        was_let_go: list[bool] = []
        volume.on_idle = lambda one: was_let_go.append(one.attached is None)
        async with trio.open_nursery() as nursery:
            with volume.visited():
                async with volume._map_lock:
                    nursery.start_soon(volume.close)
                    await trio.testing.wait_all_tasks_blocked(0.01)
        assert was_let_go == [True]
