"""Writes that the kernel hands over together reach their volume as one batch."""

from __future__ import annotations

import errno
import os

from sheepfs.mount.protocol import Op
from unit.sheepfs.mount.tapped import burst, request, writing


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
