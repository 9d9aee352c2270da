"""The bytes of `scrub.json` (I17)."""

from pathlib import Path

from storaged.replica.damage import DAMAGED, LOST_PACK, MISSING, SHARD, UNEQUAL, Problem
from storaged.scrub.findings import Findings, decode, encode
from storaged.scrub.schedule import Kind, Pass, Position, Schedule
from unit.storaged.cold.samples import ID, ORIGIN

STORED = Path(__file__).with_name("format_1")
TIMES = 500.0, 1_700_000_000.0
COUNTS = 7, 8192, 3, 1
PASSES = {Kind.LIGHT: Pass(400.0, None, 5), Kind.DEEP: Pass(100.0, Position(3, 2, 9), 1)}
OF_COPIES = [Problem(ORIGIN.oid, DAMAGED, "rot", (0, 70)), Problem(ORIGIN.oid + 1, UNEQUAL, "tie")]
ENTRIES = [
    *OF_COPIES,
    Problem(ORIGIN.oid + 2, MISSING, is_final=False),
    Problem(ID, LOST_PACK, "too few shards", group=(3, 2)),
    Problem(ID, SHARD, "a page is unknown", group=(133, 2)),
]


def saved():
    schedule, findings = Schedule(), Findings(*COUNTS)
    schedule.passes.update(PASSES)
    for problem in ENTRIES:
        findings.add(problem)
    findings.problems.overflowed(LOST_PACK, (3, 4))
    return encode(schedule, findings, *TIMES)


def record_in(name):
    schedule, findings = decode((STORED / name).read_bytes(), *TIMES)
    assert (schedule.passes, findings) == (PASSES, Findings(*COUNTS))
    return list(findings.problems), findings.problems.overflow


def test_golden_bytes():
    assert saved() == (STORED / "with_entries").read_bytes()
    assert record_in("with_entries") == (ENTRIES, {(LOST_PACK, (3, 4))})


def test_what_an_older_version_saved_opens_whole():
    assert record_in("31ff734b") == (OF_COPIES, set())
