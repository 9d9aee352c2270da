"""Python calls for each row; and the store on a real directory, with the daemon's threads."""

import sys
from contextlib import closing

import pytest
import trio

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.replica.diskwork import DiskWork
from storaged.store.direct_writer import DirectWriter
from storaged.store.disk import DiskHealth, FileDisk
from storaged.store.rows import NOTHING, Write
from storaged.store.segments import store
from unit.storaged.store.segments.rig import MEDIUM, Rig, audit, block, checked, oid

OBJECTS, BATCH = 256, 32


def calls_of(action):
    """Return the product's Python calls in the loop, and those beside it."""
    counts, is_beside = [0, 0], False

    def count(frame, event, _):
        nonlocal is_beside
        if frame.f_code.co_name == "work" and event in ("call", "return"):
            is_beside = event == "call"
        if event == "call" and frame.f_globals["__name__"].startswith(("storaged", "sheepfs")):
            counts[is_beside] += 1

    sys.setprofile(count)
    try:
        action()
    finally:
        sys.setprofile(None)
    return counts


@pytest.mark.parametrize("is_real", [False, True], ids=["fake", "real"])
def test_a_spread_write_takes_few_calls(is_real, tmp_path):
    rig = Rig(MEDIUM._replace(pool=4096), FileDisk(tmp_path) if is_real else FaultyDisk())
    names = [oid(1, index) for index in range(OBJECTS)]

    def write_to_each(first):
        for turn in range(4):
            rig.version += 1
            offset = (first + turn) * BLOCK_SIZE
            rows = [Write(name, offset, block(9), rig.version - 1, rig.version) for name in names]
            rig.rng.shuffle(rows)
            for at in range(0, OBJECTS, BATCH):
                rig.apply(*rows[at : at + BATCH])
                rig.rest()
        rig.call("settle")

    with closing(rig.store):
        rig.version = 1
        rig.apply(*[Write(name, 0, block(1) * 32, 0, 1, NOTHING) for name in names])
        rig.call("settle")
        over = [each / (4 * OBJECTS) for each in calls_of(lambda: write_to_each(0))]
        fresh = [each / (4 * OBJECTS) for each in calls_of(lambda: write_to_each(500))]
    print(f"calls in and beside the loop: overwrite {over}, first write {fresh}")
    assert over[0] <= 5
    assert fresh[0] <= 5
    assert max(over[1], fresh[1]) <= 1


async def call(operation, *arguments):
    send, receive = trio.open_memory_channel(1)
    operation(*arguments, send.send_nowait)
    return checked(await receive.receive())


async def test_commits_with_threads_and_direct_appends_are_replayed(tmp_path):
    sizes = MEDIUM._replace(log=128, pool=256, segment=256, append=16, large=8, delta=2)
    disk, work, direct = FileDisk(tmp_path), DiskWork(print), DirectWriter()
    store.create(disk, sizes)
    running = store.SegmentStore(disk, DiskHealth(), work, sizes, direct=direct)
    heard = []

    async def hear():
        while True:
            await trio.lowlevel.wait_readable(direct.fileno())
            heard.append(work.is_writing)
            running.hear()

    async def commit(name):
        for n in range(40):
            data = block(n + 1) * (1 if n % 9 < 8 else 8)
            row = Write(name, n * BLOCK_SIZE, data, n, n + 1, 0 if n else NOTHING)
            assert await call(running.apply, [row]) == [None]
            await call(running.flush)
            assert await call(running.read, [(name, row.offset, len(data))]) == [data]

    async with trio.open_nursery() as nursery:
        nursery.start_soon(hear)
        async with trio.open_nursery() as writers:
            for index in range(4):
                writers.start_soon(commit, oid(1, index))
        nursery.cancel_scope.cancel()
    assert heard or direct._fd < 0
    assert all(heard), "the watchdog would miss an append that hangs"
    await work.finish()
    direct.close()
    running.close()
    with closing(store.SegmentStore(disk, DiskHealth(), DiskWork(print), sizes)) as again:
        audit(again._state)
        found = await call(again.read, [(oid(1, index), 0, 40 * BLOCK_SIZE) for index in range(4)])
        assert found == [b"".join(map(block, range(1, 41)))] * 4
        assert await call(again.verify, oid(1)) == []
