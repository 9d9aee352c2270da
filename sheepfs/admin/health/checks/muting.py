"""The record of the mutes, and which findings they cover.

Always holds:
- A mute silences alerts. It changes no verdict, because scripts take `ok` to mean that all is safe.
- A mute covers only its own code. It ends at its time, or when its finding gets much worse.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from sheepfs.admin.base.codes import ABSENCES, DEGRADED
from sheepfs.admin.base.finding import Finding
from sheepfs.admin.health.checks import worsening
from sheepfs.core.record_format import LATER, Record

SETTING = "mutes"


@dataclass(frozen=True, slots=True)
class Mute:
    """An empty `subject` stands for all. `until` is in seconds since 1970."""

    code: str
    subject: str
    until: float


@dataclass(frozen=True, slots=True)
class MutesRecord(Record):
    """All mutes of a cluster.

    Attributes:
        until: `CODE SUBJECT` -> when its mute ends, in whole seconds since 1970.
        baselines: of the muted findings; see `worsening`.
    """

    until: dict[str, str] = field(default_factory=dict)
    baselines: str = field(default="", metadata=LATER)

    def current(self) -> dict[str, str]:
        """Return the entries that have not ended."""
        now = time.time()
        return {name: end for name, end in self.until.items() if end.isdecimal() and int(end) > now}

    def mutes(self) -> list[Mute]:
        """Return the mutes that have not ended."""
        found = []
        for entry, until in sorted(self.current().items()):
            code, _, subject = entry.partition(" ")
            found.append(Mute(code, subject, int(until)))
        return found

    def with_mute(self, made: Mute, findings: Sequence[Finding]) -> MutesRecord:
        """Add or renew a mute, which accepts its findings as they are now."""
        entry = f"{made.code} {made.subject}"
        others = {
            name: baseline
            for name, baseline in worsening.decode(self.baselines).items()
            if entry not in _entries_for(name)
        }
        until = self.current() | {entry: str(int(made.until))}
        return replace(self, until=until, baselines=worsening.encode(others)).reviewed(findings)

    def reviewed(self, findings: Sequence[Finding]) -> MutesRecord:
        """Drop the mutes of findings that are much worse, and give new muted findings a baseline.

        This reads no clock, so that an alert service with a wrong one erases no mute.
        """
        amounts, baselines = worsening.amounts_of(findings), worsening.decode(self.baselines)
        worse = worsening.much_worse(amounts, baselines)
        ended = {entry for name in worse for entry in _entries_for(name)}
        until = {entry: end for entry, end in self.until.items() if entry not in ended}
        kept = {
            name: baseline
            for name, baseline in (amounts | baselines).items()
            if _entries_for(name) & until.keys()
        }
        return replace(self, until=until, baselines=worsening.encode(kept))


def _entries_for(name: str) -> set[str]:
    """Return the entries that would mute a finding: its own, and the one for its whole code."""
    code, _, subject = name.partition(" ")
    return {f"{code} {subject}", f"{code} "}


def apply_mutes(findings: Sequence[Finding], mutes: Iterable[Mute]) -> tuple[Finding, ...]:
    """Mark the findings that are muted, and put them last.

    If every absent node is muted, so are the missing copies and the recovery that follow. What
    stops I/O is never muted along with something else.
    """
    ends = {(each.code, each.subject): each.until for each in mutes}

    def end_of(code: str, subject: str) -> float:
        return max(ends.get((code, ""), 0.0), ends.get((code, subject), 0.0))

    absent = [end_of(each.code, each.subject) for each in findings if each.code in ABSENCES]
    # A node that is back and resyncs is still covered by the mute of its absence.
    back = [
        max(end_of(code, each.subject) for code in ABSENCES)
        for each in findings
        if each.code == "node-recovering"
    ]
    end_of_causes = min(absent or back, default=0.0)
    loud, muted = [], []
    for each in findings:
        inherited = end_of_causes if each.follows and each.severity == DEGRADED else 0.0
        if until := max(end_of(each.code, each.subject), inherited):
            muted.append(replace(each, muted_until=until))
        else:
            loud.append(each)
    return (*loud, *muted)
