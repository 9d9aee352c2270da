"""Judges a drive's damage by what `smartctl --json` has printed. Pure.

A drive's own verdict is not enough: many still say PASSED with thousands of bad sectors.

Source: the fields are from smartmontools (src/ataprint.cpp, src/nvmeprint.cpp, src/scsiprint.cpp
and drivedb/drivedb.h). docs/reference/drives.md gives the reasons for the limits.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from math import inf
from typing import Any, NamedTuple

from sheepfs.core.errors import MALFORMED

Report = Mapping[str, Any]

MANY_BAD_SECTORS = 16
"""A few are normal, and are repaired from other nodes."""
_SCSI_LOG_ENTRIES = 20
NVME_LOG = "nvme_smart_health_information_log"
_NVME_WARNINGS = {
    0x01: "its spare blocks are running out",
    0x04: "its reliability is degraded",
    0x08: "it has become read-only",
    0x10: "its power-loss protection has failed",
}
"""Bits of `critical_warning`. 0x02 is the temperature, which a new drive would not mend."""


class Symptom(NamedTuple):
    """A reason to replace a drive. Mutes store `name` and `amount`, to notice if it gets worse."""

    name: str
    text: str
    amount: int = 1


class _Counter(NamedTuple):
    """A kind of damage. It is a symptom once it reaches `limit`, or has grown by `growth_limit`."""

    name: str
    text: str
    limit: float
    growth_limit: float = inf


# Many drives count one physical sector as eight, so no limit is reached by a single bad sector.
_REMAPPED = _Counter("remapped", "it has remapped {} sectors", 100, 24)
_UNREADABLE = _Counter("unreadable", "it cannot read {} sectors", MANY_BAD_SECTORS)
_ERRORS = _Counter("errors", "it has had {} media errors", MANY_BAD_SECTORS, 10)
_SPARE_USED = _Counter("spare_used", "it has used {} % of its spare blocks", inf, 10)


class _Attribute(NamedTuple):
    """An ATA attribute that counts damage. Some drives keep other figures under the same number.

    Attributes:
        names: a pattern that smartctl's name for it must match.
        largest: a greater value is no count. Whole series of SSDs show millions in 187.
    """

    counter: _Counter
    names: str
    largest: int = 1 << 31


_ATTRIBUTES = {
    5: _Attribute(_REMAPPED, "Realloc|Retired|Retried|Bad_Bl"),
    187: _Attribute(_ERRORS, "Unc|Reported_UE|Read_Fail", largest=0xFFFF),
    197: _Attribute(_UNREADABLE, "Pending"),
    198: _Attribute(_UNREADABLE, "Unc|UErr"),
}


def symptoms(report: Report, earlier: Report) -> list[Symptom]:
    """Return what is wrong with a drive. `earlier`: its report of some weeks ago; may be empty."""
    found: list[Symptom] = []
    for section in (_own_verdict(report), _self_tests(report), _damage(report, earlier)):
        with suppress(*MALFORMED):  # One odd section must not hide the others.
            found.extend(section)
    return found


def attributes(report: Report) -> list[Report]:
    """Return the rows of an ATA drive's table of attributes."""
    return list(report.get("ata_smart_attributes", {}).get("table", ()))


def _own_verdict(report: Report) -> Iterator[Symptom]:
    if NVME_LOG in report:
        for bit, text in _NVME_WARNINGS.items():
            if report[NVME_LOG].get("critical_warning", 0) & bit:
                yield Symptom(f"warning_{bit}", text)
    elif report.get("smart_status", {}).get("passed") is False:
        yield Symptom("predicts_failure", "it predicts its own failure")
    for row in attributes(report):
        if row.get("when_failed") == "now" and row["flags"]["prefailure"]:
            yield Symptom(f"attribute_{row['id']}", f"{row['name']} has reached its limit")


def _damage(report: Report, earlier: Report) -> Iterator[Symptom]:
    before = {}
    with suppress(*MALFORMED):
        before = dict(_counts(earlier))
    for counter, amount in _counts(report):
        text, growth = counter.text.format(amount), amount - before.get(counter, amount)
        if growth >= counter.growth_limit:
            yield Symptom(counter.name, f"{text} (recently only {before[counter]})", amount)
        elif amount >= counter.limit:
            yield Symptom(counter.name, text, amount)


def _counts(report: Report) -> Iterator[tuple[_Counter, int]]:
    yield from _ata_counts(report).items()

    if "scsi_grown_defect_list" in report:
        yield _REMAPPED, int(report["scsi_grown_defect_list"])
    if pending := report.get("scsi_pending_defects"):
        yield _UNREADABLE, int(pending.get("count", 0))
    if log := report.get("scsi_error_counter_log"):
        yield _ERRORS, sum(int(each.get("total_uncorrected_errors", 0)) for each in log.values())

    nvme = report.get(NVME_LOG, {})
    if "media_errors" in nvme:
        yield _ERRORS, int(nvme["media_errors"])
    if "available_spare" in nvme:
        yield _SPARE_USED, 100 - int(nvme["available_spare"])


def _ata_counts(report: Report) -> dict[_Counter, int]:
    counts: dict[_Counter, int] = {}
    for row in attributes(report):
        known = _ATTRIBUTES.get(row["id"])
        if known is None or not re.search(known.names, row["name"]):
            continue
        if (count := _raw_count(row["raw"])) <= known.largest:
            # 197 and 198 mostly count the same sectors, so they do not add up.
            counts[known.counter] = max(count, counts.get(known.counter, 0))
    return counts


def _raw_count(raw: Report) -> int:
    """Some drives pack several figures into `value`. `string` has the count first: "8 (0 21)"."""
    first = re.match(r"\d+\b", raw.get("string", ""))
    return int(first[0] if first else raw["value"])


class _SelfTest(NamedTuple):
    """An entry of a drive's log. One that was aborted, or still runs, neither passed nor failed."""

    is_long: bool
    passed: bool
    failed: bool


def _self_tests(report: Report) -> Iterator[Symptom]:
    if any(_has_failed(log(report)) for log in (_ata_tests, _scsi_tests, _nvme_tests)):
        yield Symptom("self_test", "it has failed a self-test")


def _has_failed(newest_first: Iterable[_SelfTest]) -> bool:
    """Only a long test reads the whole drive, so no short one outdates an earlier failure."""
    for test in newest_first:
        if test.failed or (test.passed and test.is_long):
            return test.failed
    return False


def _ata_tests(report: Report) -> Iterator[_SelfTest]:
    logs = report.get("ata_smart_self_test_log", {})
    for row in logs.get("extended", {}).get("table") or logs.get("standard", {}).get("table", ()):
        # The other bits tell whether the test ran in the foreground, and how much of it was left.
        kind, result = row["type"]["value"] & 0x7F, row["status"]["value"] >> 4
        yield _SelfTest(is_long=kind == 2, passed=result == 0, failed=3 <= result <= 8)


def _scsi_tests(report: Report) -> Iterator[_SelfTest]:
    for number in range(_SCSI_LOG_ENTRIES):
        if row := report.get(f"scsi_self_test_{number}"):
            kind, result = row["code"]["value"], row["result"]["value"]
            yield _SelfTest(is_long=kind in (2, 6), passed=result == 0, failed=3 <= result <= 7)


def _nvme_tests(report: Report) -> Iterator[_SelfTest]:
    for row in report.get("nvme_self_test_log", {}).get("table", ()):
        if row:  # An unused entry is null.
            kind, result = row["self_test_code"]["value"], row["self_test_result"]["value"]
            yield _SelfTest(is_long=kind == 2, passed=result == 0, failed=5 <= result <= 7)
