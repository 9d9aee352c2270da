"""Reads that need the disk share threads, fetch what they need, and fail one by one."""

import pytest
from replication.test_cached_file import evict
from store.helpers import flush, open_store, put

from fakes.drive import Drive
from fakes.faulty_disk import FaultyDisk
from fakes.static_cluster import static_cluster
from fakes.waiting import wait_until
from replica.test_damaged_source import BLOCK, OID, OTHER, V, change
from sheepfs.core.errors import Status
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, OBJECT_SIZE, data_object, make_layer
from sheepfs.core.wire import Op
from sheepfs.net.link import next_request
from storaged.engine.waiting import ask
from storaged.replica.reads import BATCH
from storaged.store.format import META_OFFSET, META_SIZE
from storaged.store.prefetch import Prefetcher


async def read_together(router, blocks):
    """Send reads of (oid, block) in one piece; return (status, data) of each."""
    link, found = router.link(1), {}
    for place, (oid, block) in enumerate(blocks):

        def answer(_, header, payload, place=place):
            found[place] = header.status, bytes(payload)

        fields = {"offset": block * BLOCK, "span": BLOCK, **router.map.address(oid)}
        link.request(Op.READ, next_request(), answer, **fields)
    await wait_until(lambda: len(found) == len(blocks))
    return [found[place] for place in range(len(blocks))]


async def put_in_place(*nodes):
    """Wait until nodes read their blocks from files."""
    for node in nodes:
        if hasattr(node.store, "segments"):
            await ask(node.store.segments.settle)


def make_cold(node, monkeypatch):
    def cold(*_):
        raise BlockingIOError

    monkeypatch.setattr(node.store.directory.disk, "pread_nowait", cold)


async def test_reads_that_come_together_share_a_thread(tmp_path, monkeypatch):
    monkeypatch.setattr("sheepfs.turns.TURN_S", 60)
    async with static_cluster(tmp_path, 1) as (cluster, router):
        blocks = [bytes([n + 1]) * BLOCK for n in range(BATCH + 3)]
        await change(cluster, router, OID, b"".join(blocks), 0, V)
        node = cluster.nodes[1]
        await put_in_place(node)
        await read_together(router, [(OID, 0)])
        make_cold(node, monkeypatch)
        work, started = node.replica.local.disk, []
        start = work.start_read
        monkeypatch.setattr(work, "start_read", lambda *both: started.append(start(*both)))
        found = await read_together(router, [(OID, n) for n in range(len(blocks))])
        assert found == [(0, block) for block in blocks]
        assert len(started) == 2
        await wait_until(lambda: node.server.statistics()["held_bytes"] == 0)


@pytest.mark.parametrize("offset", [0, pytest.param(META_OFFSET, marks=pytest.mark.files_engine)])
async def test_damage_fails_only_its_own_read(tmp_path, monkeypatch, offset):
    async with static_cluster(tmp_path, 3) as (cluster, router):
        for oid in (OID, OTHER):
            await change(cluster, router, oid, b"a" * BLOCK, 0, V)
        node = cluster.nodes[1]
        await put_in_place(node)
        spot = Drive(node.path).spots(OID)[0]
        if offset:
            node.store.directory.files.drop(node.store.get(OID))
        Drive(node.path).flip(spot._replace(offset=spot.offset + offset))
        make_cold(node, monkeypatch)
        first, bad, last = await read_together(router, [(OTHER, 0), (OID, 0), (OTHER, 0)])
        assert first == last == (0, b"a" * BLOCK)
        assert bad[0] == Status.CORRUPT
        await wait_until(lambda: node.replica.counters.corrupt_blocks)


@pytest.mark.files_engine
async def test_a_closed_file_that_is_not_cached_is_read(tmp_path):
    async with static_cluster(tmp_path, 1) as (cluster, router):
        await change(cluster, router, OID, b"a" * BLOCK, 0, V)
        node = cluster.nodes[1]
        node.store.directory.files.drop(node.store.get(OID))
        evict(node.path / node.store.get(OID).path)
        assert await read_together(router, [(OID, 0), (OID, 1)]) == [
            (0, b"a" * BLOCK),
            (0, bytes(BLOCK)),
        ]


class Hinted(FaultyDisk):
    """Has a store with two full objects, and notes each hint as (first block, blocks)."""

    def __init__(self):
        super().__init__()
        self.hints, self.hinted_files = [], []
        self.store = open_store(self)
        for oid in (OID, OTHER):
            put(self.store, oid, 0, b"a" * OBJECT_SIZE, create=True)
        flush(self.store)
        parts = self.store.directory
        self.start = Prefetcher(self, parts.catalog, parts.files, parts.reader).start

    def prefetch(self, fd, length, offset, /):
        self.hints.append((offset // BLOCK, length // BLOCK))
        self.hinted_files.append(fd)


def test_scattered_reads_fetch_only_their_blocks():
    disk = Hinted()
    disk.start([(OID, block * BLOCK, BLOCK) for block in (0, 700, 5, 90)])
    assert disk.hints == [(0, 1), (700, 1), (5, 1), (90, 1)]


def test_a_stream_waits_for_the_disk_only_a_few_times():
    disk, missing = Hinted(), 0
    while missing < BLOCKS_PER_OBJECT:
        disk.start([(OID, missing * BLOCK, BLOCK)])
        missing = sum(disk.hints[-1])
    assert missing == BLOCKS_PER_OBJECT
    assert len(disk.hints) <= 5


def test_all_cold_tables_are_started_before_one_is_waited_for():
    disk = Hinted()
    for oid in (OID, OTHER):
        disk.store.directory.files.drop(disk.store.get(oid))
    disk.is_cold = True
    disk.start([(OID, 0, BLOCK), (OTHER, BLOCK, BLOCK)])
    assert disk.hints == [(BLOCKS_PER_OBJECT, META_SIZE // BLOCK)] * 2 + [(0, 1), (1, 1)]


def test_inherited_blocks_are_fetched_from_their_base():
    disk = Hinted()
    heir = data_object(make_layer(2, 2, 3), 0)
    put(disk.store, heir, BLOCK, b"b" * BLOCK, create=True, base=OID)
    disk.start([(heir, 0, 4 * BLOCK)])
    base, own = (disk.store.get(oid).file.fd for oid in (OID, heir))
    assert disk.hints == [(0, 1), (1, 1), (2, 2)]
    assert disk.hinted_files == [base, own, base]
