"""A holder reads the segments of nodes on its host, and only what they would have answered."""

import threading
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial, wraps
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio

from e2e.soak import slow
from fakes.drive import Drive
from fakes.static_cluster import counted, static_cluster
from fakes.static_mount import LAYER, StaticMount, StaticRecord
from fakes.waiting import BLOCKED_S, DEADLINE_S, wait_until
from sheepfs.core.geometry import BLOCK_SIZE as BLOCK
from sheepfs.core.geometry import OBJECT_SIZE, data_object
from sheepfs.core.wire import READS_ROW, Op
from sheepfs.net.epoch_proofs import take_mark
from sheepfs.replication import local_segments
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime import poller
from sheepfs.runtime.callbacks import read_bytes
from sheepfs.runtime.scheduler import REQUEST_COST
from storaged.replica import view_filler
from storaged.replica.batched_reads import BatchedReads
from unit.sheepfs.replication.page_cache import evict
from unit.storaged.replica.cold_reads import put_in_place

OID = data_object(LAYER, 0)
A, B, ZEROS = b"a" * BLOCK, b"b" * BLOCK, bytes(BLOCK)


@pytest.fixture(autouse=True)
def no_read_is_late(monkeypatch):
    monkeypatch.setattr(local_segments, "PATIENCE_S", BLOCKED_S)


def polled(test):
    @wraps(test)
    def run(**arguments):
        poller.run(partial(test, **arguments))

    return run


def serve_batches(node):
    reads = BatchedReads(node.replica, lambda: node.server.traffic.read, node.cluster.nursery)
    node.server.handlers[Op.READS] = reads.handle


class Host:
    """A holder of eight blocks of `A`, with holes behind them."""

    def __init__(self, cluster, mount):
        self.cluster, self.mount = cluster, mount
        self._asked = counted(cluster), counted(cluster, Op.READS)
        self.link = mount.held.objects.source(OID, *mount.router.map.place(OID))
        self.node = cluster.nodes[self.link.node]
        self.local = mount.held.objects.segments.nodes.get(self.link)

    @property
    def asked(self):
        return sum(map(len, self._asked))

    async def burst(self, *blocks):
        """Return the data of each, or None if it is left to the general path."""
        found = []
        self.mount.volume._reads._ends.clear()
        self.mount.volume._reads._stream_end = -1
        self.mount.volume.read_many(
            {key: (block * BLOCK, BLOCK) for key, block in enumerate(blocks)},
            lambda served, left: found.extend(
                [*((key, bytes(served[key])) for key in served), *((key, None) for key in left)]
            ),
        )
        await wait_until(lambda: len(found) == len(blocks))
        return [data for _, data in sorted(found)]

    async def here(self, *blocks):
        """Read until that asks no node."""
        await put_in_place(*self.cluster.nodes.values())
        while True:
            before, found = self.asked, await self.burst(*blocks)
            if self.asked == before:
                return found

    def at_once(self, reader=None):
        """Return the first block if it is read without waiting for a node or a drive."""
        found, reader = {}, reader or self.mount.held.objects
        reader.read_many({0: (OID, 0, BLOCK)}, lambda served, left: found.update(served))
        return found.get(0)

    def make_cold(self):
        self.local._sample_at = float("inf")
        evict(self.node.path / "segments/0")


@asynccontextmanager
async def holding(path, **view):
    async with static_cluster(path) as (cluster, _):
        for node in cluster.nodes.values():
            serve_batches(node)
            node.server.offer["view"].update(view)
        mount = StaticMount(cluster, StaticRecord(4 * OBJECT_SIZE))
        await mount.start()
        await mount.write(0, A * 8)
        await mount.flush()
        with trio.fail_after(DEADLINE_S):
            host = Host(cluster, mount)
            assert view or await host.here(4, 2) == [A, A]
            yield host


@polled
async def test_cached_cold_and_inherited_blocks_and_holes_need_no_node(tmp_path):
    async with holding(tmp_path) as host:
        await host.mount.snapshot()
        await host.mount.write(BLOCK, B)
        await host.mount.flush()
        assert await host.here(1) == [B]
        before = host.asked
        assert await host.mount.read(5, 9 * BLOCK - 5) == A[5:] + B + 6 * A + ZEROS
        host.make_cold()
        assert await host.burst(2000, 9, 3, 1, 4096) == [ZEROS, ZEROS, A, B, None]
        assert host.asked == before


@polled
async def test_the_node_still_sees_that_its_disk_is_read(tmp_path):
    async with holding(tmp_path) as host:
        evict(host.node.path / "segments/0")
        scheduler, host.local._sample_at = host.node.replica.pacer.scheduler, 0
        scheduler.rank_at, scheduler.now = 1, lambda: 0  # So that no use fades.
        before = sum(party.used for party in scheduler.active)
        assert await host.burst(5, 3, 1) == [A] * 3
        used = sum(party.used for party in scheduler.active) - before
        assert used == pytest.approx(3 * (REQUEST_COST + BLOCK))


@polled
async def test_of_several_local_drives_the_least_busy_one_reads(tmp_path):
    async with holding(tmp_path) as host:
        drives = host.mount.held.objects.segments.nodes
        link, idle = list(drives.items())[-1]
        for each, drive in drives.items():
            host.cluster.nodes[each.node].replica.reads.show([(OID, 0, 8 * BLOCK)])
            drive.waiting, drive._sample_at = int(drive is not idle), float("inf")
        await host.here(4)
        await wait_until(lambda: idle.open.files[1])
        evict(host.cluster.nodes[link.node].path / "segments/0")
        idle.unreported = 0
        assert await host.burst(5, 3) == [A, A]
        assert idle.unreported == 2


@slow
@polled
async def test_large_cold_reads_use_the_local_drive_and_are_reported(tmp_path):
    async with holding(tmp_path) as host:
        await host.mount.write(0, B * 80)
        await host.here(4)
        before = host.asked
        for blocks in 16, 80:
            host.make_cold()
            assert await host.mount.read(0, blocks * BLOCK) == B * blocks
        assert host.asked == before
        assert host.local.unreported
        host.make_cold()
        host.local._sample_at = 0
        assert await host.mount.read(0, 80 * BLOCK) == B * 80
        assert not host.local.unreported


@slow
async def test_a_snapshot_is_read_here_unless_there_is_a_doubt(tmp_path, monkeypatch):
    async with holding(tmp_path) as host:
        snapshot = host.mount.frozen(await host.mount.snapshot())
        assert await read_bytes(snapshot, 0, BLOCK) == A
        reader = snapshot._reads.objects
        for doubt in ("mark", take_mark()), ("compares", True), ("token", 1):
            assert host.at_once(reader) == A
            with monkeypatch.context() as patch:
                patch.setattr(reader, *doubt)
                assert host.at_once(reader) is None
        assert reader.lease().local
        reader.token = 1
        assert not reader.lease().local
        host.local.overdue = 1
        assert reader.lease() is None, "the lane would ask the node whose drive hangs"


@slow
async def test_another_reader_finds_no_deleted_object_here(tmp_path):
    async with holding(tmp_path) as host:
        reader = ObjectReader(host.mount.router, 0, reads_files=True)
        assert await reader.fetch(OID, 0, BLOCK) == host.at_once(reader) == A
        await host.mount.volume.punch(0, OBJECT_SIZE)
        await host.mount.flush()
        await wait_until(lambda: host.at_once(reader) is None)


@slow
@pytest.mark.parametrize("is_only_copy_here", [True, False])
async def test_a_first_read_shows_its_neighbours(tmp_path, monkeypatch, is_only_copy_here):
    monkeypatch.setattr(view_filler, "monotonic", lambda: 1000)
    async with holding(tmp_path) as host:
        for index in 1, 2:
            await host.mount.write(index * OBJECT_SIZE, A)
        await host.mount.flush()
        replica, view = host.node.replica, host.node.store._segments._view
        if is_only_copy_here:
            nodes = replica.gate.map.nodes.items()
            apart = {n: replace(node, address=f"127.0.0.{n}:1") for n, node in nodes}
            replica.gate.map = replace(replica.gate.map, nodes=apart)
        replica.gate.serving.remove(replica.gate.place_of(OID + 2))
        filler, shown = view_filler.ViewFiller(replica.gate, replica.reads.show), []
        for _ in range(2 * view_filler.MOST_AT_ONCE):
            view.clear()
            filler.show_rows(READS_ROW.pack(OID, 0, 0, 0))
            shown.append(view._records.among(range(OID, OID + 4)))
        assert shown[0] == ([OID, OID + 1] if is_only_copy_here else [OID])
        assert shown[-1] == [OID], "their rate is limited"


@slow
async def test_a_later_read_of_an_object_leaves_its_neighbours_alone(tmp_path):
    async with holding(tmp_path) as host:
        replica = host.node.replica
        replica.reads.show([(OID, 0, BLOCK)])
        show = Mock(wraps=replica.reads.show)
        view_filler.ViewFiller(replica.gate, show).show_rows(READS_ROW.pack(OID, 0, 0, BLOCK))
        show.assert_called_once_with([(OID, BLOCK, BLOCK)])


async def test_cached_writes_are_not_read_past(tmp_path):
    async with holding(tmp_path) as host:
        mount, links = host.mount, host.mount.router.links.values()
        while not all(link.has_room for link in links):
            await mount.write(0, A)
        for node in host.cluster.nodes.values():
            node.server.handlers[Op.WRITE] = lambda *_: None
            for client in node.server.clients:
                client.sift = lambda *_: ()
        for block in 2, 1030:
            await mount.write_back(block * BLOCK, B)
            assert await host.burst(4, block) == [A, None]
            assert await mount.read(block * BLOCK, BLOCK) == B


async def test_complete_changes_are_seen_at_once(tmp_path):
    async with holding(tmp_path) as host:
        await host.mount.write(9 * BLOCK, B)
        await host.mount.held.discards.punch_held(2 * BLOCK, BLOCK)  # `punch` would cache it.
        assert await host.burst(9, 2) == await host.here(9, 2) == [B, ZEROS]


@pytest.mark.parametrize("knows", [False, True])
async def test_a_node_that_is_out_of_sync_is_not_read(tmp_path, knows):
    async with holding(tmp_path) as host:
        cluster, router = host.cluster, host.mount.router
        if not knows:
            host.node.take = lambda _: None
        old, cluster.auto_join = cluster.map.epoch, False
        cluster.publish(sorted(cluster.nodes.keys() - {host.link.node}), [host.link.node])
        host.node.replica.reads.show([(OID, 0, BLOCK)])
        if not knows:
            router.take_map(cluster.map)
        assert host.at_once() is None
        assert not host.mount.held.objects.segments.read(old + 1, {0: (OID, 0, BLOCK)})


@pytest.mark.parametrize("doubt", ["uneven", "fenced"])
async def test_a_holder_in_doubt_reads_nothing_here(tmp_path, doubt):
    async with holding(tmp_path) as host:
        holder = host.mount.held.replicator
        holder.state(OID).distrust() if doubt == "uneven" else holder.fence("taken")
        assert host.at_once() is None
        assert await host.burst(2) == [None]


async def test_a_damaged_block_comes_from_another_member_and_is_repaired(tmp_path):
    async with holding(tmp_path) as host:
        Drive(host.node.path).rot(OID, 2)
        assert await host.burst(4, 2) == [A, None]
        assert await host.mount.read(2 * BLOCK, BLOCK) == A
        await wait_until(lambda: host.node.replica.counters.corrupt_blocks)


@pytest.mark.parametrize("end", ["patience", "voted out"])
@polled
async def test_a_hung_disk_keeps_no_read(tmp_path, monkeypatch, end):
    gets_on, start = threading.Event(), local_segments._start

    def start_late(work):
        if work != host.local._queue.work:
            return start(work)
        return start(lambda: gets_on.wait(BLOCKED_S) and work())

    async def vote_out():
        await wait_until(lambda: host.local._batches)
        host.node.stop()
        host.cluster.publish(sorted(host.cluster.nodes.keys() - {host.link.node}))

    if end == "patience":
        monkeypatch.setattr(local_segments, "PATIENCE_S", 0.01)
    async with holding(tmp_path) as host:
        monkeypatch.setattr(local_segments, "_start", start_late)
        host.make_cold()
        host.node.server.handlers |= dict.fromkeys((Op.READ, Op.READS), lambda *_: None)
        if end == "voted out":
            host.cluster.nursery.start_soon(vote_out)
        try:
            assert await host.burst(4, 2) == [None, None]
            assert await host.mount.read(0, BLOCK) == A
            assert await host.burst(6, 2) == [A, A]
            assert host.local.overdue == 1
        finally:
            gets_on.set()
        if end == "patience":
            await wait_until(lambda: not host.local.overdue)
        else:
            await wait_until(lambda: local_segments._open_files.isdisjoint(host.local._files))


async def test_a_restarted_node_is_let_go_and_read_anew(tmp_path):
    async with holding(tmp_path) as host:
        cluster, maps, name = host.cluster, Path("/proc/self/maps"), host.link.view["name"]
        host.node.stop()
        # `host.local` still refers to the old run, as garbage in a cycle would.
        await wait_until(
            lambda: not any(map(maps.read_text().__contains__, (str(host.node.path), name)))
        )
        others = sorted(cluster.nodes.keys() - {host.link.node})
        cluster.publish(others)
        await host.mount.write(0, B)
        await host.node.start()
        serve_batches(host.node)
        cluster.publish(others, [host.link.node])
        router, number = host.mount.router, host.link.node
        await wait_until(lambda: number in router.links and number in router.map.group(OID).sync)
        await put_in_place(host.node)
        while not (found := host.at_once()):
            assert await host.mount.read(0, BLOCK) == B
        assert found == B
        assert host.node.store._segments._view.is_showing


@pytest.mark.parametrize("view", [{"layout": 99}, {"name": "sheepfs-view-0"}, {"pid": "self"}])
async def test_a_node_whose_view_is_of_no_use_is_asked(tmp_path, view):
    async with holding(tmp_path, **view) as host:
        assert (await host.burst(9, 4, 2), host.asked) == ([ZEROS, A, A], 1)
        assert not host.node.store._segments._view.is_showing


@pytest.mark.parametrize("near", [0, 1, 3])
async def test_a_burst_goes_to_one_of_the_nearest_members(tmp_path, near):
    async with holding(tmp_path, layout=99) as host:
        for index in 1, 2:
            await host.mount.write(index * OBJECT_SIZE, A)
        await host.mount.flush()
        for link in list(host.mount.router.links.values())[near:]:
            host.mount.held.objects.segments.here.discard(link)
            link.directory = ""
        nodes = [node.server.traffic.read for node in host.cluster.nodes.values()]
        before, asked = [meter.bytes for meter in nodes], host.asked
        for blocks in (0, 1024, 2048), (1024, 2048, 0), (2048, 0, 1024):
            assert await host.burst(*blocks) == [A] * 3
        assert host.asked == asked + 3
        read = sorted((now.bytes - old) // BLOCK for now, old in zip(nodes, before, strict=True))
        assert read == ([0, 0, 9] if near == 1 else [3, 3, 3])


@pytest.mark.parametrize("near", [1, 2, 3])
async def test_the_member_on_this_host_is_asked(tmp_path, near):
    async with holding(tmp_path, layout=99) as host:
        for node in {1, 2, 3} - {near}:
            host.mount.held.objects.segments.here.discard(link := host.mount.router.links[node])
            link.directory = ""
        asked, fetched = counted(host.cluster, Op.READS), counted(host.cluster)
        for clone in range(3):
            assert await host.mount.read(0, 2) == b"aa"
            assert await ObjectReader(host.mount.router, clone).fetch(OID, 0, 2) == b"aa"
        assert asked == fetched == [near] * 3


async def test_after_a_snapshot_the_member_with_the_cached_blocks_is_still_asked(tmp_path):
    async with holding(tmp_path, layout=99) as host:
        asked = []
        for _ in range(4):
            await host.mount.snapshot()
            await host.mount.write(BLOCK, B)
            await host.mount.flush()
            single, batches = counted(host.cluster), counted(host.cluster, Op.READS)
            assert await host.mount.read(0, BLOCK) == A
            asked += single + batches
        assert asked == asked[:1] * 4 != []
