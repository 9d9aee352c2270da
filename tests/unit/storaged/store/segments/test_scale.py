"""What many waiting requests, many files and an aged drive cost."""

import pytest

from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.rows import NOTHING, Write
from storaged.store.segments.files import extents
from unit.storaged.store.segments.rig import MEDIUM, SMALL, Rig, block, oid
from unit.storaged.store.segments.test_hot_path import calls_of


def with_objects(count, blocks, sizes=MEDIUM):
    rig = Rig(sizes)
    rig.apply(*[Write(oid(1, n), 0, block(1) * blocks, 0, 1, NOTHING) for n in range(count)])
    rig.version = 1
    rig.used()
    return rig


def test_a_request_costs_the_same_however_many_wait():
    def calls_for_each(count):
        rig, replies = with_objects(1, 1, MEDIUM._replace(append=4, unplaced=4)), []

        def commit_all():
            for n in range(1, count + 1):
                rig.store.apply([Write(oid(1), 0, block(n), n, n + 1)], replies.extend)
                rig.store.flush(replies.append)
            rig.rest()

        calls = calls_of(commit_all)[0]
        assert replies == [None] * 2 * count
        return calls / count

    assert calls_for_each(400) < 1.3 * calls_for_each(50)


def test_waiting_batches_load_their_pages_at_the_same_time():
    rig, replies = with_objects(20, 8, MEDIUM._replace(delta=0)), []
    rig.restart()
    rig.disk.is_cold = True
    for n in range(20):
        rig.store.apply([Write(oid(1, n), 0, block(2), 1, 2)], replies.extend)
    for _ in range(2 * (rig.state.index.root.height + 2)):
        steps, rig.steps = rig.steps, []
        for step in steps:
            step()
    assert replies == [None] * 20


def test_rows_go_on_during_the_checkpoint_of_a_large_index():
    rig, replies = with_objects(500, 28, MEDIUM._replace(pool=256)), []
    # What 8 TB come to: each changed key has inner nodes of its own.
    rig.state.index.root = rig.state.index.root._replace(inner=10_000)
    assert rig.state.index.root.height == 2
    rig.call("settle")
    for n in range(400):
        rig.store.apply([Write(oid(1, n), 0, block(2), 1, 2)], replies.extend)
    assert len(rig.state.index.changes) >= len(replies) // 2


@pytest.mark.parametrize("has_syncfs", [True, False])
def test_many_segments_are_synced_together(has_syncfs):
    rig = with_objects(40, 60, MEDIUM._replace(segment=64, pool=512))
    rig.disk.has_reliable_syncfs = has_syncfs
    rig.apply(*[Write(oid(1, n), 0, block(2), 1, 2) for n in range(40)])
    for action in (rig.used, rig.restart):
        rig.disk.calls.clear()
        action()
        assert (rig.disk.calls.count("fdatasync") < 40) == has_syncfs
    assert {rig.read(oid(1, n), 0) for n in range(40)} == {block(2)}


def test_a_large_write_to_many_segments_is_durable_before_its_row():
    rig = Rig(MEDIUM._replace(segment=32, most_segments=256, pool=1024))
    rig.disk.calls.clear()
    rig.write(oid(1), 0, block(1) * 1024, NOTHING)
    rig.steps.pop(0)()
    assert rig.disk.calls[-2:] == ["syncfs", "fdatasync"]


def test_large_writes_that_wait_share_their_syncs():
    rig = Rig(MEDIUM._replace(large=8, append=8))
    rig.disk.calls.clear()
    for n in range(16):
        rig.write(oid(1, n), 0, block(1) * 8, NOTHING)
    rig.call("flush")
    assert rig.disk.calls.count("fdatasync") == 3


def thin_out(rig, name, blocks, step):
    for first in range(1, blocks, step):
        rig.write(name, first, (step - 1) * BLOCK_SIZE)
    rig.used()


def test_scattered_free_blocks_do_not_scatter_a_large_write():
    rig = with_objects(1, 256, MEDIUM._replace(pool=256, segment=1024))
    thin_out(rig, oid(1), 256, 2)
    rig.restart()
    rig.write(oid(2), 0, block(2) * 128, NOTHING)
    assert len(extents(rig.call("table", oid(2)).addresses[:128])) == 1


@pytest.mark.parametrize("most_segments", [7, 256])
def test_scattered_free_blocks_are_used_before_files_become_many(most_segments):
    rig = Rig(SMALL._replace(most_segments=most_segments))
    for n in range(30):
        rig.write(oid(1, n), 0, block(1) * 48, NOTHING)
        thin_out(rig, oid(1, n), 48, 6)
    most = 2 * (rig.used() + 48 + SMALL.pool) // SMALL.segment + 1
    assert len(rig.disk.paths("segments")) <= most
