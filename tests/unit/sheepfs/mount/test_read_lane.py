"""Reads through the lane of a mount or a node are never stale or foreign, whatever happens.

A process has one lane, so each story runs once for each side, with Python on the other.
"""

import mmap
import os
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
import trio

from e2e.soak import in_soak, slow
from fakes.drive import Drive
from fakes.static_cluster import static_cluster
from fakes.static_mount import LAYER, StaticMount, StaticRecord
from fakes.waiting import BLOCKED_S, DEADLINE_S, wait_until
from sheepfs.core.geometry import BLOCK_SIZE, data_object
from sheepfs.core.wire import FLAG_SHOW, READS_ROW, Op
from sheepfs.kernels import block_reads, node_lane
from sheepfs.mount import protocol
from sheepfs.mount.read_lane import ReadLane as MountLane
from sheepfs.mount.unanswered import Unanswered
from sheepfs.net import lane_switch
from sheepfs.net.epoch_proofs import take_mark
from sheepfs.net.lane_switch import LaneSwitch
from sheepfs.net.link import connect_node
from sheepfs.net.router import Router
from sheepfs.replication import local_segments
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime import poller
from sheepfs.runtime.scheduler import (
    NARROW_WINDOW,
    REQUEST_COST,
    SMALL_COST,
    WIDE_WINDOW,
    Lane,
    Party,
    Scheduler,
    Turn,
)
from sheepfs.volume import read_lease
from sheepfs.volume.throttle import Throttle
from sheepfs.volume.volume import Volume
from sim.planted_packs import edit
from storaged.replica import batched_reads
from storaged.replica.read_lane import ReadLane as NodeLane
from unit.sheepfs.mount.tapped import request, tap_with_a_disk
from unit.sheepfs.replication.page_cache import evict
from unit.storaged.replica.cold_reads import put_in_place

pytestmark = slow

OID = data_object(LAYER, 0)
OLD, NEW = b"o" * BLOCK_SIZE, b"n" * BLOCK_SIZE


class Ring:
    """Reads its blocks only when it is not held, as a slow drive would."""

    def __init__(self, remembered_reads):
        self.bell, self.started, self.is_held = os.eventfd(0, os.EFD_NONBLOCK), [], False

    def __del__(self):
        os.close(self.bell)

    def fileno(self):
        return self.bell

    def start(self, *batch):
        self.started.append(batch)
        return 0

    def release(self):
        self.is_held = False
        os.eventfd_write(self.bell, 1)

    def collect(self):
        with suppress(BlockingIOError):
            os.eventfd_read(self.bell)
        if self.is_held:
            return []
        ended, self.started = self.started, []
        read = partial(block_reads.read_blocks, lambda fd, out, at: os.preadv(fd, [out], at))
        return [(key, read(rows, out)) for rows, out, key in ended]


class Host:
    """A program that reads the first block of a disk, from `node`."""

    def __init__(self, cluster, mount, tap, handle):
        self.cluster, self.mount, self.tap, self.handle = cluster, mount, tap, handle
        self.link = mount.held.objects.source(OID, *mount.router.map.place(OID))
        self.node = cluster.nodes[self.link.node]
        self.reads = self.node.server.handlers[Op.READS].__self__
        self.ring, self.carried = self.reads._ring, 0
        self._numbers = count(2, 2)
        self.size = BLOCK_SIZE

    def ask(self):
        """Send a request when trio is idle, since the lane runs only then."""
        self._unique = next(self._numbers)
        message = request(protocol.Op.READ, self._unique, self.handle.fh, 0, bytes(self.size))
        send = partial(self.tap._socket.send, message[: protocol.WRITE_DATA])
        poller.current().call_later(0.001, send)

    async def answer(self):
        """Return the data; nothing after an error."""
        await trio.lowlevel.wait_readable(self.tap._socket)
        reply = self.tap._socket.recv(2 * self.size)
        assert protocol.OUT_HEADER.unpack_from(reply)[2] == self._unique
        return reply[protocol.OUT_HEADER_SIZE :]

    async def read(self):
        self.ask()
        return await self.answer()

    async def read_in_lane(self, expected):
        before = self.carried
        while self.carried < before + 3:
            assert await self.read() == expected

    async def hold_a_read(self):
        """Return when a read that the lane has begun waits for the drive."""
        while True:
            self.ring.is_held = True
            self.ask()
            await wait_until(lambda: self.ring.started)
            if self.tap._lane._adopted or self.reads._lane._adopted:
                return
            self.ring.release()
            await self.answer()

    async def take_over(self):
        other = StaticMount(self.cluster, self.mount.etcd)
        await other.start()
        self.mount.etcd.holder = None
        await other.write(0, NEW)
        await put_in_place(*self.cluster.nodes.values())


@asynccontextmanager
async def reading(path, monkeypatch, side, has_view=False):
    turn_on, host = LaneSwitch.turn_on, None

    def only_one_side(switch):
        if host and switch is (host.tap._lane if side == "mount" else host.reads._lane).switch:
            turn_on(switch)

    def count_run(switch, replies):
        host.carried += replies

    monkeypatch.setattr(LaneSwitch, "turn_on", only_one_side)
    monkeypatch.setattr(LaneSwitch, "count_run", count_run)
    monkeypatch.setattr(batched_reads, "_Ring", Ring)
    monkeypatch.setattr(read_lease, "READ_LEASE_S", 1000)
    async with static_cluster(path) as (cluster, _):
        for node in cluster.nodes.values():
            meter = partial(getattr, node.server.traffic, "read")
            reads = batched_reads.BatchedReads(node.replica, meter, cluster.nursery)
            node.server.handlers[Op.READS] = reads.handle
            if not has_view:
                node.server.offer.pop("view", None)
        mount = StaticMount(cluster, StaticRecord())
        await mount.start()
        await mount.write(0, OLD)
        await mount.flush()
        await put_in_place(*cluster.nodes.values())
        async with tap_with_a_disk(cluster.nursery) as (tap, handles, vdi):
            handle = await handles.open(vdi, os.O_RDONLY)
            host = Host(cluster, mount, tap, handle)
            with monkeypatch.context() as patch, trio.fail_after(DEADLINE_S):
                patch.setattr(handle.node, "volume", mount.volume)
                patch.setattr(handle.node, "attached", True)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(tap.serve_kernel)
                    await host.read_in_lane(OLD)
                    yield host
                    nursery.cancel_scope.cancel()


async def writes_and_snapshots(host):
    for data in NEW, OLD, NEW:
        await host.mount.write_back(0, data)
        assert await host.read() == data
        await host.mount.snapshot()
        await put_in_place(*host.cluster.nodes.values())
        await host.read_in_lane(data)
    await host.mount.volume.punch(0, BLOCK_SIZE)
    assert await host.read() == bytes(BLOCK_SIZE)


async def a_fence_on_the_nodes(host):
    await host.take_over()
    assert not await host.read()


async def a_fence_that_only_the_mount_knows(host):
    host.mount.held.replicator.fence("another mount took it over")
    assert not await host.read()


async def a_fence_that_the_source_has_missed(host):
    holder = host.mount.held.replicator
    for node in set(host.cluster.nodes.values()) - {host.node}:
        node.replica.fences.tokens[holder.vdi] = holder.token + 1
    host.mount.volume._lease.begin(trio.current_time() - 2000)
    assert not await host.read()


async def a_file_that_is_fenced_while_it_waits(host):
    await host.hold_a_read()
    files = host.tap._handles.by_fh
    del files[host.handle.fh]
    host.ring.release()
    assert not await host.answer()
    files[host.handle.fh] = host.handle


async def a_map_without_the_source(host):
    cluster, row = host.cluster, READS_ROW.pack(OID, *host.cluster.map.place(OID), 0)
    async with connect_node(cluster.map.nodes[host.link.node].address, cluster.uuid) as other:
        assert (await other.call(Op.READS, row, epoch=cluster.map.epoch))[1] == OLD
        cluster.publish([number for number in cluster.nodes if number != host.link.node])
        host.mount.router.take_map(cluster.map)
        assert not host.mount.router.read_sources
        await host.mount.write(0, NEW)
        assert await host.read() == NEW
        for epoch in [cluster.map.epoch, cluster.map.epoch - 1] * 3:
            assert not (await other.call(Op.READS, row, epoch=epoch))[1]


async def a_node_that_dies_under_a_read(host):
    await host.hold_a_read()
    host.node.stop()
    assert await host.answer() == OLD
    assert await host.read() == OLD


async def a_block_that_is_rewritten_under_a_read(host):
    await host.hold_a_read()
    assert host.node.replica.local.disk.is_busy
    await host.mount.write(0, NEW)
    settled = trio.Event()
    host.node.store._segments.settle(lambda _: settled.set())
    await host.mount.flush()
    await wait_until(lambda: not host.node.replica.local.disk.is_writing)
    host.ring.release()
    assert await host.answer() == OLD
    await settled.wait()
    await host.read_in_lane(NEW)


async def a_damaged_block(host):
    Drive(host.node.path).rot(OID, 0)
    assert await host.read() == OLD
    await wait_until(lambda: host.node.replica.counters.corrupt_blocks)


async def accounts(host):
    meters = host.handle.node.traffic.read, host.node.server.traffic.read
    before = [meter.count for meter in meters]
    for _ in range(10):
        await host.read()
    assert [meter.count - 10 for meter in meters] == before
    await host.hold_a_read()
    assert host.link.pending
    assert host.handle.node.lanes.reads.in_flight
    assert host.tap._unanswered() == 1
    host.ring.release()
    await host.answer()
    await wait_until(lambda: not host.node.server.statistics()["held_bytes"])
    await wait_until(lambda: not host.node.replica.local.disk.is_busy and not host.link.pending)


async def a_kernel_that_cannot_resend(host):
    tap, memory = host.tap, mmap.mmap(-1, 16 << 20)
    tap._lane.switch.turn_off(0)
    tap._lane, tap._kept = None, Unanswered(memory)
    tap._replies.on_ended = tap._kept.forget
    await host.read_in_lane(OLD)
    await host.hold_a_read()
    assert len(Unanswered(memory).recover(lambda unique: True)) == 1
    host.ring.release()
    assert await host.answer() == OLD
    assert not tap._kept._places


async def tell(story, *arguments):
    async with reading(*arguments) as host:
        await story(host)
        assert host.tap._unanswered() == host.handle.node.lanes.reads.in_flight == 0


@pytest.mark.parametrize("side", ["mount", "node"])
@pytest.mark.parametrize(
    "story",
    [
        writes_and_snapshots,
        a_fence_on_the_nodes,
        a_fence_that_only_the_mount_knows,
        a_fence_that_the_source_has_missed,
        a_file_that_is_fenced_while_it_waits,
        a_map_without_the_source,
        a_node_that_dies_under_a_read,
        a_block_that_is_rewritten_under_a_read,
        a_damaged_block,
        accounts,
        a_kernel_that_cannot_resend,
    ],
)
def test_reads_stay_right(tmp_path, monkeypatch, story, side):
    poller.run(tell, story, tmp_path, monkeypatch, side)


async def a_limit(host):
    throttle = host.mount.volume.throttle = Throttle(host.cluster.nursery, 1_000_000, 0)
    counted, meter = [], host.handle.node.traffic.read
    before, throttle._count = meter.count, lambda size, now: counted.append(size)
    await host.read_in_lane(OLD)
    assert counted == [BLOCK_SIZE] * (meter.count - before)


async def replicas_that_are_not_resynced(host):
    """An object that the holder has not met yet may differ between its members."""
    assert host.mount.volume.lease_reads()
    host.mount.held.replicator.is_resynced = False
    assert host.mount.volume.lease_reads() is None


async def a_snapshot(host):
    snapshot = host.handle.node.volume = host.mount.frozen(await host.mount.snapshot())
    await host.mount.write(0, NEW)
    await host.read_in_lane(OLD)
    snapshot._reads.objects.mark = take_mark()
    _, lease = snapshot.lease_reads()
    assert not lease.sources
    assert not lease.find_sources(*host.cluster.map.place(OID)), "its epoch is not confirmed"


async def several_blocks(host):
    data = os.urandom(16 * BLOCK_SIZE)
    await host.mount.write(0, data)
    await put_in_place(*host.cluster.nodes.values())
    for host.size in 2 * BLOCK_SIZE, len(data):
        await host.read_in_lane(data[: host.size])
    await host.hold_a_read()
    assert host.handle.node.lanes.large_reads.in_flight == REQUEST_COST + len(data)
    Drive(host.node.path).rot(OID, 5)
    host.ring.release()
    assert await host.answer() == data
    assert not host.handle.node.lanes.large_reads.in_flight


@pytest.mark.parametrize(
    "story", [a_limit, replicas_that_are_not_resynced, a_snapshot, several_blocks]
)
def test_the_mounts_lane_repeats_the_decisions_of_python(tmp_path, monkeypatch, story):
    poller.run(tell, story, tmp_path, monkeypatch, "mount")


class LocalDrive:
    """Stands before the threads that read the files of a host's node, and can hold a batch."""

    def __init__(self, host):
        self.host, self.node = host, host.mount.held.objects.segments.nodes[host.link]
        self._reader, self.node._queue, self.node._sample_at = self.node._queue, self, float("inf")
        self._held = []

    def __getattr__(self, name):
        return getattr(self._reader, name)

    def start(self, *batch):
        self._held.append(batch)
        return 1

    def release(self):
        """Let the held batch go on when trio is idle, so that a run sees it end."""
        poller.current().call_later(0.001, partial(self._reader.start, *self._held.pop()))

    async def hold_a_read(self):
        """Return when a read that the lane has begun waits for the drive."""
        while not self.node.open.files[1]:
            await self.host.read()
        while True:
            evict(self.host.node.path / "segments/0")
            self.host.ask()
            await wait_until(lambda: self._held)
            if self.host.tap._lane._adopted:
                return
            self.release()
            await self.host.answer()


async def cached_and_cold_local_reads(host):
    drive, asked = LocalDrive(host), host.node.server.traffic.read
    await drive.hold_a_read()
    before, carried = asked.count, host.carried
    assert host.handle.node.lanes.reads.in_flight == REQUEST_COST + BLOCK_SIZE
    while True:
        drive.release()
        assert await host.answer() == OLD
        if host.carried > carried:
            break
        await drive.hold_a_read()
    await host.read_in_lane(OLD)
    assert (asked.count, drive.node.waiting) == (before, 0)


async def a_local_read_whose_file_is_fenced(host):
    drive, files = LocalDrive(host), host.tap._handles.by_fh
    await drive.hold_a_read()
    del files[host.handle.fh]
    drive.release()
    assert not await host.answer()
    files[host.handle.fh] = host.handle


async def a_local_read_of_a_damaged_block(host):
    drive = LocalDrive(host)
    await drive.hold_a_read()
    Drive(host.node.path).rot(OID, 0)
    drive.release()
    assert await host.answer() == OLD


async def a_local_drive_that_hangs(host):
    drive = LocalDrive(host)
    await drive.hold_a_read()
    drive.node._give_back(drive.node._started)
    assert await host.answer() == await host.read() == OLD
    drive.release()
    await host.read_in_lane(OLD)


async def a_local_node_that_dies_under_a_read(host):
    await LocalDrive(host).hold_a_read()
    host.node.stop()
    assert await host.answer() == OLD


@pytest.mark.parametrize(
    "story",
    [
        writes_and_snapshots,
        a_fence_that_only_the_mount_knows,
        a_map_without_the_source,
        cached_and_cold_local_reads,
        a_local_read_whose_file_is_fenced,
        a_local_read_of_a_damaged_block,
        a_local_drive_that_hangs,
        a_local_node_that_dies_under_a_read,
    ],
)
def test_the_lane_reads_local_files(tmp_path, monkeypatch, story):
    monkeypatch.setattr(local_segments, "PATIENCE_S", BLOCKED_S)
    poller.run(tell, story, tmp_path, monkeypatch, "mount", True)


def test_the_nodes_lane_shows_objects_and_charges_for_direct_reads(tmp_path, monkeypatch):
    async def story(host):
        shown, scheduler = [], host.node.replica.pacer.scheduler
        scheduler.rank_at = float("inf")  # So that no use fades.
        host.node.replica.view_filler.show_rows = shown.append
        host.mount.held.objects._flags = lambda link: FLAG_SHOW
        local = SimpleNamespace(overdue=0, take_unreported=lambda: 9)
        host.mount.held.objects._viewed = {host.link: local}
        host.reads._lane.switch.turn_off(0)  # Such reads must turn it on again.
        meter = host.node.server.traffic.read
        reads, before = meter.count, sum(party.used for party in scheduler.active)
        await host.read_in_lane(OLD)
        used = sum(party.used for party in scheduler.active) - before
        assert len(shown) >= 3
        assert used == pytest.approx((meter.count - reads) * (1 + 9) * (REQUEST_COST + BLOCK_SIZE))

    poller.run(tell, story, tmp_path, monkeypatch, "node")


def test_the_store_goes_on_as_soon_as_the_read_that_it_awaits_has_ended(tmp_path, monkeypatch):
    async def story(host):
        await host.hold_a_read()
        tasks, loop = host.node.store._segments._state.tasks, poller.current()
        went_on, needless_waits = trio.Event(), []

        def poll(timeout_s, most):
            if not host.ring.started and not went_on.is_set():
                needless_waits.append(timeout_s)
            return loop.epoll.poll(timeout_s, most)

        host.reads._lane._epoll = SimpleNamespace(poll=poll)
        tasks.run(tasks.after_reads(), lambda _: went_on.set())
        loop.call_later(0.001, host.ring.release)
        assert await host.answer() == OLD
        await went_on.wait()
        assert not needless_waits
        await host.read_in_lane(OLD)

    # Only the twin's waits can be observed.
    monkeypatch.setattr("storaged.replica.read_lane._serve", node_lane.serve)
    poller.run(tell, story, tmp_path, monkeypatch, "node")


BUGS = [
    (a_limit, MountLane, "lease_disk", "volume.throttle.admit", "None"),
    (replicas_that_are_not_resynced, ObjectReader, "lease", "holder.is_resynced", "True"),
    (a_fence_on_the_nodes, NodeLane, "lease_disk", "replica.fences.tokens.get(vdi, 0)", "0"),
    (a_fence_that_only_the_mount_knows, ObjectReader, "lease", "holder.is_over", "False"),
    (a_fence_that_the_source_has_missed, Volume, "lease_reads", "self._lease.free_until", "1e9"),
    (a_map_without_the_source, Router, "take_map", "self.read_sources.clear()", "pass"),
    (a_map_without_the_source, NodeLane, "lease_disk", "gate.serving", f"[gate.place_of({OID})]"),
    (
        a_node_that_dies_under_a_read,
        MountLane,
        "_end_flight",
        "ns, turn)",
        "ns, Turn(turn.lane, 0))",
    ),
    (a_block_that_is_rewritten_under_a_read, NodeLane, "_settle", ".pin()", ".has_room"),
]


@in_soak  # On a busy machine, Python may take the one read that would show the bug.
@pytest.mark.parametrize("bug", BUGS, ids=[bug[3] for bug in BUGS])
def test_a_planted_bug_is_noticed(tmp_path, monkeypatch, bug):
    edit(monkeypatch.setattr, *bug[1:])
    with pytest.RaisesGroup(AssertionError, flatten_subgroups=True):
        poller.run(tell, bug[0], tmp_path, monkeypatch, "node" if NodeLane in bug else "mount")


async def test_a_busy_disk_gets_little_room_and_a_quiet_one_keeps_its_own(nursery, autojump_clock):
    scheduler = Scheduler(nursery)
    busy, quiet = Lane(scheduler, Party()), Lane(scheduler, Party())
    assert busy.room() is None
    busy.charge(1 << 30)
    assert busy.room() == WIDE_WINDOW
    quiet.charge(1)
    assert (busy.room(), quiet.room()) == (NARROW_WINDOW, WIDE_WINDOW)
    scheduler.pause_for_flush(quiet.party, print)
    assert busy.room() == SMALL_COST
    busy.wait(1, lambda: None)
    assert (busy.room(), quiet.room()) == (None, WIDE_WINDOW)


async def test_small_reads_keep_the_lane_while_a_copy_waits_for_room(nursery, autojump_clock):
    scheduler = Scheduler(nursery)
    copier, reader, quiet = (Lane(scheduler, Party()) for _ in range(3))
    for lane, cost in (copier, 1 << 30), (reader, 1 << 25), (quiet, 1):
        lane.charge(cost)
    scheduler.pause_for_flush(quiet.party, print)
    copier.submit(NARROW_WINDOW, Turn.end)
    await trio.testing.wait_all_tasks_blocked()
    assert scheduler.is_full
    assert reader.room() == SMALL_COST
    Turn(reader, 2 * SMALL_COST)
    assert reader.room() is None, "only Python can give that room back to the copy"


def test_a_lane_that_carries_nothing_is_turned_off(monkeypatch):
    monkeypatch.setattr(lane_switch, "REST_S", 1000)
    with closing(poller.Poller()) as loop:
        switch = LaneSwitch(loop, lambda *_: [], lambda: None)
        switch.turn_on()
        for replies in [1, 0, 0] * 50:
            switch.count_run(replies)
        assert switch.is_on
        for _ in range(lane_switch.MOST_CREDIT):
            switch.count_run(0)
        switch.turn_on()
        assert not switch.is_on
        assert loop._wait == loop.epoll.poll
