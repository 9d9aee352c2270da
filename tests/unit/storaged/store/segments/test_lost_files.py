"""A start without a whole file (docs/internals/segments.md#lost-files)."""

import errno
from unittest.mock import patch

import pytest

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from sim.directories import copy_of, put_file, remove_file
from storaged.store.rows import NOTHING, Repair
from storaged.store.segments.files import Files
from storaged.store.superblock import LOST_LOG
from unit.storaged.store.segments.rig import SMALL, Rig, block, oid
from unit.storaged.store.segments.test_damage import written

A, B = oid(1), oid(2)
HOWS = "missing", "empty", "short", "stale"


@pytest.fixture
def rig():
    """A in a checkpoint, which `earlier` lacks."""
    rig = Rig()
    rig.earlier = copy_of(rig.disk)
    rig.write(A, 0, block(1) * 10, NOTHING)
    rig.used()
    return rig


def lose(rig, path, how):
    rig.disk.kill()
    if how == "missing":
        remove_file(rig.disk, path)
    elif how == "short":
        rig.disk.truncate(fd := rig.disk.open(path), 4 * BLOCK_SIZE)
        rig.disk.fdatasync(fd)
    else:
        put_file(rig.disk, path, rig.earlier if how == "stale" else None)


def losses(rig):
    found = set()
    rig.disk.kill()
    rig.open(on_loss=lambda part, _: found.add(part))
    return found


def commit(rig):
    rig.write(B, 0, block(2), NOTHING)
    rig.call("flush")


def idle(rig):
    for _ in range(2):
        rig.store.tick()
        rig.rest()


@pytest.mark.parametrize("how", HOWS)
def test_a_lost_segment_costs_its_blocks_and_gives_none_a_second_owner(rig, how):
    commit(rig)
    lose(rig, "segments/0", how)
    assert (losses(rig), losses(rig)) == ({"segments/0"}, set())
    assert rig.call("verify", A) == [*range(10)]
    rig.write(B, 1, block(2) * 40)
    rig.apply(Repair(A, 1, dict.fromkeys(range(10), block(1))))
    rig.call("settle")
    rig.restart()
    assert rig.read(A, 0, 10) + rig.read(B, 0, 41) == block(1) * 10 + block(2) * 41


def test_segments_that_only_the_log_names_are_made_again():
    rig = Rig()
    commit(rig)
    for path in rig.disk.paths("segments"):
        lose(rig, path, "missing")
    assert losses(rig) == {"segments/0"}
    assert rig.read(B, 0) == block(2)


@pytest.mark.parametrize("how", HOWS)
@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_lost_log_leaves_the_checkpoint_which_has_all_after_a_stop(rig, how, is_stopped):
    commit(rig)
    if is_stopped:
        rig.rest()
        rig.store.stop()
    lose(rig, "log", how)
    assert (losses(rig), losses(rig)) == (set() if is_stopped else {LOST_LOG}, set())
    assert rig.read(A, 0) == block(1)
    assert rig.used() == 10 + is_stopped


def test_a_stop_takes_its_checkpoint_although_a_read_has_not_ended(rig):
    commit(rig)
    rig.rest()
    rig.store.pin()
    rig.store.stop()
    lose(rig, "log", "missing")
    assert losses(rig) == set()
    assert rig.read(B, 0) == block(2)


@pytest.mark.parametrize("path", ["log", "segments/0"])
def test_a_loss_that_was_not_recorded_is_found_again(rig, path):
    lose(rig, path, "missing")
    with pytest.raises(CorruptError):
        rig.open()
    assert losses(rig)


@pytest.mark.parametrize("blocks", [1, SMALL.large])
def test_a_log_that_goes_back_within_a_checkpoint_is_noticed(rig, blocks):
    rig.earlier = copy_of(rig.disk)
    rig.write(A, 0, block(2) * blocks)
    idle(rig)
    lose(rig, "log", "stale")
    assert losses(rig) == {LOST_LOG}


def test_an_unreadable_last_header_is_noticed(rig):
    head = rig.store._journal.head
    commit(rig)
    for position in head, head + 1:
        rig.disk.make_unreadable("log", position * BLOCK_SIZE)
    assert losses(rig) == {LOST_LOG}


def test_a_flipped_bit_does_not_undo_the_last_flush(rig):
    commit(rig)
    ((path, offset),) = [spot for *spot, data in written(rig.disk) if data == block(2)]
    rig.disk.rot(path, offset + 77)
    rig.restart()
    assert rig.read(B, 0) == block(2)


def test_stale_manifests_do_not_pass_for_a_lost_log(rig):
    rig.restart()
    commit(rig)
    rig.restart()
    for path in "manifest", "manifest.second":
        lose(rig, path, "stale")
    with pytest.raises(CorruptError, match="manifests are older"):
        losses(rig)


@pytest.mark.parametrize("how", HOWS[:3])
def test_a_table_file_is_restored_before_its_twin_is_lost(rig, how):
    for path in "tables/0.second", "tables/0":
        lose(rig, path, how)
        assert not losses(rig)
    assert rig.read(A, 0, 10) == block(1) * 10


def test_an_allocation_without_memory_is_repeated(rig):
    with patch.object(Files, "allocate", side_effect=OSError(errno.ENOMEM, "")) as allocate:
        rig.write(B, 0, block(2) * 40, NOTHING)
        rig.used()
    assert allocate.called
    rig.write(B, 40, block(2) * 40)
    assert rig.used() == 90


def test_a_torn_append_that_lacks_one_bit_is_whole(rig):
    head = rig.store._journal.head
    rig.write(A, 0, data := b"\1".ljust(BLOCK_SIZE, b"\0") + block(2))
    rig.call("flush")
    rig.disk.replace_block("log", head + 2, block(0))
    torn_twice = copy_of(rig.disk)
    torn_twice.replace_block("log", head + 3, block(0))
    for disk, expected in (rig.disk, data), (torn_twice, block(1) * 2):
        rig.disk = disk
        assert not losses(rig)
        assert rig.read(A, 0, 2) == expected
