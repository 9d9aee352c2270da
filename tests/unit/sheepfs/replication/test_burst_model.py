"""Bursts of reads see every acknowledged change, from this host's segments or from far nodes."""

import random
from functools import partial

import trio

from fakes.static_cluster import static_cluster
from fakes.static_mount import StaticMount, StaticRecord
from fakes.waiting import DEADLINE_S
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.wire import Op
from storaged.replica.batched_reads import BatchedReads
from unit.sheepfs.replication.test_local_segments import polled
from unit.storaged.replica.cold_reads import put_in_place

SIZE = 6 * OBJECT_SIZE


def some_range(rng):
    """Return one around the border of two objects."""
    offset = rng.randrange(1, 6) * OBJECT_SIZE + rng.randrange(-40, 40) * BLOCK_SIZE
    return offset + rng.choice((0, 0, 0, 512)), rng.choice((*[BLOCK_SIZE] * 4, 512, 32 << 10))


async def burst(mount, reads, breaks):
    """Return the data of those that are not left to the general path."""
    found, open_keys, ended = {}, set(reads), trio.Event()

    def answer(served, left):
        found.update({key: bytes(data) for key, data in served.items()})
        for key in (*served, *left):
            open_keys.remove(key)
        if not open_keys:
            ended.set()

    mount.volume.read_many(reads, answer)
    for link in list(mount.router.links.values())[:breaks]:
        link.give_up()
    with trio.fail_after(DEADLINE_S):
        await ended.wait()
    return found


@polled
async def test_bursts_agree_with_a_model(tmp_path):
    rng, model, batched = random.Random(0), bytearray(SIZE), 0
    async with static_cluster(tmp_path) as (cluster, _):
        for node in cluster.nodes.values():
            meter = partial(getattr, node.server.traffic, "read")
            reads = BatchedReads(node.replica, meter, cluster.nursery)
            node.server.handlers[Op.READS] = reads.handle
        mount = StaticMount(cluster, StaticRecord(SIZE))
        await mount.start()
        for step in range(1, 200):
            offset, length = some_range(rng)
            if step % 50 == 0:
                await mount.snapshot()
            elif step % 20 == 0:
                await mount.flush()
                await put_in_place(*cluster.nodes.values())
            elif step % 7 == 0:
                await mount.volume.punch(offset, length)
                model[offset : offset + length] = bytes(length)
            else:
                model[offset : offset + length] = data = rng.randbytes(length)
                await mount.write_back(offset, data)
            ranges = dict(enumerate([(offset, length), *[some_range(rng) for _ in range(15)]]))
            found = await burst(mount, ranges, step % 45 == 0)
            batched += sum(map(any, found.values()))
            for key, (offset, length) in ranges.items():
                data = found.get(key) or await mount.read(offset, length)
                assert data == model[offset : offset + length]
    assert batched > 100
