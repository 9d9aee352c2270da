"""Locks of snapshots."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from sheepfs.core.snapshot_lock import UNLOCKED, SnapshotLock

TIMES = st.integers(1, 20).map(float)
LOCKS = st.builds(SnapshotLock, TIMES, TIMES, st.integers(0, 20).map(float)) | st.just(UNLOCKED)


@given(st.lists(st.tuples(TIMES, LOCKS), max_size=8))
def test_whatever_is_tried_a_final_lock_keeps_the_snapshot_for_all_its_time(
    tries: list[tuple[float, SnapshotLock]],
) -> None:
    lock, promised = UNLOCKED, 0.0
    for now, new in sorted(tries, key=lambda one: one[0]):
        if lock.may_become(new, now):
            lock = new
        if lock.is_final(now):
            promised = max(promised, lock.until)
        assert now >= promised or lock.holds(now)


def test_one_that_is_not_final_can_be_ended() -> None:
    lock = SnapshotLock(1, 10, final_from=5)
    assert (lock.holds(1), lock.holds(9), lock.holds(10)) == (True, True, False)
    assert lock.may_become(UNLOCKED, 4)
    assert not lock.may_become(UNLOCKED, 5)
    assert not lock.may_become(SnapshotLock(5, 9, 5), 5)
    assert not lock.may_become(SnapshotLock(5, 20), 5)
    assert lock.may_become(SnapshotLock(5, 11, 5), 5)
    assert lock.may_become(UNLOCKED, 10)
