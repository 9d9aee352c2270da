"""A full drive (S7), and what churn leaves on the drive and in memory."""

import errno
import gc
import random
from itertools import count
from unittest.mock import Mock

import pytest

from e2e.soak import slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import DiskHealth, FileDisk
from storaged.store.rows import NOTHING, Write
from storaged.store.segments import strings
from storaged.store.segments.files import Files
from storaged.store.segments.tree import Rewrite, Root, find
from unit.storaged.store.segments.rig import SMALL, Rig, block, oid, walk


def fill(rig, data):
    for index in count():
        try:
            rig.write(oid(1, index), 0, data, NOTHING)
        except NoSpaceError:
            return index


def test_a_full_drive_takes_overwrites_discards_and_deletions_and_starts():
    rig = Rig()
    rig.disk.fill(200 * BLOCK_SIZE)
    objects = fill(rig, block(1) * 8)
    assert objects >= 15
    rig.disk.fill(0)
    for index in range(objects):
        rig.write(oid(1, index), 0, block(2) * 8)
    rig.write(oid(1), 0, BLOCK_SIZE)
    rig.call("flush")
    rig.disk.power_cut(rig.rng)
    rig.disk.fill(0)
    rig.open()
    for index in range(objects):
        assert rig.read(oid(1, index), 1, 7) == block(2) * 7
        rig.delete(oid(1, index))
    assert fill(rig, block(3) * 8) >= objects - 1 - SMALL.reserve // 8
    rig.used()


@pytest.mark.parametrize("left", [0, 1, 5, 9, 33, 38])
def test_what_was_accepted_is_kept_when_another_program_fills_the_drive(left):
    rig = Rig(SMALL._replace(reserve=0), seed=left)
    rig.disk.fill(left * BLOCK_SIZE)
    objects = fill(rig, block(1) * 3)
    rig.disk.fill(0)
    rig.call("flush")
    rig.restart()
    assert rig.used() == 3 * objects >= 63


def test_a_real_directory_replays_and_deletes_when_every_allocation_fails(tmp_path, monkeypatch):
    rig = Rig(disk=FileDisk(tmp_path))
    rig.write(oid(1), 0, block(1) * 8, NOTHING)
    rig.call("flush")
    rig.store.close()
    monkeypatch.setattr("os.posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    rig.open()
    assert rig.read(oid(1), 7) == block(1)
    rig.delete(oid(1))
    assert rig.used() == 0
    rig.store.close()


def test_deletions_go_on_when_records_have_filled_the_drive():
    rig = Rig()
    rig.write(oid(2), 0, block(1) * 8, NOTHING)
    rig.write(oid(3), 0, block(2), oid(2))
    rig.disk.fill(0)
    objects = fill(rig, b"")
    rig.write(oid(3), 0, block(3))
    for name in (oid(2), oid(3), *(oid(1, index) for index in range(objects))):
        rig.delete(name)
    assert rig.used() == rig.store.usage().tables == 0


def test_the_reserve_goes_only_to_rows_that_may_borrow_and_only_up_to_their_share():
    rig = Rig()
    rig.disk.fill(SMALL.reserve * BLOCK_SIZE)
    rig.write(oid(1), 0, block(1) * SMALL.pool, NOTHING)

    def accepted(first, counts, borrow):
        rows = [
            Write(oid(2, n), 0, block(2) * k, 0, 1, NOTHING) for n, k in enumerate(counts, first)
        ]
        return [
            not isinstance(each, NoSpaceError) for each in rig.call("apply", rows, borrow=borrow)
        ]

    rig.used()
    rig.disk.fill(SMALL.reserve * BLOCK_SIZE)
    assert accepted(0, [17, 8, 2, 7], 1 / 2) == [False, True, True, False]
    assert accepted(4, [1], 0) == [False]
    assert accepted(5, [7], 7 / 8) == [True]
    assert accepted(6, [1], 0) == [False]
    rig.call("flush")
    rig.restart()
    assert rig.used() == SMALL.pool + 17


def test_writers_wait_for_a_slow_drive():
    rig, replies = Rig(), []
    rows = [
        Write(oid(1), n * BLOCK_SIZE, block(1), n, n + 1, 0 if n else NOTHING) for n in range(99)
    ]
    rig.store.apply(rows, replies.append)
    assert not replies
    assert len(rig.state.cache.unwritten) <= SMALL.unplaced + SMALL.append
    rig.rest()
    assert replies == [[None] * 99]


def held_by(rig):
    """Return how many things the store refers to, without the disk and code."""
    seen, todo, total = {id(rig), id(rig.disk)}, [rig.store], 0
    while todo:
        total += 1
        if id(each := todo.pop()) not in seen and not callable(each):
            seen.add(id(each))
            todo += gc.get_referents(each)
    return total


def test_a_year_of_daily_snapshots_grows_neither_on_the_drive_nor_in_memory():
    rig, quarters = Rig(SMALL._replace(pool=128)), []
    rig.write(oid(1), 160, block(1) * 20, NOTHING)
    for day in range(2, 366):
        rig.write(oid(day), 0, b"", oid(day - 1))
        for number in rig.rng.sample(range(160, 180), 4):
            rig.write(oid(day), number, block(day))
        if day > 7:
            rig.delete(oid(day - 7))
        rig.store.tick()
        rig.rest()
        if day % 91 == 0:
            assert rig.used() == 20 + 6 * 4
            quarters.append((rig.disk._used(), held_by(rig)))
    for first, *later in zip(*quarters, strict=True):
        assert max(later) <= 1.05 * first


def test_crashes_leave_no_room_behind():
    rig = Rig()
    rig.write(oid(1), 0, block(1) * 60, NOTHING)
    rig.write(oid(2), 0, block(1) * 60, NOTHING)
    rig.delete(oid(1))
    rig.call("flush")
    rig.rest()
    rig.restart()
    paths = rig.disk.paths("segments")
    assert sum(len(rig.disk.blocks_of(path)) - 4 for path in paths) == 60 + SMALL.pool + 4
    assert rig.state.data.gaps == 4, "they share a piece with a file's bitmaps"


@slow
@pytest.mark.parametrize("seed", range(3))
def test_the_tree_keeps_within_its_reserved_pages_and_shrinks_again(seed):
    rng, files = random.Random(seed), Files(FaultyDisk(), DiskHealth(), 1 << 20)
    files.disk.mkdir("segments")
    files.open_segment(0, create=True)
    root, model, used, addresses, heights = Root(), {}, set(), count(1), set()
    for turn in count():
        size = rng.choice([1, 3, 40, 200])
        changes = dict.fromkeys(rng.sample(sorted(model), min(len(model), size // 2)), b"")
        for _ in range(size if turn < 30 else 0):
            changes[rng.randbytes(25)] = bytes(rng.choice([1, 300, 900, 3800]))
        for key in rng.sample(sorted(model), min(len(model), 20)):
            changes.setdefault(key, bytes(min(3800, len(model[key]) + rng.choice([0, 26, 500]))))
        rewrite = Rewrite(files, [next(addresses) for _ in range(root.pages_for(len(changes)))])
        root = rewrite.apply(root, sorted(changes.items()))
        model = {key: value for key, value in (model | changes).items() if value}
        used = used.union(rewrite.taken).difference(rewrite.freed)
        pages, items = walk(files, root)
        assert (set(pages), dict(items)) == (used, model)
        assert len(pages) <= 4 + 3 * sum(33 + len(each) for each in model.values()) // BLOCK_SIZE
        heights.add(root.height)
        if not model:
            break
    assert 2 in heights


def test_a_key_is_not_found_across_two_others_or_in_a_value():
    leaf = strings.join([b"ab", b"ac", b"ba", b"1", b"zz", b"333"])
    found = [leaf[slice(*find(leaf, key)[1:])] for key in (b"ab", b"ba", b"cb", b"zz")]
    assert found == [b"1", b"333", b"", b""]
