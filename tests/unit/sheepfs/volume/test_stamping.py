"""The time of a held disk follows each change, and comes to rest after the last one."""

import time
from types import SimpleNamespace

import pytest
import trio

from sheepfs.core.file_times import MOST_LEAD_S
from sheepfs.core.records import VdiRecord
from sheepfs.volume.stamping import Stamps

START = 1.8e9


async def test_a_change_at_the_greatest_lead_gets_one_later_second(autojump_clock, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: START + trio.current_time())
    ahead = time.time() + MOST_LEAD_S + 0.5
    held = SimpleNamespace(
        record=VdiRecord(1, 5, 3, 1, 1, 1, modified=ahead), stamp=0.0, assumed_time=0.0
    )
    stamps = Stamps(held)
    stamps.note(time.time())
    seen = []
    for _ in range(4):
        stamps.advance()
        seen.append(held.stamp)
        await trio.sleep(2)
    assert seen[1:] == [START + MOST_LEAD_S + 1] * 3


@pytest.mark.parametrize("ahead_s", [5, MOST_LEAD_S, 3600, 2 * 86400 + 3, 3 * 86400, 1e9])
async def test_each_change_gets_a_second_after_the_clock_was_set_back(
    ahead_s, autojump_clock, monkeypatch
):
    monkeypatch.setattr(time, "time", lambda: START + trio.current_time())
    held = SimpleNamespace(
        record=VdiRecord(1, 5, 3, 1, 1, 1), stamp=START + ahead_s, assumed_time=0.0
    )
    stamps = Stamps(held)
    for _ in range(5):
        before = held.stamp
        stamps.note(time.time())
        await trio.sleep(2)
        stamps.advance()
        assert int(held.stamp) > int(before)
