"""The time of a held disk comes to rest after its last change."""

import time
from types import SimpleNamespace

import trio

from sheepfs.core.file_times import MOST_LEAD_S
from sheepfs.core.records import VdiRecord
from sheepfs.volume.stamping import Stamps

START = 1.8e9


async def test_a_change_at_the_greatest_lead_gets_one_later_second(autojump_clock, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: START + trio.current_time())
    ahead = time.time() + MOST_LEAD_S + 0.5
    held = SimpleNamespace(record=VdiRecord(1, 5, 3, 1, 1, 1, modified=ahead), stamp=0.0)
    stamps = Stamps(held)
    stamps.note(time.time())
    seen = []
    for _ in range(4):
        stamps.advance()
        seen.append(held.stamp)
        await trio.sleep(2)
    assert seen[1:] == [START + MOST_LEAD_S + 1] * 3
