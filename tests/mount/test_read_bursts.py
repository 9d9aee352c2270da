"""Small reads that arrive together are one batch, and each gets exactly one reply."""

from fakes.waiting import wait_until
from mount.tapped import burst, request, writing
from sheepfs.mount import protocol
from sheepfs.mount.lanes import LARGE
from sheepfs.mount.protocol import Op


def read(unique, fh, size):
    return request(Op.READ, unique, fh, 0, bytes(size))[: protocol.WRITE_DATA]


async def test_each_read_of_a_batch_gets_its_own_reply(nursery, monkeypatch):
    async with writing(nursery, monkeypatch) as (tap, handle, replies):
        batches, fh = [], handle.fh
        handle.node.volume.read_many = lambda *both: batches.append(both)
        small = [read(unique, fh, 1) for unique in (4, 5, 6)]
        burst(tap, read(2, fh + 1, 1), read(3, fh, LARGE + 1), *small, read(7, fh + 1, 1))
        ((reads, answer),) = batches
        assert reads == dict.fromkeys((4, 5, 6), (0, 1))
        answer({4: b"a"}, [5])
        await wait_until(lambda: replies.keys() >= {2, 3, 4, 5, 7})
        with monkeypatch.context() as fenced:
            fenced.delitem(tap._requests._by_fh, fh)
            answer({6: b"a"}, [])
        assert sorted(unique for unique, code in replies.items() if code) == [2, 6, 7]
        assert handle.node.traffic.read.count == 3


async def test_a_lone_read_is_a_batch_too(nursery, monkeypatch):
    async with writing(nursery, monkeypatch) as (tap, handle, replies):
        handle.node.volume.read_many = lambda reads, answer: answer({2: b"batched"}, [])
        tap._replies.answered = tap._asked
        burst(tap, read(2, handle.fh, 7))
        assert replies == {2: 0}
        assert handle.node.traffic.read.bytes == 7


async def test_lone_reads_in_sequence_skip_the_batch(nursery, monkeypatch):
    async with writing(nursery, monkeypatch) as (tap, handle, replies):
        batched = []
        handle.node.volume.read_many = lambda reads, answer: batched.extend(reads)
        for unique, offset in (2, 0), (3, 1), (4, 9):
            tap._replies.answered = tap._asked
            burst(tap, request(Op.READ, unique, handle.fh, offset, b"a")[: protocol.WRITE_DATA])
        assert batched == [2, 4]
        await wait_until(lambda: 3 in replies)
