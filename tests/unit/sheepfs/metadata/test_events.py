"""What happened to a cluster is taken from the logs, and the last of it is kept."""

from __future__ import annotations

import logging

import pytest
import trio
from trio.testing import MockClock

from fakes.memory_etcd import FakeEtcd
from sheepfs.core.keys import Keys
from sheepfs.core.records import EventRecord
from sheepfs.metadata import event_log
from sheepfs.metadata.event_log import ALIKE, WAITING, EventRecords, events_kept
from sheepfs.metadata.transactions import Records
from sheepfs.monitoring.logs import fields

log = logging.getLogger("sheepfs.tested")


@pytest.fixture(autouse=True)
def everything_is_logged() -> None:
    logging.getLogger().setLevel(logging.INFO)


@pytest.fixture
def records(fake_etcd: FakeEtcd) -> Records:
    return Records(fake_etcd, Keys("test"))


def event(text: str) -> EventRecord:
    return EventRecord(0, 1.0, "node 1", "node", "info", text)


async def texts(records: Records) -> list[str]:
    return [event.text for event in await EventRecords(records).list()]


async def test_new_events_take_the_places_of_the_oldest(
    records: Records, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_log, "CAPACITY", 7)
    kept = EventRecords(records)
    for first in range(0, 20, 4):
        await kept.add([event(f"{number}") for number in range(first, first + 4)])
    assert await texts(records) == [f"{number}" for number in range(13, 20)]


async def test_lines_with_such_an_event_are_kept_and_others_are_not(
    records: Records, autojump_clock: MockClock
) -> None:
    async with events_kept(records, "node 3"):
        log.info("attached", extra=fields(event="attach", vdi=7))
        log.info("no event")
        log.warning("node %d is down", 2, extra=fields(event="node", node=2, state="down"))
        await trio.to_thread.run_sync(
            lambda: log.error("from a thread", extra=fields(event="stands-still"))
        )
        await trio.sleep(2)
        found = await EventRecords(records).list()
    assert [(e.source, e.event, e.level, e.text, e.details) for e in found] == [
        ("node 3", "node", "warning", "node 2 is down", {"node": "2", "state": "down"}),
        ("node 3", "stands-still", "error", "from a thread", {}),
    ]


async def test_the_last_words_of_a_program_are_kept(records: Records) -> None:
    async with events_kept(records, "node 3"):
        log.info("stopping", extra=fields(event="stopping"))
    log.info("nobody listens", extra=fields(event="stopping"))
    assert await texts(records) == ["stopping"]


async def test_what_happens_while_etcd_is_away_is_added_later(
    fake_etcd: FakeEtcd, records: Records, autojump_clock: MockClock
) -> None:
    async with events_kept(records, "node 3"):
        fake_etcd.partition()
        for number in range(WAITING + 5):
            log.info("%d", number, extra=fields(event=f"{'node' if number % 2 else 'full'}"))
            await trio.sleep(0.1)
        fake_etcd.heal()
        await trio.sleep(10)
    kept = await texts(records)
    assert len(kept) == 2 * ALIKE
    assert kept[0] == "5"


async def test_a_flood_is_a_few_events_and_a_number(
    records: Records, autojump_clock: MockClock
) -> None:
    async with events_kept(records, "mount"):
        for number in range(ALIKE + 3):
            log.warning("VDI %d is stalled", number, extra=fields(event="stalled", vdi=number))
        log.warning("another", extra=fields(event="fenced"))
        await trio.sleep(2)
    *_, last, other = kept = await texts(records)
    assert len(kept) == ALIKE + 1
    assert last == f"VDI {ALIKE - 1} is stalled (and 3 more like this)"
    assert other == "another"


async def test_an_etcd_that_hangs_does_not_hold_up_the_end(
    fake_etcd: FakeEtcd, records: Records, autojump_clock: MockClock
) -> None:
    began = trio.current_time()
    async with events_kept(records, "node 3"):
        fake_etcd.partition(silent=True)
        log.info("stopping", extra=fields(event="stopping"))
    assert trio.current_time() - began <= event_log.LAST_WORDS_S


async def test_changes_displace_no_failure_and_keep_their_order(records, autojump_clock):
    async with events_kept(records, "mount"):
        log.warning("before", extra=fields(event="fenced"))
        for number in range(1200):
            log.info("%d", number, extra=fields(event="deleted"))
            if number % 400 == 399:
                await trio.sleep(2)
        log.warning("after", extra=fields(event="fenced"))
    assert await texts(records) == ["before", *map(str, range(200, 1200)), "after"]
    numbers = [event.number for event in await event_log.EventRecords(records).list()]
    assert len(set(numbers)) == len(numbers), "programs follow the log by these"


async def test_a_whole_ring_of_changes_skips_no_slot_of_the_other(records, autojump_clock):
    async with events_kept(records, "mount"):
        log.warning("before", extra=fields(event="fenced"))
        for _ in range(event_log.CAPACITY - 1):
            log.info("change", extra=fields(event="deleted"))
    async with events_kept(records, "mount"):
        log.warning("after", extra=fields(event="fenced"))
    assert await texts(records) == ["before", *["change"] * (event_log.CAPACITY - 1), "after"]


async def test_an_event_of_an_older_program_lasts_as_long_as_any(records, monkeypatch):
    monkeypatch.setattr(event_log, "CAPACITY", 3)
    events, keys = event_log.EventRecords(records), records.keys

    def event(text, kind="fenced", number=0):
        return event_log.EventRecord(number, 0.0, "mount", kind, "info", text, {})

    async def as_released(draft):
        number = await draft.next_number(keys.counter("event"))
        draft.put(keys.event(number % 3), event("old", number=number))

    await events.add_audit([event("change", "deleted")])
    await records.commit(as_released)
    await events.add([event("a"), event("b")])
    assert await texts(records) == ["change", "old", "a", "b"]
    await events.add([event("c")])
    assert await texts(records) == ["change", "a", "b", "c"]
