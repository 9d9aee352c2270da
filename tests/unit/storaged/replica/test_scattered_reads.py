"""A read of a scattered object keeps the drive's queue short, and pays for its requests."""

import os
from functools import partial

import pytest
import trio

from e2e.soak import slow
from fakes.static_cluster import PG_COUNT
from sheepfs.core.geometry import BLOCK_SIZE, pg_of
from sheepfs.core.traffic import Meter
from sheepfs.core.wire import READS_ROW, Op
from sheepfs.runtime.scheduler import REQUEST_COST
from storaged.net.disk_queues import DiskQueues
from storaged.replica.batched_reads import BatchedReads
from storaged.store.segments.files import MOST_RUNS
from storaged.store.waiting import ask
from unit.storaged.replica.cold_reads import make_cold, put_in_place
from unit.storaged.replica.test_segment_changes import holder_of, row
from unit.storaged.store.segments.rig import block, oid

NAMES = [oid(2, index) for index in range(2)]
BLOCKS = 3 * MOST_RUNS


async def scatter(holder):
    for n in range(BLOCKS):
        holder.write(*[row(name, n, offset=n * BLOCK_SIZE) for name in NAMES])
    assert not any(await holder.answers())
    await put_in_place(holder.node)
    for name in NAMES:
        await holder.node.store.table(name)  # This loads the index.


def watch_queue(node, monkeypatch):
    """Return a list that gets the length of the drive's queue after each hint."""
    queue, lengths = set(), []

    def hint(fd, length, offset):
        queue.add((fd, offset))
        lengths.append(len(queue))

    def pread(fd, length, offset):
        queue.discard((fd, offset))
        return os.pread(fd, length, offset)

    make_cold(node, monkeypatch)
    monkeypatch.setattr(node.store._segments._state.files, "_prefetch", hint)
    monkeypatch.setattr(node.directory.disk, "pread", pread)
    return lengths


@slow
async def test_scattered_reads_share_a_short_queue_and_pay_for_each_run(tmp_path, monkeypatch):
    async def read(name):
        place = {"oid": name, "pool": 3, "pg": pg_of(name, PG_COUNT), "span": BLOCKS * BLOCK_SIZE}
        _, data = await holder.link.call(Op.READ, b"", epoch=1, vdi=1, token=2, **place)
        assert data == b"".join([block(n + 1) for n in range(BLOCKS)])

    async with holder_of(tmp_path) as holder:
        await scatter(holder)
        lengths = watch_queue(holder.node, monkeypatch)
        scheduler = holder.node.replica.pacer.scheduler
        scheduler.rank = lambda party, now: scheduler.active.setdefault(party)  # No use fades.
        before = sum(party.used for party in scheduler.active)
        async with trio.open_nursery() as nursery:
            for name in NAMES:
                nursery.start_soon(read, name)
        assert max(lengths) == MOST_RUNS
        assert holder.node.store._segments._state.files.pacing is holder.node.replica.pacer
        used = sum(party.used for party in scheduler.active) - before
        assert round(used) >= len(NAMES) * BLOCKS * (REQUEST_COST + BLOCK_SIZE)


@slow
async def test_neither_small_reads_nor_readahead_are_paced(tmp_path, monkeypatch):
    async with holder_of(tmp_path) as holder:
        await scatter(holder)
        lengths = watch_queue(holder.node, monkeypatch)
        small = [(NAMES[0], n * BLOCK_SIZE, BLOCK_SIZE) for n in range(MOST_RUNS + 8)]
        read = partial(holder.node.store._segments.read, ahead=[(NAMES[0], 0, BLOCKS * BLOCK_SIZE)])
        assert await ask(read, small) == [block(n + 1) for n in range(len(small))]
        assert max(lengths) == len(lengths) == len(small) + MOST_RUNS


@slow
@pytest.mark.parametrize("op", [Op.READ, Op.READS])
async def test_a_cold_read_counts_as_its_requests_to_the_drive(tmp_path, monkeypatch, op):
    whole, size, turns, read_turn = oid(2, 9), 8 * BLOCK_SIZE, [], DiskQueues.read_turn

    def noting(queues, vdi, requests, size_bytes):
        turns.append((requests, size_bytes))
        return read_turn(queues, vdi, requests, size_bytes)

    async def cost_of_reading(name):
        before, pg = sum(party.used for party in scheduler.active), pg_of(name, PG_COUNT)
        call = partial(holder.link.call, op, epoch=1, vdi=1, token=2)
        if op == Op.READ:
            await call(b"", oid=name, pool=3, pg=pg, span=size)
        else:
            await call(b"".join(READS_ROW.pack(name, 3, pg, n * BLOCK_SIZE) for n in range(8)))
        return round(sum(party.used for party in scheduler.active) - before)

    async with holder_of(tmp_path) as holder:
        holder.write(*[row(whole, n, offset=n * BLOCK_SIZE) for n in range(8)])
        await scatter(holder)
        await holder.node.store.table(whole)
        make_cold(holder.node, monkeypatch)
        reads = BatchedReads(holder.node.replica, Meter, holder.node.cluster.nursery)
        holder.node.server.handlers[Op.READS] = reads.handle
        monkeypatch.setattr(DiskQueues, "read_turn", noting)
        scheduler = holder.node.replica.pacer.scheduler
        scheduler.rank = lambda party, now: scheduler.active.setdefault(party)  # No use fades.
        assert await cost_of_reading(whole) == REQUEST_COST + size
        assert await cost_of_reading(NAMES[0]) == 8 * REQUEST_COST + size
        assert turns == [(1, size), (8, size)]
