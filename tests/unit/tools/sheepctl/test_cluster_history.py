"""What the curves of a cluster tell, and `sheepctl cluster history`."""

from __future__ import annotations

import time

import pytest

from fakes.sheepctl_bench import Bench
from fakes.snapshot_taker import KEYS
from sheepfs.admin.health.history.charts import pace
from sheepfs.core.curves import DAY, HOUR, MONTH, WEEK, CurvePoint, Curves, Span, due

GIB = 1 << 30


def filling(span: Span, count: int, per_step: int, total: int = 1000 * GIB) -> Curves:
    """Return curves with so many points of one span, in which a disk fills up."""
    points = [CurvePoint(n * span.step_s, used=n * per_step, total=total) for n in range(count)]
    return {HOUR.name: [], DAY.name: [], MONTH.name: [], span.name: points}


@pytest.mark.parametrize(
    ("curves", "said"),
    [
        (filling(MONTH, 101, GIB), "full in about 7 months, at the pace of the last 25 days"),
        (filling(DAY, 81, 10 * GIB), "full in about 5 hours, at the pace of the last 20 hours"),
        (filling(DAY, 7, 100 * GIB), "None"),
        (filling(MONTH, 100, 0), "None"),
        (filling(MONTH, 100, -GIB, 2000 * GIB), "None"),
        (filling(MONTH, 100, GIB // 100), "None"),
    ],
)
def test_how_soon_disks_are_full_is_told_if_it_is_soon(curves: Curves, said: str) -> None:
    assert str(pace(curves)) == said


def test_a_new_disk_is_no_news_of_the_pace() -> None:
    curves = filling(DAY, 50, GIB)
    after = [CurvePoint(one.at + 86400, used=one.used, total=3000 * GIB) for one in curves["day"]]
    both = {**curves, "day": [*curves["day"], *after]}
    assert pace(both) == pace({**curves, "day": after})


def test_history_is_drawn_and_given_as_json(sheepctl: Bench) -> None:
    assert "nothing is known yet" in sheepctl.good("cluster history").out
    now = time.time() // 60 * 60
    for minutes in range(30):
        one = CurvePoint(now - 60 * minutes, writes=30.0 - minutes, latency_s=0.002, total=10 * GIB)
        sheepctl.put(KEYS.curve_point(HOUR.name, HOUR.place(one.at)), one.encode())
    sheepctl.put(KEYS.curve_point(HOUR.name, 70), CurvePoint(now - 3700).encode())
    out = sheepctl.good("cluster history").out
    (row,) = (line for line in out.splitlines() if line.startswith("requests, written"))
    assert row.split()[2:5] == ["16/s", "30/s", "30/s"]
    assert row.rstrip().endswith("▇███|")
    assert " " * 25 in row, "of the first half hour nothing is known"
    told = sheepctl.good("cluster history --json").json
    assert [one["writes"] for one in told["points"]][-2:] == [29.0, 30.0]
    assert len(told["points"]) == 30
    assert sheepctl.good("cluster history month --json").json["points"] == []


def test_a_week_keeps_flushes_and_the_longest_request(sheepctl: Bench) -> None:
    at = time.time() // WEEK.step_s * WEEK.step_s
    calm = CurvePoint(at - 60, flushes=9.0, flush_latency_s=0.01, worst_s=0.02)
    paused = CurvePoint(at, flushes=1.0, flush_latency_s=0.41, worst_s=2.0)
    made = due({HOUR.name: [calm, paused]}, at)[WEEK.name]
    sheepctl.put(KEYS.curve_point(WEEK.name, WEEK.place(at)), made.encode())
    out = " ".join(sheepctl.good("cluster history week").out.split())
    for row in ("requests, flushed 5.0/s", "latency, flush 50 ms", "any kind 2.0 s", "--top"):
        assert row in out


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--top --node 1", "only one of"),
        ("--since 2h", "need one of"),
        ("day --top --since 2h", "either"),
        ("month --top", "only a week"),
        ("--top --until 9d", "only a week"),
        ("--top --since 1h --until 2h", "before its end"),
        ("--node 7", "there is no node 7"),
        ("--node sdb", "--node"),
        ("--disk nothing", "there is no disk"),
    ],
)
def test_a_question_without_an_answer_is_refused(sheepctl: Bench, options: str, said: str) -> None:
    done = sheepctl(f"cluster history {options}")
    assert done.code
    assert said in done.err


def test_a_time_of_day_is_taken_as_typed(sheepctl: Bench) -> None:
    start = time.time() - 7200
    since, until = (time.localtime(at) for at in (start, start + 3600))
    typed = ("--since", time.strftime("%H:%M", since), "--until", time.strftime("%b %d %T", until))
    told = sheepctl.good("cluster history --top --json", *typed).json
    # In the hour that repeats when the clocks go back, a time means the first.
    assert start - 3720 <= told["since"] <= start
    assert told["since"] < told["until"] <= start + 3720
