"""The one parser of typed values: what it reads, what it says about it, and what it refuses."""

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from e2e.soak import slow
from fakes.snapshot_taker import KEYS
from sheepctl.commandline.parser import build_parser
from sheepfs.admin.base.settings import RECOVERY
from sheepfs.admin.base.text import moment, time_of_day
from sheepfs.core.errors import UsageError
from sheepfs.core.records import NameRecord, SnapshotRecord
from sheepfs.runtime import units
from sheepfs.runtime.feedback import SHOW_NOTE

pytestmark = slow

SEEDED = settings(derandomize=True, max_examples=300, deadline=None)
NOW = 1_800_000_000.0
G = 1 << 30


def resize(text):
    return units.parse_new_size(text, 20 * G)


def since(text):
    return units.parse_since(text, now=NOW)


def until(text):
    return units.parse_until(text, now=NOW)


def days(text):
    return units.parse_duration(text, unit="d")


PARSERS = [
    *(units.parse_size, units.parse_offset, resize, units.parse_rate, units.parse_count),
    *(units.parse_iops, units.parse_number, units.parse_duration, days, units.parse_date),
    *(since, until),
]


@pytest.fixture
def notes():
    said = []
    token = SHOW_NOTE.set(said.append)
    yield said
    SHOW_NOTE.reset(token)


@pytest.mark.parametrize(
    ("parse", "text", "value"),
    [
        (units.parse_size, "20Gi", 20 * G),
        (units.parse_size, " 20\N{NO-BREAK SPACE}GiB\n", 20 * G),
        (units.parse_size, ".5g", G // 2),
        (units.parse_size, "1.2T", 1_319_413_956_608),
        (units.parse_size, "1.1K", 1127),
        (units.parse_size, "1,048,576 bytes", 1 << 20),
        (units.parse_size, "1.2 GiB (1288490189 bytes)", 1_288_490_189),
        (units.parse_size, "1073741824", G),
        (units.parse_offset, "4096", 4096),
        (resize, "+10G", 30 * G),
        (resize, "-1 GiB", 19 * G),
        (resize, "10G", 10 * G),
        (units.parse_rate, "10 MiB/s", 10 << 20),
        (units.parse_rate, "10M", 10 << 20),
        (units.parse_count, "10,000", 10_000),
        (units.parse_iops, "500 reads and writes/s", 500),
        (units.parse_iops, "500 IOPS", 500),
        (units.parse_number, "1e+06", 1e6),
        (units.parse_duration, "2w", 14 * 86400),
        (units.parse_duration, "1 h 30 min", 5400),
        (units.parse_duration, "1H30M", 5400),
        (units.parse_duration, "30 days", 30 * 86400),
        (units.parse_duration, "50 ms", 0.05),
        (days, "7", 7 * 86400),
        (days, "12h", 43200),
        (units.parse_date, "2027-01-15T08:00:00Z", NOW),
        (units.parse_date, "2027-01-15 09:00+01:00", NOW),
        (since, "2h ago", NOW - 7200),
        (since, "2027-01-15 07:00 UTC", NOW - 3600),
        (until, "1d", NOW + 86400),
        (until, "until " + moment(NOW + 600), NOW + 600),
    ],
)
def test_a_plain_form_is_read_without_a_note(parse, text, value, notes):
    assert parse(text) == value
    assert notes == []


@pytest.mark.parametrize(
    ("parse", "text", "value", "said"),
    [
        (units.parse_size, "20", 20, "20 bytes; write 20G"),
        (units.parse_size, "20 GB", 20 * G, "20 GiB"),
        (resize, "+10", 20 * G + 10, "10 bytes"),
        (units.parse_rate, "100Mb/s", 100 << 20, "100 MiB"),
        (units.parse_rate, "100MBps", 100 << 20, "100 MiB"),
        (units.parse_rate, "1 Gbit/s", 125_000_000, "119 MiB/s"),
        (units.parse_rate, "100Mbps", 12_500_000, "counts bits"),
        (units.parse_duration, "6M", 360, "6 minutes"),
        (units.parse_duration, "30", 30, "30 seconds"),
        (units.parse_duration, "7y", 7 * 365 * 86400, "2555 days"),
    ],
)
def test_an_ambiguous_form_is_spelled_out(parse, text, value, said, notes):
    assert parse(text) == value
    (note,) = notes
    assert said in note


@pytest.mark.parametrize("parse", PARSERS)
@pytest.mark.parametrize("unit", ["", "G", "d"])
@pytest.mark.parametrize("number", ["nan", "inf", "1e999", "9" * 30, "9" * 5000, "\u0663", "\x1b"])
def test_an_absurd_value_is_refused_in_one_short_line(parse, number, unit, notes):
    with pytest.raises(UsageError) as refused:
        parse(number + unit)
    assert str(refused.value).isprintable()
    assert len(str(refused.value)) < 160
    assert notes == []


@pytest.mark.parametrize(
    ("parse", "text", "advice"),
    [
        (units.parse_size, "+1G", "write a size"),
        (units.parse_size, "1,024G", "write a size"),
        (resize, "-21G", "the size is 20 GiB"),
        (units.parse_duration, "6 months", "months differ"),
        (units.parse_duration, "1h30", "write a time"),
        (units.parse_duration, "6M 2d", "write a time"),
        (units.parse_date, "2027-02-30", "write a date"),
        (units.parse_date, "01/02/2027", "write a date"),
        (until, "2020-01-01", "in the past"),
        (since, "2030-01-01", "in the future"),
        (units.parse_iops, "0", "1 or more"),
    ],
)
def test_a_refusal_says_what_to_write(parse, text, advice):
    with pytest.raises(UsageError, match=advice):
        parse(text)


WORDS = "0 1 9 999999999 . , - + e _ : / G iB B bit ps /s d M min y T Z 2027-01-31 0001- 23:59"
NEARLY_VALUES = st.lists(st.sampled_from([" ", *WORDS.split()]), max_size=8).map("".join)


@SEEDED
@given(NEARLY_VALUES | st.text())
def test_any_text_is_refused_or_gives_a_value_that_can_be_stored(text):
    for parse in PARSERS:
        try:
            value = parse(text)
        except UsageError:
            continue
        assert abs(json.loads(json.dumps(value, allow_nan=False))) <= units.MAX_INTEGER


@SEEDED
@given(st.integers(0, 1 << 62))
def test_a_printed_size_is_read_again(size):
    shown = units.format_size(size)
    assert units.parse_size(shown) == pytest.approx(size, rel=0.06)
    assert units.parse_rate(f"{shown}/s") == units.parse_size(shown)
    assert units.parse_size(f"{shown} ({size} bytes)") == size


@SEEDED
@given(st.integers(0, units.MAX_DURATION_S) | st.integers(0, 100_000))
def test_a_printed_duration_is_read_again(seconds):
    shown = units.format_duration(seconds)
    assert units.format_duration(units.parse_duration(shown)) == shown
    assert units.parse_duration(shown) == pytest.approx(seconds, rel=0.1)


@SEEDED
@given(st.integers(86400, 30_000_000_000))
def test_a_printed_date_is_read_again(seconds):
    assert moment(units.parse_date(moment(seconds))) == moment(seconds)


@SEEDED
@given(st.floats() | st.integers() | st.just(10**400))
def test_whatever_is_stored_can_be_printed(value):
    for show in (units.format_size, units.format_duration, moment, time_of_day):
        assert show(value).isprintable()


@pytest.mark.parametrize("end", ["8.64e+18", "Infinity"])
def test_a_lock_without_end_that_was_stored_still_holds_and_can_be_shown(end, sheepctl):
    vdi = sheepctl.good("vdi create vm1 1G --json").json["id"]
    stored = SnapshotRecord(99, vdi, G, 3, 4, 4, locked_until=7.0).encode()
    sheepctl.put(KEYS.snapshot(vdi, "t"), stored.replace(b"7.0", end.encode()))
    sheepctl.put(KEYS.vdi_name(vdi), NameRecord("vm1.raw").encode())
    assert "until 9999-12-" in sheepctl.good("snapshot list").out
    assert "Infinity" not in sheepctl.good("snapshot list --json").out
    assert "locked until 9999-12-" in sheepctl.bad(1, "snapshot delete vm1@t")
    assert "1000 years" in sheepctl.bad(2, "snapshot protect vm1@t --for 99999999999999d")


def test_sheepctl_reads_numbers_and_times_with_this_parser(capsys):
    assert build_parser().parse_args(["top", "--interval", "1min"]).interval == 60
    with pytest.raises(SystemExit):
        build_parser().parse_args(["vdi", "create", "a", "1G", "--copies", "\u0663"])
    assert "write a whole number" in capsys.readouterr().err


def test_a_rate_above_any_hardware_is_still_a_rate(sheepctl):
    assert sheepctl.good("scrub set --rate 2T --json").json["rate"] == 2 << 40
    RECOVERY.check(bandwidth=units.parse_rate("1P"))
