"""The report on schedules and backups. Its problems are findings of health in another form."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from sheepfs.admin.backup.state import findings
from sheepfs.admin.backup.state.ages import Age
from sheepfs.admin.backup.state.findings import MOST_NAMED, START_SERVICE, summary
from sheepfs.admin.backup.state.listing import read_named
from sheepfs.admin.backup.state.status import Status, freezers, list_all, read_state, services
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.codes import BACKUP_CODES
from sheepfs.admin.base.finding import Finding
from sheepfs.admin.base.text import moment

__all__ = [
    "MOST_NAMED",
    "START_SERVICE",
    "Problem",
    "Report",
    "Status",
    "freezers",
    "gaps_of",
    "list_all",
    "problems",
    "problems_in",
    "problems_of",
    "read_named",
    "report",
    "services",
    "summary",
]


@dataclass(frozen=True, slots=True)
class Problem:
    """Something that needs an operator. `key` stays the same while it lasts."""

    key: str
    text: str
    remedy: str
    gist: str = ""
    """Changes when the problem has other causes or victims, not whenever its text does."""

    def content(self) -> dict[str, str]:
        """Return it as JSON."""
        return {"key": self.key, "text": self.text, "remedy": self.remedy}


@dataclass(frozen=True, slots=True)
class Report:
    """The state of all backups at the time `now`; `ages` has the oldest first."""

    now: float
    ages: Sequence[Age]
    problems: Sequence[Problem]

    def content(self) -> dict[str, Any]:
        """Return it as JSON."""
        return {
            "disks": len({each.vdi for each in self.ages}),
            "oldest": next((each.taken for each in self.ages if each.taken), None),
            "overdue": [
                {
                    "vdi": a.name,
                    "target": a.target,
                    "schedule": a.schedule,
                    "taken": a.taken or None,
                }
                for a in self.ages
                if a.is_overdue(self.now)
            ],
            "problems": [each.content() for each in self.problems],
        }

    def __str__(self) -> str:
        if not self.ages:
            return "no disk has scheduled backups"
        facts = self.content()
        late = len({each["vdi"] for each in facts["overdue"]})
        parts = [f"{late} of {facts['disks']} disks overdue"]
        if lacking := len({each.vdi for each in self.ages if not each.taken}):
            parts.append(f"{lacking} without any backup")
        if facts["oldest"]:
            parts.append(f"the oldest last good backup is of {moment(facts['oldest'])}")
        return "; ".join(parts)


async def problems(client: Client, now: float) -> list[Problem]:
    """Return overdue backups, failed runs, lagging standbys, and guests that were left frozen."""
    return list((await report(client, now)).problems)


async def report(client: Client, now: float) -> Report:
    """Return the age of each disk's last good backup, and all problems."""
    state = await read_state(client, now)
    return Report(now, state.ages, problems_in(findings.findings_of(state, now)))


def problems_of(status: Status, now: float) -> Iterator[Problem]:
    """Yield the problems of one schedule's runs. One that is paused has none."""
    yield from problems_in(findings.findings_of_runs(status, now))


def gaps_of(status: Status) -> list[Problem]:
    """Return which data of VMs a schedule's last run has missed, even if the schedule is paused."""
    return problems_in(findings.findings_of_gaps(status))


def problems_in(findings: Iterable[Finding]) -> list[Problem]:
    """Return the findings that are about schedules and backups, as problems."""
    return [
        Problem(each.key, each.text, each.remedy, each.gist)
        for each in findings
        if each.code in BACKUP_CODES
    ]
