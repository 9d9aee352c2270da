"""Scattered reads take turns at the drive."""

import time
from threading import Thread
from unittest.mock import Mock

from storaged.store.disk import DiskHealth
from storaged.store.segments.files import LEAST_RUNS, MOST_RUNS, Files


def test_a_waiting_read_gets_the_next_turn():
    files, order = Files(Mock(), DiskHealth(), 1024), []
    files.segments[0] = [0]
    second = Thread(target=files.prefetch, args=([[2, 3]] * 2 * MOST_RUNS,))

    def hint(runs):
        order.append(runs[0][0])
        if len(order) == 1:
            second.start()
            while second.is_alive() and not files._next_in_line.locked():
                time.sleep(0.001)

    files.prefetch_at_once = hint
    files.prefetch([[1, 2]] * 2 * MOST_RUNS)
    second.join()
    assert order[:2] == [1, 2]


def test_rounds_follow_the_speed_of_the_drive_and_not_of_the_cache():
    files, times_s = Files(Mock(pread=lambda *_: b""), DiskHealth(), 1024), []
    files.segments[0] = [0]
    files.pacing.now = lambda: sum(times_s)
    files.pacing.round_s = lambda: 0.005

    def rounds(runs, request_s):
        def hint(some):
            sizes.append(len(some))
            times_s.append(len(some) * request_s)

        sizes, files.prefetch_at_once = [], hint
        files.prefetch([[1, 2]] * runs)
        assert sum(sizes) == runs
        return sizes

    assert set(rounds(512, 1 / 150)[1:]) == {LEAST_RUNS}
    assert set(rounds(512, 5e-6)) == {LEAST_RUNS}
    assert max(rounds(4096, 1e-4)) == MOST_RUNS
