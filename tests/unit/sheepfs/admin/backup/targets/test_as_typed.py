"""Times and locations as people copy and type them, and drives that are not mounted."""

import json
import random
import time
from datetime import UTC, datetime

import pytest

from fakes.one_node import one_node
from sheepfs.admin.backup.state.calendar import parse_times
from sheepfs.admin.backup.targets import locations, points, targets
from sheepfs.admin.base.text import moment
from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.runtime.feedback import SHOW_NOTE
from sheepfs.runtime.units import parse_since

EVENING = datetime(2025, 1, 31, 18, 30, tzinfo=UTC).timestamp()
CLOCKS_BACK = datetime(2025, 10, 26, 1, tzinfo=UTC).timestamp()


@pytest.fixture(autouse=True)
def zone(request):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", getattr(request, "param", "UTC"))
        time.tzset()
        yield
    time.tzset()


def taken_at(*times, tag=""):
    return [
        points.Point(f"{n}{tag}", "db.raw", tag, at, 0, 1, "c", 2, n, f"c/2/{n}")
        for n, at in enumerate(times)
    ]


@pytest.mark.parametrize(
    "zone", ["UTC", "Europe/Berlin", "Asia/Kathmandu", "Asia/Kolkata"], indirect=True
)
def test_every_printed_time_selects_its_point():
    close = (EVENING + 0.1234567, EVENING + 0.5, EVENING + 1)
    apart = (EVENING + 59.9, EVENING + 60, CLOCKS_BACK - 1790, CLOCKS_BACK + 1810)
    wrong_clock = (time.time() + 86400, EVENING - 86400)
    made = taken_at(*close, *apart, *wrong_clock)
    listed = points.listed_times(made)
    for point in made:
        at = point.created
        printed = [listed[point.id], json.dumps(at), datetime.fromtimestamp(at, UTC).isoformat()]
        if at not in close:
            printed += [moment(at), moment(at, "%Y-%m-%d %H:%M %Z"), str(int(at))]
        for text in printed:
            assert points.choose_at(made, ["db"], text) == [point], text
            assert points.choose_at(made, [], text) == [point], text


def test_a_printed_fraction_selects_its_point_and_not_the_one_before():
    rng = random.Random(1)
    for _ in range(200):
        at = EVENING + round(rng.uniform(0.2, 0.8), rng.choice([6, 9]))
        made = taken_at(EVENING + 0.1, at, EVENING + 0.9)
        listed = points.listed_times(made)[made[1].id]
        for text in listed, json.dumps(at), f"{at:.6f}", f"{at:.9f}"[:-3]:
            assert points.choose_at(made, ["db"], text) == [made[1]], text


def test_a_day_means_its_start_and_the_time_in_a_tag_finds_that_one():
    made = taken_at(EVENING - 86400) + taken_at(EVENING + 3, tag="nightly-2025-01-31-133000")
    for text, index in (("2025-01-31", 0), ("2025-01-31-133000", 1), ("2025-01-31 18:29", 0)):
        assert points.choose_at(made, ["db"], text) == [made[index]]
    with pytest.raises(UsageError, match="future"):
        points.choose_at(made, ["db"], "2999-01-01")


def test_a_time_of_day_is_read_right_or_refused():
    for text in (
        *("18.30", "18.30.00", "18h30", "1830", "6:30\u202fPM", "18:30:00,0z", "19:30 CET"),
        *("19.30 +0100", "19:30 UTC+1", "13:30-05:00", "19:30 Europe/Berlin"),
    ):
        assert parse_since(f"2025-01-31 {text}") == EVENING, text
    assert parse_since("20250131T183000Z") == EVENING
    assert parse_times("18.30") == parse_times("18:30")
    odd = ("18.5", "18,30", "18-15", "18:30.5", "183", "18:30 am", "18:30+05.30", "18:30 IST")
    for text in (*(f"2025-01-31 {each}" for each in odd), "18.30", "20250131", "2025-01-31+01:00"):
        with pytest.raises(UsageError, match="write"):
            parse_since(text)


@pytest.mark.parametrize("zone", ["Europe/Berlin"], indirect=True)
@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("19:00", "2025-01-31 19:00"),
        ("22:00", "2025-01-30 22:00"),
        ("10 pm", "2025-01-30 22:00"),
        ("18:15 UTC", "2025-01-31 19:15"),
        ("3:00 +09:00", "2025-01-31 19:00"),
        ("today", "2025-01-31"),
        ("Yesterday", "2025-01-30"),
        ("yesterday 8:00", "2025-01-30 08:00"),
        ("Jan 31 19:00:05", "2025-01-31 19:00:05"),
        ("Jan  3 19:00:05.250000", "2025-01-03 19:00:05.25"),
        ("Dec 31 22:00:05", "2024-12-31 22:00:05"),
        ("Feb 29 22:00:05", "2024-02-29 22:00:05"),
    ],
)
def test_a_time_without_its_day_or_year_is_the_latest_and_is_spelled_out(text, meant):
    notes = []
    token = SHOW_NOTE.set(notes.append)
    try:
        assert parse_since(text, now=EVENING) == parse_since(meant, now=EVENING)
    finally:
        SHOW_NOTE.reset(token)
    (note,) = notes
    assert parse_since(note.partition(" means ")[2]) == parse_since(meant)


@pytest.mark.parametrize("zone", ["Europe/Berlin"], indirect=True)
@pytest.mark.parametrize("age", ["", "; 2h 3min ago", "; 1 day 4h ago"])
def test_the_stamp_of_systemctl_is_read(age):
    assert parse_since(f"Fri 2025-01-31 19:30:00 CET{age}") == EVENING


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("25:00", "write a date"),
        ("22:00 or so", "write a date"),
        ("yesterday 25:00", "write a date"),
        ("Feb 30 22:00:05", "write a date"),
        ("Jan 31 2024", "write a time"),
        ("today 22:00", "in the future"),
        ("Mon 2025-01-31 18:30:00 UTC", "that day is a Fri"),
        ("last night", "1d or 2w; or 2027-01-31, or 'yesterday 22:00'"),
    ],
)
def test_a_wrong_recent_time_is_refused(text, advice):
    with pytest.raises(UsageError, match=advice):
        parse_since(text, now=EVENING)


def test_only_a_path_becomes_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for text in (
        *("s3:bucket", "s3:/b/x", "s3//b", "s3/b", "b2:b:x", "nas:/export", "nas:", "me@nas/x"),
        *("\\\\nas\\x", "//nas/x", "D:\\x", "[::1]:/x", "127.0.0.1/x", "b.s3.example.com", "~/x"),
        *("nas.lan/x", "file://nas/x", "file:////nas/x", "file://", "", " /mnt/x", "/mnt/x\r"),
        *("$NAS/x", '"/mnt/x"', "\ufeff/mnt/x", "me:hunter2@nas:/x", "s3://me:hunter2@b"),
    ):
        with pytest.raises(UsageError) as raised:
            locations.parse(text, may_be_new=True)
        assert "hunter2" not in str(raised.value)
    for text in ("backups", "my backups/18:30", "./nas:/x", "backup.d/x", "/mnt/a:b", ".old/x"):
        assert locations.parse(text, may_be_new=True) == str(tmp_path / text)
    for text in ("file:///mnt/x", "file:/mnt/x", "file://localhost/mnt/x"):
        assert locations.parse(text) == "/mnt/x"


@pytest.mark.parametrize("is_mount_point", [False, True])
async def test_a_target_whose_drive_is_away_is_never_made_anew(tmp_path, is_mount_point):
    nas, key = tmp_path / "nas", str(tmp_path / "key")
    (tmp_path / "link").symlink_to(nas)
    async with one_node() as site:
        await targets.add(site.client, "nas", str(nas), key)
        async with targets.opened(site.client, "nas") as running:
            nas.rename(tmp_path / "away")
            if is_mount_point:
                nas.mkdir()
            before = set(tmp_path.rglob("*"))
            for use in (lambda: running.put("data/x", b""), running.listing, running.check):
                with pytest.raises(UnreachableError, match="mount its drive"):
                    await use()
            for name, place in (("nas", "nas"), ("b", "nas/"), ("b", "link"), ("b", "nas/sub")):
                for key_file in (key, key + "2"):
                    with pytest.raises(UsageError, match="Mount its drive"):
                        await targets.add(site.client, name, f"{tmp_path}/{place}", key_file)
            with pytest.raises(UsageError, match="Mount its drive"):
                async with targets.opened(site.client, "nas"):
                    pass
            assert set(tmp_path.rglob("*")) == before
            nas.mkdir(exist_ok=True)  # It comes back as another device.
            for each in (tmp_path / "away").iterdir():
                each.rename(nas / each.name)
            await running.check()
        assert not (await targets.add(site.client, "nas", str(nas), key))[1]
