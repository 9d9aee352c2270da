"""Writes that the kernel hands over together reach their volume as one batch."""

from __future__ import annotations

import errno
import os
from contextlib import asynccontextmanager

from fakes.waiting import wait_until
from mount.test_interrupts import tap_with_a_disk
from sheepfs.mount import protocol
from sheepfs.mount.protocol import Op


def request(op, unique, fh, offset=0, data=b"", flags=0):
    body = protocol.TRANSFER.pack(fh, offset, len(data), 0, 0, flags, 0) + data
    return protocol.IN_HEADER.pack(protocol.IN_HEADER_SIZE + len(body), op, unique, *[0] * 6) + body


def burst(tap, *requests):
    for each in requests:
        tap._socket.send(each)  # Here it is the other end of the tap's device.
    with open(tap._device, "rb", 0, closefd=False) as device:
        assert tap._read(device.readinto, memoryview(bytearray(4096)))


@asynccontextmanager
async def writing(nursery, monkeypatch):
    """Return a tap, a file that holds its disk, and the replies: number -> errno."""
    async with tap_with_a_disk(nursery) as (tap, handles, vdi):
        replies = {}

        def note(*messages):
            for message in messages:
                _, code, unique = protocol.OUT_HEADER.unpack_from(message)
                assert unique not in replies
                replies[unique] = -code

        monkeypatch.setattr(tap._replies, "_write", note)
        monkeypatch.setattr(tap._replies, "send", lambda parts: note(parts[0]))
        handle = await handles.open(vdi, os.O_RDWR)
        burst(tap, request(Op.WRITE, 1, handle.fh, 0, b"a"))
        await wait_until(lambda: replies)
        assert replies.pop(1) == 0
        yield tap, handle, replies


async def test_each_write_of_a_batch_gets_its_own_reply(nursery, monkeypatch):
    async with writing(nursery, monkeypatch) as (tap, handle, replies):
        node, batches, later = handle.node, [], []

        def write_many(offsets, data, done):
            batches.append(dict(zip(offsets, data, strict=True)))
            later.append(done)
            done(0, 2, 0)

        monkeypatch.setattr(node.volume, "write_many", write_many, raising=False)
        changes = node.holder.changes
        writes = [request(Op.WRITE, n, handle.fh, n, b"x" * n) for n in (2, 3, 4, 5)]
        first = request(Op.WRITE, 7, handle.fh + 1, 0, b"x")
        burst(tap, first, *writes, request(Op.WRITE, 6, handle.fh + 1, 0, b"x"))
        assert batches == [{n: b"x" * n for n in (2, 3, 4, 5)}]
        assert all(map(replies.pop, (6, 7))), "no such file is open"
        assert (replies, node.holder.in_flight) == ({2: 0, 3: 0}, 2)
        later[0](2, 3, errno.ENOSPC)
        later[0](3, 4, 0)
        assert replies == {2: 0, 3: 0, 4: errno.ENOSPC, 5: 0}
        assert (node.holder.in_flight, node.holder.changes - changes) == (0, 4)
        assert (node.traffic.write.bytes, tap._requests.data_bytes) == (1 + 2 + 3 + 5, 0)


async def test_no_other_change_overtakes_gathered_writes(nursery, monkeypatch):
    async with writing(nursery, monkeypatch) as (tap, handle, _):
        started, fh = {}, handle.fh
        with monkeypatch.context() as patch:
            volume = handle.node.volume
            patch.setattr(volume, "write", lambda at, data, done: started.update({data: done}))
            patch.setattr(volume, "flush", lambda done: started.update(flush=done))
            burst(
                tap,
                request(Op.WRITE, 2, fh, 0, b"b"),
                request(Op.WRITE, 3, fh, 0, b"c", os.O_DSYNC),
                request(Op.WRITE, 4, fh, 0, b"d"),
                request(Op.FSYNC, 5, fh),
            )
        assert list(started) == [b"b", b"c", b"d", "flush"]
        for done in started.values():
            done(0)
