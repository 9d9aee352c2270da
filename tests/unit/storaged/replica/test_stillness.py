"""Which disks hang, and which are only busy."""

from __future__ import annotations

from storaged.replica.stillness import Stillness


def looks(stillness: Stillness, *done: int | None) -> list[int]:
    return [stillness.look(count) for count in done]


def test_a_disk_that_nobody_waits_for_does_not_hang() -> None:
    stillness = Stillness()
    assert looks(stillness, 7, 7, 7) == [0, 0, 0]
    stillness.begin()
    assert looks(stillness, 7, 7, 7) == [0, 1, 2]
    stillness.end()
    assert looks(stillness, 7, 7) == [0, 0]


def test_a_disk_is_busy_as_long_as_anything_ends() -> None:
    stillness = Stillness()
    for _ in range(200):
        stillness.begin()
    for _ in range(199):
        assert looks(stillness, None, None, None) == [0, 1, 2]
        stillness.end()
    assert looks(stillness, None, None, None, None) == [0, 1, 2, 3]


def test_a_disk_is_busy_as_long_as_it_writes_for_one_long_sync() -> None:
    stillness = Stillness()
    stillness.begin()
    assert looks(stillness, 1, 2, 3, 4, 4, 5, 5, 5) == [0, 0, 0, 0, 1, 0, 1, 2]


def test_where_the_disk_does_not_count_only_what_ends_shows_that_it_gets_on() -> None:
    stillness = Stillness()
    stillness.begin()
    assert looks(stillness, 1, 1, 1, None, None) == [0, 1, 2, 3, 4]
    stillness.begin()
    assert looks(stillness, None) == [5]
    stillness.end()
    assert looks(stillness, None, None) == [0, 1]
