"""What a drive says of its own wear and health.

`smartctl` needs root, so sheepfs-smart.service runs it and leaves its JSON where the daemon can
read it. A missing or malformed report means only that nothing is known.

Source: smartmontools, src/ataprint.cpp, src/nvmeprint.cpp and src/scsiprint.cpp.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from sheepfs.core.errors import MALFORMED
from storaged.membership.drive_report import serial_number

REPORTS = Path("/run/sheepfs-smart")
READ_EVERY_S = 10.0
MANY_BAD_SECTORS = 16
"""A few are normal, and are repaired from other nodes."""
_NVME_LOG = "nvme_smart_health_information_log"
_NVME_WARNINGS = {
    0x01: "its spare blocks are running out",
    0x04: "its reliability is degraded",
    0x08: "it has become read-only",
    0x10: "its power-loss protection has failed",
}
"""Bits of `critical_warning`. 0x02 is the temperature, which a new drive would not mend."""
_ENDURANCE_STATISTIC = (7, 8)
"""The page and offset of "Percentage Used Endurance Indicator" among ATA's device statistics."""
_LIFE_LEFT = ("SSD_Life_Left", "Wear_Leveling")
"""How the attributes begin from which smartctl derives `endurance_used`."""
_MICRON_LIFE_LEFT = (202, "Percent_Lifetime_Remain")


class Smart(NamedTuple):
    """`wear_percent`: how much of its rated life an SSD has used. It can exceed 100."""

    wear_percent: int | None = None
    problems: tuple[str, ...] = ()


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
            self._read_at, self._known = now, Smart(max(wear, default=None), problems)
        return self._known

    def _read(self, name: str) -> Smart:
        with suppress(OSError, *MALFORMED):
            file = self._reports / f"{name}.json"
            report = json.loads(file.read_bytes())
            # An older report may be about the drive that this one has replaced. The serial number
            # cannot decide alone: behind some adapters, the kernel knows another one.
            is_same = report.get("serial_number") == self._serials[name]
            if is_same or file.stat().st_mtime > self._started:
                return parse(report)
        return Smart()


def parse(report: Mapping[str, Any]) -> Smart:
    """Return the gist of what `smartctl --json` has printed."""
    wear = next((int(percent) for percent in _wear(report) if percent is not None), None)
    return Smart(wear, tuple(_problems(report)))


def _wear(report: Mapping[str, Any]) -> Iterator[int | None]:
    """Yield what each source says, the best first. Older versions of smartctl lack the first."""
    yield report.get("endurance_used", {}).get("current_percent")
    yield report.get(_NVME_LOG, {}).get("percentage_used")
    yield report.get("scsi_percentage_used_endurance_indicator")
    for page in report.get("ata_device_statistics", {}).get("pages", ()):
        for row in page.get("table", ()):
            if (page["number"], row["offset"]) == _ENDURANCE_STATISTIC:
                yield row.get("value")
    for row in _attributes(report):
        is_life_left = row["id"] >= 100 and row["name"].startswith(_LIFE_LEFT)
        if "value" in row and (is_life_left or (row["id"], row["name"]) == _MICRON_LIFE_LEFT):
            yield max(100 - row["value"], 0)


def _problems(report: Mapping[str, Any]) -> Iterator[str]:
    if _NVME_LOG in report:
        warnings = report[_NVME_LOG].get("critical_warning", 0)
        yield from (text for bit, text in _NVME_WARNINGS.items() if warnings & bit)
        if (errors := int(report[_NVME_LOG].get("media_errors", 0))) >= MANY_BAD_SECTORS:
            yield f"it has had {errors} media errors"
    elif report.get("smart_status", {}).get("passed") is False:
        yield "it predicts its own failure"
    for row in _attributes(report):
        if row.get("when_failed") == "now" and row["flags"]["prefailure"]:
            yield f"{row['name']} has reached its limit"
        elif row["name"] == "Current_Pending_Sector" and row["raw"]["value"] >= MANY_BAD_SECTORS:
            yield f"it cannot read {row['raw']['value']} sectors"


def _attributes(report: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return list(report.get("ata_smart_attributes", {}).get("table", ()))
