"""A daemon whose event loop hangs says so from another thread."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest
import trio

from fakes.waiting import DEADLINE_S, wait_until
from sheepctl.quickstart.processes import wait_for
from storaged.monitoring import standstill


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standstill, "LOOK_EVERY_S", 0.02)


def said(caplog: pytest.LogCaptureFixture) -> list[object]:
    return [getattr(record, "fields", {}).get("event") for record in caplog.records]


async def test_a_call_that_does_not_return_is_named_while_it_lasts(
    caplog: pytest.LogCaptureFixture,
) -> None:
    ours, theirs = os.pipe()

    def return_once_said() -> None:
        wait_for(lambda: "stands-still" in said(caplog), DEADLINE_S, "the log to tell of it")
        os.write(theirs, b"x")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(standstill.Standstill(Path("/srv/disk1")).run)
        await trio.sleep(0.1)
        threading.Thread(target=return_once_said).start()
        os.read(ours, 1)
        await wait_until(lambda: "goes-on" in said(caplog))
        nursery.cancel_scope.cancel()
    os.close(ours)
    os.close(theirs)
    (record,) = (r for r in caplog.records if r.levelname == "CRITICAL")
    assert record.__dict__["fields"]["directory"] == Path("/srv/disk1")
    assert "test_a_call_that_does_not_return" in record.__dict__["fields"]["call"]
