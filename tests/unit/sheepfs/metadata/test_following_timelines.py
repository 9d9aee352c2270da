"""Whether a running program follows a recovery, after it has seen etcd go back."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from sheepfs.core.records import FencingRecord
from sheepfs.core.seen import LastWrite
from sheepfs.metadata.history import LOOK_EVERY_S, History, Known, RevisionGuard, WentBackError


@pytest.mark.parametrize(
    ("position", "revision", "follows"),
    [(56, 5, True), (55, 5, False), (90, 91, False)],
    ids=["a complete import", "an older import", "an older etcd that has grown again"],
)
def test_a_program_follows_only_a_recovery_that_has_lost_nothing(position, revision, follows):
    history = History()
    history.timeline, history.known = "", Known(0, 56, LastWrite(30, 56))
    guard = RevisionGuard("etcd", history)
    with pytest.raises(WentBackError):
        guard.note(1, guard.known)
    fencing = FencingRecord(base=1 << 30, timeline="new", parent_position=position)
    with nullcontext() if follows else pytest.raises(WentBackError):
        guard.check_timeline(fencing, revision)
        guard.look(fencing.base, revision, guard.known)
    assert guard.went_back != follows


def test_a_member_of_another_timeline_is_left_alone_for_a_moment(monkeypatch):
    now = [100.0]
    monkeypatch.setattr("sheepfs.metadata.history.time", SimpleNamespace(monotonic=lambda: now[0]))
    history = History()
    history.timeline = "own"
    guard = RevisionGuard("etcd", history)
    guard.repeat_recent_refusal()
    with pytest.raises(WentBackError):
        guard.check_timeline(FencingRecord(timeline="other"), 1)
    with pytest.raises(WentBackError, match="is on timeline other"):
        guard.repeat_recent_refusal()
    now[0] += LOOK_EVERY_S
    guard.repeat_recent_refusal()
