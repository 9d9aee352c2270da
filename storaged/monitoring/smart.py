"""What a drive says of its own wear and health.

`smartctl` needs root, so sheepfs-smart.service runs it and leaves its JSON where the daemon can
read it: `sdb.json`, and a report of some weeks ago in `sdb.earlier`, to show whether damage grows.
A missing or malformed report means only that nothing is known.

Source: smartmontools, src/ataprint.cpp, src/nvmeprint.cpp and src/scsiprint.cpp.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from sheepfs.core.errors import MALFORMED
from storaged.membership.drive_report import serial_number
from storaged.monitoring.smart_damage import NVME_LOG, attributes, symptoms

REPORTS = Path("/run/sheepfs-smart")
READ_EVERY_S = 10.0
_ENDURANCE_STATISTIC = (7, 8)
"""The page and offset of "Percentage Used Endurance Indicator" among ATA's device statistics."""
_LIFE_LEFT = ("SSD_Life_Left", "Wear_Leveling")
"""How the attributes begin from which smartctl derives `endurance_used`."""
_MICRON_LIFE_LEFT = (202, "Percent_Lifetime_Remain")


class Smart(NamedTuple):
    """The gist of a report.

    Attributes:
        wear_percent: how much of its rated life an SSD has used. It can exceed 100.
        amounts: the name and the amount of the symptom behind each of the `problems`.
    """

    wear_percent: int | None = None
    problems: tuple[str, ...] = ()
    amounts: tuple[tuple[str, int], ...] = ()


class SmartReports:
    """Reads the reports about one node's drives, which are given by their sysfs directories."""

    def __init__(self, drives: Sequence[Path], reports: Path = REPORTS) -> None:
        self._serials = {drive.name: serial_number(drive) for drive in drives}
        self._reports = reports
        self._started = time.time()
        self._read_at, self._known = -inf, Smart()

    def current(self, now: float) -> Smart:
        """Return the worst wear, and all problems. The files are in RAM, so this never blocks."""
        if now - self._read_at >= READ_EVERY_S:
            found = {name: self._read(name) for name in self._serials}
            wear = [each.wear_percent for each in found.values() if each.wear_percent is not None]
            problems = tuple(
                f"{problem} (/dev/{name})" if len(found) > 1 else problem
                for name, each in found.items()
                for problem in each.problems
            )
            # Summed over the drives, since their names can change at a boot.
            amounts = sum((Counter(dict(each.amounts)) for each in found.values()), Counter[str]())
            self._known = Smart(max(wear, default=None), problems, tuple(amounts.items()))
            self._read_at = now
        return self._known

    def _read(self, name: str) -> Smart:
        with suppress(OSError, *MALFORMED):
            file = self._reports / f"{name}.json"
            report = json.loads(file.read_bytes())
            # An older report may be about the drive that this one has replaced. The serial number
            # cannot decide alone: behind some adapters, the kernel knows another one.
            is_same = report.get("serial_number") == self._serials[name]
            if is_same or file.stat().st_mtime > self._started:
                return parse(report, self._earlier(name, report))
        return Smart()

    def _earlier(self, name: str, report: Mapping[str, Any]) -> Mapping[str, Any]:
        with suppress(OSError, *MALFORMED):
            earlier: dict[str, Any] = json.loads((self._reports / f"{name}.earlier").read_bytes())
            if earlier["serial_number"] == report["serial_number"]:
                return earlier
        return {}


def parse(report: Mapping[str, Any], earlier: Mapping[str, Any] | None = None) -> Smart:
    """Return the gist of what `smartctl --json` has printed, now and some weeks `earlier`."""
    wear = next((int(percent) for percent in _wear(report) if percent is not None), None)
    found = symptoms(report, earlier or {})
    amounts = tuple((each.name, each.amount) for each in found)
    return Smart(wear, tuple(each.text for each in found), amounts)


def _wear(report: Mapping[str, Any]) -> Iterator[int | None]:
    """Yield what each source says, the best first. Older versions of smartctl lack the first."""
    yield report.get("endurance_used", {}).get("current_percent")
    yield report.get(NVME_LOG, {}).get("percentage_used")
    yield report.get("scsi_percentage_used_endurance_indicator")
    for page in report.get("ata_device_statistics", {}).get("pages", ()):
        for row in page.get("table", ()):
            if (page["number"], row["offset"]) == _ENDURANCE_STATISTIC:
                yield row.get("value")
    for row in attributes(report):
        is_life_left = row["id"] >= 100 and row["name"].startswith(_LIFE_LEFT)
        if "value" in row and (is_life_left or (row["id"], row["name"]) == _MICRON_LIFE_LEFT):
            yield max(100 - row["value"], 0)
