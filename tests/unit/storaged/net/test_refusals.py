"""What is refused is counted and logged, and nobody can fill the disk with lines."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from storaged.net.refusals import EVERY_S, LINES, Refusals, Refused


async def test_a_flood_of_refusals_is_counted_and_not_logged(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    refusals = Refusals()
    for _ in range(1000):
        refusals.note(Refused.FRAME, "10.0.0.77:5123", "noise")
    refusals.note(Refused.TOKEN, "10.0.0.78:5124", "made up")
    assert refusals.status()["frame"] == 1000
    assert len(caplog.messages) == LINES + 1
    assert caplog.messages[-1] == "refused 10.0.0.78:5124: made up"
    caplog.clear()
    await trio.sleep(EVERY_S)
    refusals.note(Refused.FRAME, "10.0.0.77:5123", "noise")
    assert caplog.messages == [
        f"refused {1000 - LINES} more of the kind 'frame'",
        "refused 10.0.0.77:5123: noise",
    ]
