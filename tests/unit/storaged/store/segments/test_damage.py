"""One bad block in each file (docs/internals/segments.md#damage), and some pairs."""

import copy
from contextlib import contextmanager

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.rows import NOTHING, Block, Patch, Repair
from storaged.store.segments.files import TABLES
from storaged.store.segments.record import FIRST_PAGE, PAGE_SLOTS
from unit.storaged.store.segments.rig import SMALL, Rig, audit, block, oid

A, B = oid(1), oid(2)
CONTENT = {A: [*range(1, 11)], B: [*range(21, 29), 30, 10]}


@pytest.fixture
def rig():
    """A in a checkpoint; its heir B in confirmed appends, with a page that is made from A's."""
    rig = Rig(SMALL._replace(append=32))
    rig.write(A, 0, b"".join(map(block, CONTENT[A])), NOTHING)
    rig.used()
    rig.write(B, 0, b"".join(map(block, CONTENT[B][:8])), A)
    rig.call("flush")
    rig.write(B, 8, block(30))
    rig.call("flush")
    rig.write(B, 0, b"")
    rig.call("flush")
    return rig


def written(disk):
    for path in disk.paths():
        for number in sorted(disk.blocks_of(path)):
            if (data := disk.after_power_cut(path, number)[-1]) != block(0):
                yield path, number * BLOCK_SIZE, data


@pytest.mark.parametrize("spoil", [FaultyDisk.rot, FaultyDisk.make_unreadable])
def test_a_bad_block_costs_at_most_its_own_data_and_one_repair_mends_it_for_all(rig, spoil):
    pristine, costly, spoiled = rig.disk, set(), set()
    for path, offset, data in list(written(pristine)):
        rig.disk = FaultyDisk()
        rig.disk._root = copy.deepcopy(pristine._root)
        spoil(rig.disk, path, offset + 9)
        spoiled.add(path)
        rig.restart()
        audit(rig.state)
        bad = [(name, number) for name in CONTENT for number in rig.call("verify", name)]
        assert bad == [(o, n) for o in CONTENT for n in range(10) if block(CONTENT[o][n]) == data]
        for name, number in bad[-1:]:
            costly.add(path)
            with pytest.raises(CorruptError):
                rig.read(name, number)
            with pytest.raises(CorruptError):
                rig.write(name, number, b"no partial write makes it good")
            rig.apply(Repair(name, rig.stat(name).version, {number: data}))
        assert (rig.used(), rig.stat(B).version) == (19, 4)
        for name, numbers in CONTENT.items():
            assert rig.read(name, 0, 10) == b"".join(map(block, numbers))
    assert costly == {"log", "segments/0"}
    assert spoiled >= {"manifest", "manifest.second", "tables/0", "tables/0.second"}


def test_bad_data_in_the_log_costs_nothing_once_it_is_in_place(rig):
    rig.store.tick()
    rig.store.tick()
    rig.rest()
    (offset,) = [at for path, at, data in written(rig.disk) if (path, data) == ("log", block(30))]
    rig.disk.rot("log", offset)
    rig.disk.kill()
    rig.open()
    assert rig.read(B, 8) == block(30)


def page_of(rig, name):
    number, at = divmod(rig.state.record(name).slot(None, FIRST_PAGE)[0] - TABLES, SMALL.segment)
    return [(f"tables/{number}{ending}", at * BLOCK_SIZE) for ending in (".second", "")]


def test_verify_rewrites_the_bad_copy_of_a_page(rig):
    for place in page_of(rig, A):
        rig.disk.rot(*place)
        assert rig.call("verify", A) == []


def test_the_blocks_of_a_lost_page_are_damaged_until_a_patch(rig):
    rig.used()
    for place in page_of(rig, A):
        rig.disk.rot(*place)
    assert rig.call("verify", A) == [*range(PAGE_SLOTS)]
    rig.apply(
        Patch(A, 1, 0, 1, 0, dict.fromkeys(range(PAGE_SLOTS), Block()) | {0: Block(block(1))})
    )
    rig.call("flush")
    rig.restart()
    assert rig.call("verify", A) == rig.call("verify", B) == []


@contextmanager
def page_unreadable(rig, name):
    """Both copies, for a while: as behind a loose cable."""
    rig.used()
    places = [(path, offset // BLOCK_SIZE) for path, offset in page_of(rig, name)]
    page = rig.disk.after_power_cut(*places[0])[-1]
    for place in page_of(rig, name):
        rig.disk.make_unreadable(*place)
    rig.restart()
    yield
    for place in places:
        rig.disk.replace_block(*place, page)


def test_what_an_unreadable_page_may_name_is_not_freed(rig):
    with page_unreadable(rig, B):
        rig.delete(A)
        rig.call("settle")
        assert not rig.store.tick()
        rig.rest()
    assert rig.read(B, 9) == block(10)
    assert rig.used() == 10


def test_a_write_over_an_unreadable_page_is_replayed_when_that_is_back(rig):
    with page_unreadable(rig, B):
        rig.write(B, 20, block(7) * 8)
        rig.call("flush")
    rig.restart()
    assert rig.read(B, 20, 8) == block(7) * 8


def test_a_gap_in_the_log_is_not_taken_for_its_end(rig):
    for position in (2, 3):
        rig.disk.rot("log", (rig.store._journal.tail + position) * BLOCK_SIZE)
    with pytest.raises(CorruptError, match="missing from the log"):
        rig.restart()


def test_a_stale_log_is_refused(rig):
    old = [rig.disk.after_power_cut("log", number)[0] for number in range(SMALL.log)]
    rig.used()
    for number, data in enumerate(old):
        rig.disk.replace_block("log", number, data)
    with pytest.raises(CorruptError, match="older than the manifests"):
        rig.restart()
