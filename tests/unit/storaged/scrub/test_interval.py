"""The scrubber on a modelled drive of 16 TB, for which the default rate is too low."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio

from sheepfs.admin.repair.scrub import scrub_state
from sheepfs.api.analysis.late_scrubs import scrub_reasons
from sheepfs.core.records import ScrubRecord
from storaged.scrub.findings import Findings, decode, encode
from storaged.scrub.schedule import DAY_S, Kind
from storaged.scrub.scrubber import Scrubber

GROUPS, OBJECTS = 20, 50
SIZE = 16 * 10**12 // GROUPS // OBJECTS


class Modelled(Scrubber):
    def __init__(self, **setting):
        replica = MagicMock(gate=MagicMock(node=1))
        value = ScrubRecord(light_days=999, **setting)
        super().__init__(replica, MagicMock(), SimpleNamespace(value=value))
        self._save, self._findings = AsyncMock(), Findings()

    def _may_work(self):
        return True

    def _groups(self, is_mine):
        return [(3, pg) for pg in range(GROUPS)]

    async def _to_check(self, pool, pg):
        async def check(oid):
            await trio.sleep(SIZE / 150e6)
            return SIZE

        return list(range(OBJECTS)), check

    async def after(self, days):
        with trio.move_on_after(days * DAY_S):
            await self._repeat(self._work)
        return self.status()["passes"][Kind.DEEP]


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", AsyncMock())


def started(**setting):
    scrubber = Modelled(**setting)
    scrubber._schedule.passes[Kind.DEEP].finished = trio.current_time()
    scrubber.start([Kind.DEEP])
    return scrubber


async def test_a_pass_takes_half_its_interval_and_the_next_begins_on_time(autojump_clock):
    scrubber = started()
    assert (await scrubber.after(3.6))["progress"] == 0.5
    found = await scrubber.after(3.6)
    assert (found["completed"], found["late_s"]) == (1, 0)
    assert found["due_in_s"] == pytest.approx(6.8 * DAY_S)


async def test_a_pass_makes_up_for_days_that_its_node_was_off(autojump_clock):
    first, second = started(), Modelled()
    await first.after(2)
    saved = encode(first._schedule, Findings(), trio.current_time(), 1e9)
    second._schedule, _ = decode(saved, trio.current_time(), 1e9 + 3 * DAY_S)
    assert not (await second.after(1.8))["completed"]
    assert (await second.after(0.3))["completed"]


@pytest.mark.parametrize(
    ("setting", "progress", "remedy"),
    [({"rate": 8 << 20}, 0.65, "--rate auto"), ({"enabled": False}, 0, "scrub resume")],
)
async def test_operators_may_make_it_late_and_are_told(setting, progress, remedy, autojump_clock):
    scrubber = started(**setting)
    assert not (await scrubber.after(13))["late_s"]
    assert (await scrubber.after(2))["progress"] == pytest.approx(progress)
    (reason,) = scrub_reasons({7: {"scrub": scrubber.status()}, 8: {}})
    assert "node 7;" in reason
    assert remedy in reason
    assert "deep late by" in scrub_state(scrubber.status())
