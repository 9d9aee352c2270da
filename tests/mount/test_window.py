"""Large requests of one disk start in order, a window at a time."""

from __future__ import annotations

import errno
from functools import partial
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from sheepfs.core.backend import Done
from sheepfs.mount.window import WINDOW_BYTES, Window


@given(st.lists(st.integers(1, WINDOW_BYTES)), st.randoms())
def test_the_window_is_used_and_not_exceeded(sizes: list[int], random: Random) -> None:
    window = Window()
    running: dict[int, Done] = {}
    finished: list[int] = []

    def start(number: int, done: Done) -> None:
        assert sum(sizes[other] for other in running) < WINDOW_BYTES
        assert number == len(running) + len(finished)
        running[number] = done

    for number, size in enumerate(sizes):
        window.submit(size, partial(start, number), finished.append)
    while running:
        if len(running) + len(finished) < len(sizes):
            assert sum(sizes[number] for number in running) >= WINDOW_BYTES
        number = random.choice(list(running))
        running.pop(number)(number)
    assert sorted(finished) == list(range(len(sizes)))


def test_a_long_queue_may_fail_at_once() -> None:
    window = Window()
    first: list[Done] = []
    codes: list[int] = []
    window.submit(WINDOW_BYTES, first.append, codes.append)
    for _ in range(5000):
        window.submit(1, lambda done: done(errno.EIO), codes.append)
    first[0](errno.EIO)
    assert codes == [errno.EIO] * 5001
