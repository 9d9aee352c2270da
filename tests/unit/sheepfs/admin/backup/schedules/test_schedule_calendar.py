"""When schedules are due, which snapshots they keep, and what counts as a problem."""

from dataclasses import replace
from datetime import datetime
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sheepfs.admin.backup.schedules import expiry, planning, taking
from sheepfs.admin.backup.schedules.manage import define
from sheepfs.admin.backup.schedules.records import RunRecord
from sheepfs.admin.backup.schedules.status import Status, problems_of
from sheepfs.admin.backup.state.calendar import parse_days
from sheepfs.admin.backup.targets.retention import Keep

HOUR, DAY = 3600, 86400
NIGHTLY = define(["*"], at="02:30", time_zone="Europe/Berlin")
OFTEN = define(["*"], every_s=300, time_zone="UTC")


def at(text):
    return datetime.fromisoformat(text).timestamp()


NOON = at("2027-01-15 12:00Z")


def runs(schedule, clock):
    """Return at which of a clock's readings a schedule that was added at the first one runs."""
    first, *rest = clock
    run, ran = RunRecord(slot=schedule.calendar().latest(first)), []
    for now in rest:
        if planning.is_due(schedule, run, now):
            run = planning.new_run("s", schedule, run, now, ())
            ran.append(now)
    return ran


def ticks(start, length_s, step_s=600):
    return [start + each for each in range(0, length_s, step_s)]


def test_a_time_that_summer_time_skips_runs_an_hour_later():
    ran = runs(NIGHTLY, ticks(at("2027-03-27 12:00Z"), 2 * DAY))
    assert ran == [at("2027-03-28 03:30+02:00"), at("2027-03-29 02:30+02:00")]


def test_a_time_that_comes_twice_runs_once():
    ran = runs(NIGHTLY, ticks(at("2027-10-30 12:00Z"), 2 * DAY))
    assert ran == [at("2027-10-31 02:30+02:00"), at("2027-11-01 02:30+01:00")]


def test_weekdays_are_those_of_the_zone():
    weekly = define(["*"], at="00:30", days="sun", time_zone="Asia/Tokyo")
    assert weekly.calendar().following(NOON) == at("2027-01-17 00:30+09:00")
    assert parse_days("Fri-mon,wednesday") == (0, 2, 4, 5, 6)


@given(
    st.integers(10**9, 3 * 10**9),
    st.sampled_from(["Europe/Berlin", "Australia/Lord_Howe", "Pacific/Apia", "America/Havana"]),
    st.sampled_from(["", "sun", "mon-fri"]),
)
def test_no_slot_lies_between_the_latest_and_the_following(now, zone, days):
    calendar = define(["*"], at="0:00,2:15", days=days, time_zone=zone).calendar()
    latest, following = calendar.latest(now), calendar.following(now)
    assert latest <= now < following == calendar.following(latest)
    assert calendar.latest(following - 1) == latest


@pytest.mark.parametrize("schedule", [NIGHTLY, OFTEN])
def test_missed_runs_are_made_up_once(schedule):
    back = NOON + 9 * DAY
    assert runs(schedule, [NOON, back, back + 1, back + 2]) == [back]


def test_a_clock_that_is_set_back_a_little_repeats_no_run():
    slot = at("2027-01-16 02:30+01:00")
    assert runs(NIGHTLY, [NOON, slot, *ticks(slot - HOUR, 3 * HOUR)]) == [slot]
    assert runs(OFTEN, [NOON, NOON + 300, *ticks(NOON - 200, 700, 10)]) == [NOON + 300]


@pytest.mark.parametrize("schedule", [NIGHTLY, OFTEN])
def test_a_clock_that_was_far_ahead_does_not_silence_a_schedule(schedule):
    then = ticks(NOON + 60, 2 * DAY)
    ran = runs(schedule, [NOON, NOON + 900 * DAY, *then])
    assert ran == [NOON + 900 * DAY, then[0], *runs(schedule, then)]


def test_hosts_whose_clocks_are_far_apart_do_not_run_without_a_pause():
    run, seen, count = RunRecord(slot=NOON), {}, 0
    for tick in range(0, 3000, 2):
        for offset in (0, 400 * DAY, -30 * DAY):
            if planning.is_due(OFTEN, run, NOON + tick + offset, seen.get(offset)):
                run = planning.new_run("s", OFTEN, run, NOON + tick + offset, ())
                seen[offset], count = run.slot, count + 1
    assert 10 <= count <= 30


def test_a_tag_is_never_used_twice():
    first = planning.new_run("s", NIGHTLY, RunRecord(), NOON, ())
    assert first.tag == "s-2027-01-15-130000"
    assert planning.new_run("s", NIGHTLY, first, NOON, {f"{first.tag}-2"}).tag == f"{first.tag}-3"


def test_retries_slow_down_to_one_an_hour():
    waits = [RunRecord(failures=count).retry_at for count in (0, 1, 2, 3, 5000)]
    assert waits == [None, 60, 120, 240, HOUR]


@pytest.mark.parametrize(
    ("pattern", "disk", "matches"),
    [
        ("vm1", "vm1.raw", True),
        ("vm1", "vm10.raw", False),
        ("images/", "images/100/a.raw", True),
        ("*", "images/a", True),
        ("*", "incoming-mail.raw", True),
        ("*", "incoming-update-17.raw", True),
        ("images/*", "other/images/a.raw", False),
    ],
)
def test_patterns(pattern, disk, matches):
    assert define(["none", pattern], every_s=60).matches(disk) == matches


def snapshot(number, *, vdi=1, protected=False, backed_up=False):
    record = SimpleNamespace(attributes={taking.BACKED_UP: "offsite"} if backed_up else {})
    created = NOON + number * 12 * HOUR
    return SimpleNamespace(
        id=number, vdi_id=vdi, created=created, protected=protected, record=record
    )


def test_retention_spares_what_is_protected_and_the_base_of_the_next_backup():
    made = [
        *(snapshot(0, backed_up=True), snapshot(1, protected=True), snapshot(2, backed_up=True)),
        *(snapshot(3, vdi=2), snapshot(4), snapshot(5), snapshot(6), snapshot(7), snapshot(8)),
    ]
    schedule = define(["*"], every_s=60, keep=Keep(daily=2), time_zone="UTC")
    assert [each.id for each in expiry.expired(made, schedule)] == [0, 4, 5, 7]
    assert expiry.expired(made, OFTEN) == []


def test_a_large_group_is_split_between_machines():
    names = sorted(f"images/{vm}/disk-{disk}.raw" for vm in range(95, 125) for disk in range(3))
    groups = taking.split([SimpleNamespace(name=name) for name in names])
    assert [disk.name for group in groups for disk in group] == names
    assert all(len(group) % 3 == 0 and len(group) <= taking.MAX_GROUP for group in groups)


def kinds(schedule, now, **run):
    found = problems_of(Status("s", schedule, RunRecord(slot=NOON, **run)), now)
    return [problem.key.removeprefix("schedule:s:") for problem in found]


def test_problems():
    standby = define(["*"], every_s=300, standby="offsite", max_lag_s=HOUR)
    assert kinds(OFTEN, NOON + 600) == []
    assert kinds(OFTEN, NOON + HOUR) == ["overdue"]
    assert kinds(OFTEN, NOON, errors={"a": "b"}, is_open=True) == ["failed"]
    assert kinds(OFTEN, NOON, warnings={"a": "b"}) == ["inconsistent"]
    assert kinds(standby, NOON, as_of=NOON - 600) == []
    assert kinds(standby, NOON, as_of=NOON - 2 * HOUR) == ["lag"]
    assert kinds(replace(standby, paused=True), NOON + DAY, as_of=NOON) == []
