"""Scattered reads take turns at the drive."""

import time
from threading import Thread
from unittest.mock import Mock

from storaged.store.disk import DiskHealth
from storaged.store.segments.files import MOST_RUNS, Files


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
