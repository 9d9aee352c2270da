"""Large writes: their memory, their wait for the pool, and the masks of their addresses."""

import random
from functools import partial

import pytest

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.store.rows import NOTHING, Write
from storaged.store.segments.draft import Draft
from storaged.store.segments.masks import mask_of, pieces_of, runs_in
from storaged.store.segments.staging import ARENAS, LargeData, Staging
from storaged.store.waiting import NotReadyError
from unit.storaged.store.segments.rig import MEDIUM, Rig, block, oid


def test_an_arena_is_reused_only_when_its_last_view_is_gone():
    staging = Staging()
    views = [staging.take(OBJECT_SIZE)[:1] for _ in range(ARENAS)]
    assert staging.take(BLOCK_SIZE) is None
    del views[2]
    staging.take(OBJECT_SIZE)[0] = 1
    assert not any(view[0] for view in views)


def test_staged_data_goes_to_the_drive_in_the_order_of_its_addresses():
    large = LargeData()
    for addresses in ([5, 6], [1, 3, 2, 4], [7, 9]):
        staged = memoryview(b"".join(map(block, addresses)))
        blocks = {at: staged[n * BLOCK_SIZE :][:BLOCK_SIZE] for n, at in enumerate(addresses)}
        large.add(blocks, staged)
    large.add({10: block(10)}, None)
    assert b"".join(large.staged(1, 8)) == b"".join(map(block, range(1, 8)))
    assert not large.staged(9, 11)


@pytest.mark.parametrize("busy_arenas", [0, ARENAS])
def test_a_write_with_zeros_keeps_its_own_copy_until_it_is_stored(busy_arenas, monkeypatch):
    rig, data = Rig(MEDIUM), b"".join(block(n % 3 * n) for n in range(99))
    busy = [rig.state.staging.take(OBJECT_SIZE) for _ in range(busy_arenas)]
    monkeypatch.delattr(Draft, "store")  # The general planner.
    rig.store.now.change(Write(oid(1), 0, buffer := bytearray(data), 0, 1, NOTHING))
    buffer[:] = bytes(len(buffer))
    assert rig.read(oid(1), 0, 99) == data
    rig.call("flush")
    busy.clear()
    busy += [rig.state.staging.take(OBJECT_SIZE) for _ in range(ARENAS)]
    assert None not in busy
    rig.restart()
    assert rig.read(oid(1), 0, 99) == data
    assert rig.used() == 66


@pytest.mark.parametrize("is_full", [False, True])
def test_an_overwrite_passes_the_log_only_if_the_pool_cannot_be_refilled(is_full):
    rig, accepted = Rig(MEDIUM._replace(pool=256)), []
    rig.write(oid(1), 0, block(1) * 100, NOTHING)
    rig.used()
    if is_full:
        space = rig.disk.space()._replace(free=0)
        rig.disk.space = lambda: space

    def change(row, error=None):
        try:
            accepted.append(error or rig.store.now.change(row))
        except NotReadyError as cause:
            cause.prepare(partial(change, row))

    for index in (1, 2):
        change(Write(oid(1, index), 0, block(1) * 100, 0, 1, NOTHING))
    before = rig.store.position
    change(Write(oid(1), 0, block(2) * 100, 1, 2))
    assert accepted == [None] * 2
    rig.rest()
    assert accepted == [None] * 3
    rig.call("flush")
    assert (rig.store.position - before > 100) == is_full
    assert rig.read(oid(1), 0, 100) == block(2) * 100


def test_masks_agree_with_sets():
    rng = random.Random(1)
    for _ in range(300):
        runs = [sorted(rng.sample(range(64, 129), 2)) for _ in range(rng.randrange(4))]
        addresses = sorted({at for run in runs for at in range(*run)})
        assert (mask := mask_of(runs, 64)) == sum(1 << at - 64 for at in addresses)
        assert [at for run in runs_in(mask, 64) for at in run] == addresses
        assert pieces_of(runs, 64, 8) == sum({1 << at % 64 // 8 for at in addresses})
