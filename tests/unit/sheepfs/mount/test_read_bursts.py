"""Reads that arrive together are one batch, and each gets exactly one reply."""

import pytest
import trio

from fakes.waiting import wait_until
from sheepfs.mount import protocol
from sheepfs.mount.lanes import LARGE
from sheepfs.mount.protocol import Op
from sheepfs.volume.throttle import BURST_S, Throttle
from unit.sheepfs.mount.tapped import burst, request, writing


def read(unique, fh, size):
    return request(Op.READ, unique, fh, 0, bytes(size))[: protocol.WRITE_DATA]


async def test_each_read_of_a_batch_gets_its_own_reply(nursery, monkeypatch):
    async with writing(nursery, monkeypatch) as (tap, handle, replies):
        batches, fh = [], handle.fh
        handle.node.volume.read_many = lambda *both: batches.append(both)
        small = [read(unique, fh, 1) for unique in (4, 5, 6)]
        burst(tap, read(2, fh + 1, 1), read(3, fh, LARGE + 1), *small, read(7, fh + 1, 1))
        (reads, answer), (large, answer_large) = batches
        assert large == {3: (0, LARGE + 1)}
        answer_large({}, large)
        assert reads == dict.fromkeys((4, 5, 6), (0, 1))
        answer({4: b"a"}, [5])
        await wait_until(lambda: replies.keys() >= {2, 3, 4, 5, 7})
        with monkeypatch.context() as fenced:
            fenced.delitem(tap._requests._by_fh, fh)
            answer({6: b"a"}, [])
        assert sorted(unique for unique, code in replies.items() if code) == [2, 6, 7]
        assert handle.node.traffic.read.count == 3
        assert handle.node.lanes.reads.in_flight == handle.node.lanes.large_reads.in_flight == 0


async def test_a_lone_read_is_a_batch_too(nursery, monkeypatch):
    async with writing(nursery, monkeypatch) as (tap, handle, replies):
        handle.node.volume.read_many = lambda reads, answer: answer({2: b"batched"}, [])
        tap._replies.answered = tap._asked
        burst(tap, read(2, handle.fh, 7))
        assert replies == {2: 0}
        assert handle.node.traffic.read.bytes == 7


async def test_large_reads_share_turns_that_fit_a_narrow_window(nursery, monkeypatch):
    async with writing(nursery, monkeypatch) as (tap, handle, _):
        batches = []
        handle.node.volume.read_many = lambda reads, answer: batches.append(list(reads))
        sizes = enumerate([64 << 10] * 5 + [1 << 20] * 2, 2)
        burst(tap, *[read(unique, handle.fh, size) for unique, size in sizes])
        assert batches == [[2, 3, 4, 5], [6], [7], [8]]


@pytest.mark.parametrize("op", [Op.READ, Op.WRITE])
async def test_a_limit_admits_a_part_of_a_batch(nursery, monkeypatch, autojump_clock, op):
    async with writing(nursery, monkeypatch) as (tap, handle, replies):
        volume, sizes, name = handle.node.volume, [], f"{op.name.lower()}_many"
        many = getattr(volume, name)
        setattr(volume, name, lambda batch, *more: sizes.append(len(batch)) or many(batch, *more))
        volume.throttle = Throttle(nursery, round(2.5 / BURST_S), 0)
        await trio.sleep(1)
        burst(tap, *[request(op, unique, handle.fh, 0, b"a") for unique in range(2, 8)])
        assert sizes == [3]
        assert len(volume.throttle._waiting) == 3
        await wait_until(lambda: replies == dict.fromkeys(range(2, 8), 0))
