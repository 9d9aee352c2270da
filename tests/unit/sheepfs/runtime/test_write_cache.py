"""The write cache against lists, with a process that dies between any two operations."""

from __future__ import annotations

import os
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sheepfs.core.errors import UsageError
from sheepfs.runtime import syscalls
from sheepfs.runtime.journal import Journal, check_version, create_file
from sheepfs.runtime.write_cache import WriteCache

SIZE = 4096
VDIS = (1, 2)

_adds = st.tuples(st.just("add"), st.sampled_from(VDIS), st.integers(0, 700))
_ends = st.tuples(st.just("end"), st.integers(0, 30), st.just(0))
_leaves = st.tuples(st.just("leave"), st.integers(0, 30), st.just(0))
_kills = st.tuples(st.just("kill"), st.just(0), st.just(0))
_forgets = st.tuples(st.just("forget"), st.sampled_from(VDIS), st.just(0))


@given(st.lists(st.one_of(_adds, _adds, _ends, _ends, _leaves, _kills, _forgets), max_size=60))
def test_nothing_that_is_needed_is_lost_and_nothing_else_comes_back(
    steps: list[tuple[str, int, int]],
) -> None:
    memory = memoryview(bytearray(SIZE))
    cache = WriteCache(memory)
    needed: dict[int, tuple[int, int, bytes]] = {}
    """Place -> VDI, offset, data; in the order in which they were added."""
    inherited: set[int] = set()
    for number, (step, first, length) in enumerate(steps, 1):
        if step == "add":
            # Data that looks like an age or a record.
            data = (number.to_bytes(8, "little") * (length // 8 + 1))[:length]
            if place := cache.add(first, number, data):
                assert place not in needed
                needed[place] = first, number, data
        elif step == "end" and needed:
            place = list(needed)[first % len(needed)]
            cache.remove(place)
            del needed[place]
            inherited.discard(place)
        elif step == "leave" and needed:
            place = list(needed)[first % len(needed)]
            if place not in inherited:
                cache.leave(needed[place][0], place)
                inherited.add(place)
        elif step == "kill":
            cache = WriteCache(memory)
            inherited = set(needed)
        elif step == "forget":
            cache.forget(first)
            for place in [p for p in inherited if needed[p][0] == first]:
                inherited.discard(place)
                del needed[place]
        for vdi in VDIS:
            found = [(w.place, w.offset, w.data) for w in cache.unfinished(vdi)]
            left = {place: write for place, write in needed.items() if place in inherited}
            assert found == [(p, offset, data) for p, (v, offset, data) in left.items() if v == vdi]


def test_a_record_that_was_not_brought_to_its_end_does_not_count() -> None:
    memory = memoryview(bytearray(SIZE))
    cache = WriteCache(memory)
    first = cache.add(1, 0, b"a" * 100)
    second = cache.add(1, 100, b"b" * 100)
    memory[second : second + 8] = bytes(8)  # Its age is written last.
    assert [w.place for w in WriteCache(memory).unfinished(1)] == [first]


def test_it_has_room_again_once_one_half_is_not_needed() -> None:
    cache = WriteCache(memoryview(bytearray(SIZE)))
    places = []
    while place := cache.add(1, 0, bytes(500)):
        places.append(place)
    assert len(places) > 4
    cache.remove(places[-1])
    assert not cache.add(1, 0, bytes(500))
    for place in places[: len(places) // 2]:
        cache.remove(place)
    assert cache.add(1, 0, bytes(500))


def test_the_journal_of_an_earlier_version_makes_room_for_it() -> None:
    file = syscalls.memfd_create("journal")
    os.pwrite(file, (8).to_bytes(8, "little") + b'{"owner":"me"}\n{"lease":5}\n', 0)
    journal = Journal(file)
    assert journal.document == {"owner": "me", "lease": 5}
    assert journal.writes.add(1, 0, b"data")
    journal.change({"lease": 6})
    following = Journal(file)
    assert following.document == {"owner": "me", "lease": 6}
    assert [w.data for w in following.writes.unfinished(1)] == [b"data"]


def test_what_an_earlier_version_went_on_after_is_not_written_any_more() -> None:
    file = create_file()
    journal = Journal(file)
    journal.change({"lease": 5})
    assert journal.writes.add(1, 0, b"data")
    assert Journal(file).writes.unfinished(1)
    os.pwrite(file, b'{"lease":6}\n', os.fstat(file).st_size)
    following = Journal(file)
    assert following.document == {"lease": 6}
    assert not following.writes.unfinished(1)
    assert not Journal(file).writes.unfinished(1)


def test_failed_writes_of_an_earlier_version_are_told_from_pending_ones() -> None:
    memory = memoryview(bytearray(SIZE))
    struct.pack_into("<Q", memory, 0, 1)
    for place, is_needed, offset in (64, 1, 0), (128, 1, 4 << 20), (192, 0, 4096), (256, 1, 0):
        struct.pack_into("<QQQII4s", memory, place, 1, is_needed, offset, 7, 4, b"data")
    cache = WriteCache(memory)
    assert list(map(cache.has_failed, cache.unfinished(7))) == [True, False, False]
    cache.add(7, 0, b"new")
    cache.fail_legacy()
    following = WriteCache(memory)
    following.fail_legacy()
    assert list(map(following.has_failed, following.unfinished(7))) == [True, True, True, False]


def test_the_record_of_a_first_write_keeps_its_bytes() -> None:
    record = bytes.fromhex(
        "0100000000000000 0400000000000000 0010000000000000 07000000 01000000 78"
    )
    memory = memoryview(bytearray(SIZE))
    WriteCache(memory).add_all(7, (4096, 0), (b"x", b"y"), firsts={0})
    assert memory[64 : 64 + len(record)] == record
    following = WriteCache(memory)
    assert list(map(following.is_first, following.unfinished(7))) == [True, False]


def test_version_2_refuses_only_a_journal_that_was_left_with_a_first_write(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def check_as_version_2() -> None:
        with monkeypatch.context() as patch:
            patch.setattr("sheepfs.runtime.journal.VERSION", 2)
            check_version(file)

    file = create_file()
    journal = Journal(file)
    first, _ = journal.writes.add_all(7, (4096, 0), (b"x", b"y"), firsts={0})
    check_as_version_2()
    for _ in range(2):
        journal.leave()
        with pytest.raises(UsageError, match="has version 3"):
            check_as_version_2()
        journal = Journal(file)
        assert [write.data for write in journal.writes.unfinished(7)] == [b"x", b"y"]
    journal.writes.remove(first)
    journal.leave()
    check_as_version_2()
    os.close(file)
