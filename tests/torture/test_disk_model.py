"""The model accepts what a disk may do, and nothing else."""

import pytest

from torture.disk_model import GARBAGE, SECTOR, ZEROS, DiskModel, Violation, decode, encode


@pytest.fixture
def model():
    return DiskModel({0: ZEROS, 1: ZEROS})


def write(model, sector, number):
    model.acknowledge(model.issue([sector], number))


def accepted(check):
    """Return the numbers that a check accepts in sector 0."""
    numbers = set()
    for number in range(-2, 10):
        try:
            check({0: number})
        except Violation:
            continue
        numbers.add(number)
    return numbers


def test_data_tells_its_write():
    assert decode(5, encode([5, 6], 9) + bytes(SECTOR)) == {5: 9, 6: 9, 7: ZEROS}


@pytest.mark.parametrize(
    "data",
    [encode([6], 9), encode([5], 9)[:256] + encode([5], 8)[256:], bytes(SECTOR - 1) + b"\1"],
    ids=["misplaced", "torn", "damaged hole"],
)
def test_a_wrong_sector_is_garbage(data):
    assert decode(5, data) == {5: GARBAGE}


def test_a_read_returns_the_last_acknowledged_write_even_if_unflushed(model):
    write(model, 0, 1)
    write(model, 0, 2)
    assert accepted(model.check_read) == {2}


def test_a_crash_keeps_what_was_flushed_or_any_later_change(model):
    write(model, 0, 1)
    write(model, 0, 2)
    model.flushed(model.tick())
    assert accepted(model.check_crashed) == {2}
    write(model, 0, ZEROS)
    write(model, 1, 3)
    model.issue([0], 4)
    assert accepted(model.check_crashed) == {2, ZEROS, 4}


def test_a_flush_does_not_cover_a_write_that_was_in_flight(model):
    change = model.issue([0], 1)
    flush = model.tick()
    model.acknowledge(change)
    model.flushed(flush)
    assert accepted(model.check_crashed) == {ZEROS, 1}


def test_flushes_may_finish_out_of_order(model):
    write(model, 0, 1)
    slow = model.tick()
    write(model, 0, 2)
    model.flushed(model.tick())
    model.flushed(slow)
    assert accepted(model.check_crashed) == {2}


def test_what_was_read_after_a_crash_survives_the_next():
    assert accepted(DiskModel({0: 3}).check_crashed) == {3}


@pytest.mark.parametrize(("crashed", "numbers"), [(False, {2, 3}), (True, {1, 2, 3})])
def test_a_snapshot_lies_between_its_request_and_the_reply(model, crashed, numbers):
    write(model, 0, 1)
    model.flushed(model.tick())
    write(model, 0, 2)
    window = model.begin_snapshot()
    write(model, 0, 3)
    model.flushed(model.tick())
    model.end_snapshot()
    write(model, 0, 4)
    assert accepted(lambda found: window.check(found, crashed=crashed)) == numbers


def test_a_snapshot_with_a_write_has_all_that_were_acknowledged_before_it(model):
    window = model.begin_snapshot()
    write(model, 0, 1)
    concurrent = model.issue([0], 2)
    write(model, 1, 20)
    model.acknowledge(concurrent)
    assert accepted(lambda found: window.check(found | {1: 20}, crashed=False)) == {1, 2}


def test_a_violation_names_the_sector_and_the_write(model):
    write(model, 1, 7)
    with pytest.raises(Violation, match=r"sector 1 holds zeros instead of write 7 \(1 of 2 "):
        model.check_read({0: ZEROS, 1: ZEROS})
