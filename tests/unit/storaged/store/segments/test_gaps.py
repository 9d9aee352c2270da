"""Room goes back in whole pieces, small writes fill the gaps, and compaction merges them."""

import os
import subprocess
from collections import Counter
from contextlib import suppress
from itertools import count
from unittest.mock import Mock

import pytest

from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.runs import set_bits
from storaged.store.disk import FileDisk
from storaged.store.reserve import SpaceGuard
from storaged.store.rows import NOTHING
from storaged.store.segments import compaction, relocation, space
from storaged.store.segments.files import extents
from storaged.store.segments.masks import Runs
from unit.storaged.store.segments.model import Story
from unit.storaged.store.segments.rig import MEDIUM, Rig, block, oid

SIZES = MEDIUM._replace(pool=256, segment=1024, large=8)
PIECE, BLOCKS, OBJECTS = 32, 128, 16


def filled(objects=OBJECTS, blocks=BLOCKS, sizes=SIZES):
    rig = Rig(sizes)
    for n in range(objects):
        rig.write(oid(1, n), 0, block(n + 1) * blocks, NOTHING)
    rig.used()
    rig.disk.punch = Mock(wraps=rig.disk.punch)
    return rig


def thinned(step=8, objects=OBJECTS):
    rig = filled(objects)
    for n in range(objects):
        for first in range(0, BLOCKS, step):
            rig.write(oid(1, n), first, BLOCK_SIZE)
    rig.used()
    return rig


def addresses(rig, name):
    return list(filter(None, rig.call("table", name).addresses))


def free(rig):
    return rig.store.usage().free // BLOCK_SIZE


def idle(rig):
    for _ in range(1000):
        has_work = rig.store.tick()
        rig.rest()
        if not has_work:
            return
    raise AssertionError("the store does not come to rest")


def test_only_whole_pieces_are_punched_and_the_pool_of_gaps_keeps_none_back():
    rig = thinned()
    assert rig.state.data.gap_pool
    assert not rig.disk.punch.called
    for n in range(OBJECTS):
        rig.delete(oid(1, n))
    rig.used()
    bounds = [at for call in rig.disk.punch.mock_calls for at in call.args[1:]]
    assert {at % (PIECE * BLOCK_SIZE) for at in bounds} == {0}
    assert rig.state.data.unused <= SIZES.pool + PIECE * (2 + len(rig.disk.paths("segments")))


def test_small_writes_fill_gaps_unless_these_would_scatter_them():
    rig = thinned()
    end = max(addresses(rig, oid(1, OBJECTS - 1)))
    for blocks in 1, 6, 16:
        rig.write(oid(2, blocks), 0, block(1) * blocks, NOTHING)
        ((start, _),) = extents(addresses(rig, oid(2, blocks)))
        assert (start < end) == (blocks == 1)


@pytest.mark.parametrize("blocks", [3, 50])
@pytest.mark.parametrize("steps", [0, 30])
def test_all_room_that_is_reported_can_be_written_also_during_compaction(blocks, steps):
    rig = thinned(step=2)
    rig.restart()
    rig.disk.fill(SIZES.reserve * BLOCK_SIZE)
    before, promised = rig.used(), free(rig)
    assert promised >= OBJECTS * BLOCKS // 2 + SIZES.pool
    for _ in range(steps):
        if not rig.state.data.vacating:
            rig.store.tick()
            rig.rest()
    assert bool(rig.state.data.vacating) == bool(steps)
    with suppress(NoSpaceError):
        for n in count():
            index, row = divmod(n, 1000 // blocks)
            rig.write(oid(2, index), row * blocks, block(1) * blocks, 0 if row else NOTHING)
    assert promised - blocks < rig.used() - before <= promised


def test_checkpoints_go_on_between_the_punches_of_a_large_deletion(monkeypatch):
    monkeypatch.setattr(space, "_MOST_CALLS", 2)
    rig = filled(64, 2 * PIECE, SIZES._replace(pool=2048))
    for n in range(0, 64, 2):
        rig.delete(oid(1, n))
    rig.call("settle")
    rig.write(oid(1, 1), 0, block(7))
    rig.call("settle")
    assert rig.disk.punch.call_count < 12
    rig.rest()
    assert rig.disk.punch.call_count >= 24


def test_gaps_go_back_to_the_file_system_when_something_else_has_taken_its_room():
    rig = thinned()
    for n in range(OBJECTS):
        rig.write(oid(2, n), 1, block(99), oid(1, n))
    names = [oid(serial, n) for serial in (1, 2) for n in range(OBJECTS)]
    before = rig.used(), [rig.read(name, 1, 7) for name in names]
    idle(rig)
    assert not rig.disk.punch.called
    rig.disk.fill(SIZES.reserve * BLOCK_SIZE)
    rig.store.watch(wake := Mock(), lambda heir: None)
    rig.store.compact_if_short()
    assert wake.called
    idle(rig)
    assert rig.state.data.room() >= PIECE
    assert (rig.used(), [rig.read(name, 1, 7) for name in names]) == before


def test_compaction_comes_to_rest_if_nothing_can_move(monkeypatch):
    monkeypatch.setattr(relocation, "plan", plan := Mock())
    idle(rig := thinned(step=2))
    assert plan.called
    assert not rig.store.tick()


def leave_only_the_reserve(rig):
    rig.disk.fill(SIZES.reserve * BLOCK_SIZE)
    rig.store.compact_if_short()


def begin_batch(rig):
    while not rig.state.data.vacating:
        assert rig.store.tick()
        rig.rest()


def test_a_batch_leaves_most_long_runs_to_large_writes():
    rig = thinned(step=4, objects=32)
    rig.disk.fill((SIZES.reserve + 8 * PIECE) * BLOCK_SIZE)
    rig.store.compact_if_short()
    begin_batch(rig)
    pieces = sum(map(len, rig.state.data.vacating.values()))
    assert pieces * PIECE <= (8 * PIECE + SIZES.pool) // 4


def test_data_that_is_newer_than_the_checkpoint_is_not_taken_for_gaps():
    rig = filled(objects=1)
    rig.write(oid(2, 0), 0, block(1) * 2 * PIECE, NOTHING)
    assert rig.state.taken
    piece = addresses(rig, oid(2, 0))[PIECE] & -PIECE
    assert dict(rig.state.data.gaps_by_piece(0))[piece] == 0


def test_a_batch_that_clients_interrupt_is_tried_again_later():
    rig = thinned(step=2)
    rig.restart()
    leave_only_the_reserve(rig)
    begin_batch(rig)
    names = []
    while rig.state.data.vacating:
        names.append(oid(2, len(names)))
        rig.write(names[-1], 0, block(1) * 16, NOTHING)
    for name in names:
        rig.delete(name)
    rig.used()
    idle(rig)
    before = rig.state.data.room()
    rig.store.compact_if_short()
    idle(rig)
    assert rig.state.data.room() >= before + 4 * PIECE


def test_other_pieces_are_tried_after_a_batch_that_could_not_move(monkeypatch):
    rig = thinned(step=2)
    leave_only_the_reserve(rig)
    begin_batch(rig)
    with monkeypatch.context() as patch:
        patch.setattr(relocation, "plan", Mock())
        while rig.state.data.vacating:
            rig.store.tick()
            rig.rest()
    idle(rig)
    assert rig.state.data.room() >= 4 * PIECE


def test_a_batch_ends_only_when_its_pieces_are_punched(monkeypatch):
    finish, is_punching = compaction.Compaction._finish, []

    def watched(self):
        yield from finish(self)
        is_punching.append(rig.state.data.has_surplus)

    monkeypatch.setattr(compaction.Compaction, "_finish", watched)
    monkeypatch.setattr(space, "_MOST_CALLS", 1)
    monkeypatch.setattr(space, "_MOST_PUNCHED", 1)
    rig = thinned(step=2)
    leave_only_the_reserve(rig)
    idle(rig)
    assert set(is_punching) == {False}


def test_a_full_file_system_gets_the_gaps_of_nearly_full_pieces():
    rig = thinned(step=32, objects=64)
    leave_only_the_reserve(rig)
    idle(rig)
    assert rig.state.data.room() > 0


def test_batches_of_fragments_are_bounded_by_memory_and_reach_all_files(monkeypatch):
    monkeypatch.setattr(compaction, "_MOST_RUNS", 4000)
    state = Mock(sizes=SIZES)
    state.files.layout = lambda _: [(zone, zone + 1, zone) for zone in (1, 2, 3)]
    survey, files = compaction._Survey(state, 1), set(range(2000))
    for index in files:
        survey.add(index)
    assert [survey.take_lowest(1 << 30) for _ in range(2)] == [({1, 2}, files), ({3}, files)]


def test_merging_takes_few_walks_and_its_surveys_hold_up_no_write(monkeypatch):
    def fragments(_, index):
        assert not list(rig.state.tasks.after_reads())
        return [(at, at + 1, 1 + at) for at in range(100, 400)]

    monkeypatch.setattr(compaction, "_MOST_RUNS", 8)
    monkeypatch.setattr(compaction, "_MOST_MERGES", 2)
    monkeypatch.setattr(compaction._Survey, "_fragments", fragments)
    (rig := filled()).restart()
    rig.state.data.vacate = Mock(wraps=rig.state.data.vacate)
    idle(rig)
    assert rig.state.data.vacate.call_count == 2


def test_only_the_damaged_block_of_a_page_stays():
    rig = filled(1)
    before = addresses(rig, oid(1))
    rig.state.files.write({before[5]: block(666)})
    mover = rig.store._defragmenter._compaction
    mover._steps = mover._vacate({0: Runs(extents(before))}, are_fragments=False)
    idle(rig)
    assert set(before) & set(addresses(rig, oid(1))) == {before[5]}
    assert rig.call("verify", oid(1)) == [5]


def test_files_with_many_extents_are_counted_one_at_a_time():
    rig = thinned()
    data, files = rig.state.data, rig.state.files
    files.layout = Mock(side_effect=lambda index, real=files.layout: real(index) * 10_000)
    data.find_leftovers()
    assert files.layout.call_count == 1
    assert rig.store.gap_bytes() == 0, "an estimate promises no room"
    rig.used()
    assert rig.store.gap_bytes() > 0


def test_a_stop_leaves_the_punches_to_the_next_start(monkeypatch):
    monkeypatch.setattr(space, "_MOST_CALLS", 2)
    rig = filled(64, 2 * PIECE, SIZES._replace(pool=2048))
    for n in range(0, 64, 2):
        rig.delete(oid(1, n))
    rig.rest()
    rig.store.stop()
    assert rig.disk.punch.call_count <= 2
    left = rig.state.data.gaps
    rig.restart()
    rig.used()
    assert rig.state.data.gaps < left / 2


@pytest.mark.parametrize(
    ("free_blocks", "copies_on_write", "has_room"),
    [(64, False, True), (64, True, False), (16, False, False)],
)
def test_gaps_allow_early_acknowledgements_where_safe(free_blocks, copies_on_write, has_room):
    (disk := Rig().disk).fill(free_blocks * BLOCK_SIZE)
    guard = SpaceGuard(disk, 64 * BLOCK_SIZE)
    guard.gap_bytes, guard.copies_on_write = lambda: 1 << 30, copies_on_write
    guard.look()
    assert guard.has_room == has_room
    with pytest.raises(NoSpaceError):
        guard.check(BLOCK_SIZE)  # As for a shard.
    assert guard.has_room == has_room


def test_vacating_any_blocks_survives_crashes(monkeypatch):
    class Vacating(Story):
        def act(self):
            compaction, state = self.rig.store._defragmenter._compaction, self.rig.state
            if not compaction._steps:
                files = range(len(state.data.bitmaps))
                masks = {index: self.rng.getrandbits(state.files.span) for index in files}
                batch = {index: Runs(extents(set_bits(mask))) for index, mask in masks.items()}
                compaction._steps = compaction._vacate(batch, are_fragments=True)
            self.rig.store.tick()
            super().act()
            if self.rng.random() < 0.5:
                self.rig.rest()

    def counted(draft, row, plan=relocation.plan):
        plan(draft, row)
        moved[row.vacates] += len(draft.bypassing)

    moved = Counter()
    monkeypatch.setattr(relocation, "plan", counted)
    for seed in range(int(os.environ.get("SHEEPFS_SEGMENT_SEEDS", "36")) // 6):
        story = Vacating(seed)
        story.rig.sizes = story.rig.sizes._replace(pool=max(64, story.rig.sizes.pool))
        story.rig.restart()
        story.run()
    assert moved[True]


def test_a_start_allocates_what_a_sparse_copy_left_out(tmp_path):
    def allocated(root):
        files = [path for path in root.rglob("*") if path.is_file()]
        return {str(path.relative_to(root)): path.stat().st_blocks // 8 for path in files}

    (old := tmp_path / "old").mkdir()
    rig = Rig(MEDIUM._replace(segment=1 << 18, most_segments=4096), FileDisk(old))
    rig.write(oid(1), 0, block(1) * 100, NOTHING)
    rig.write(oid(1), 0, block(2))
    rig.call("flush")
    rig.store.close()
    subprocess.run(
        ["cp", "-r", "--sparse=always", "--reflink=never", old, tmp_path / "new"], check=True
    )
    assert sum(allocated(tmp_path / "new").values()) < 200
    rig.disk = FileDisk(tmp_path / "new")
    rig.open()
    for name, blocks in allocated(tmp_path / "new").items():
        assert blocks >= (old / name).stat().st_size // BLOCK_SIZE, name
    assert rig.read(oid(1), 0, 2) == block(2) + block(1)
    rig.store.close()
