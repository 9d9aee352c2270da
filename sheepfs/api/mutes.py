"""Muting findings for a time.

Always holds:
- A mute silences alerts. It changes no verdict, because scripts take `ok` to mean that all is safe.
- Every mute ends, and covers only its own code, so a trouble that gets worse is reported.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from sheepfs.api.checks.codes import ABSENCES, CODES, DEGRADED
from sheepfs.api.checks.finding import Finding
from sheepfs.api.client import with_session
from sheepfs.api.session import Session
from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import excerpt
from sheepfs.core.record_format import Record
from sheepfs.metadata.transactions import Draft

__all__ = ["Mute", "list_all", "mute", "unmute"]

SETTING = "mutes"
LONGEST_DAYS = 365
MOST_MUTES = 200
LONGEST_SUBJECT = 300


@dataclass(frozen=True, slots=True)
class Mute:
    """An empty `subject` stands for all. `until` is in seconds since 1970."""

    code: str
    subject: str
    until: float


@dataclass(frozen=True, slots=True)
class MutesRecord(Record):
    """`CODE SUBJECT` -> when its mute ends, in whole seconds since 1970."""

    until: dict[str, str] = field(default_factory=dict)

    def current(self) -> dict[str, str]:
        """Return the entries that have not ended."""
        now = time.time()
        return {name: end for name, end in self.until.items() if end.isdecimal() and int(end) > now}


@with_session
async def mute(session: Session, code: str, subject: str = "", *, for_s: float) -> Mute:
    """Mute a finding, which need not exist yet; without a subject, all findings of the code."""
    _check_code(code)
    if not 1 <= for_s <= LONGEST_DAYS * 86400:
        raise UsageError(f"a mute lasts between a second and {LONGEST_DAYS} days")
    if len(subject) > LONGEST_SUBJECT:
        raise UsageError(f"a subject has at most {LONGEST_SUBJECT} characters")
    key, until = session.keys.setting(SETTING), round(time.time() + for_s)

    async def decide(draft: Draft) -> None:
        record = await draft.get(key, MutesRecord) or MutesRecord()
        entries = record.current() | {f"{code} {subject}": str(until)}
        if len(entries) > MOST_MUTES:
            raise UsageError(f"there are {MOST_MUTES} mutes already: unmute some first")
        draft.put(key, replace(record, until=entries))

    await session.catalog.records.commit(decide)
    return Mute(code, subject, until)


@with_session
async def unmute(session: Session, code: str, subject: str = "") -> list[Mute]:
    """End a mute; without a subject, all mutes of the code. Return those that were ended."""
    _check_code(code)
    key = session.keys.setting(SETTING)

    async def decide(draft: Draft) -> list[Mute]:
        record = await draft.get(key, MutesRecord) or MutesRecord()
        entries = record.current()
        if subject and f"{code} " in entries:
            raise UsageError(f"all of {code} is muted: unmute it without a subject")
        ended = [m for m in _mutes(entries) if m.code == code and subject in ("", m.subject)]
        for each in ended:
            del entries[f"{code} {each.subject}"]
        if ended:
            draft.put(key, replace(record, until=entries))
        return ended

    return await session.catalog.records.commit(decide)


@with_session
async def list_all(session: Session) -> list[Mute]:
    """Return the mutes that have not ended."""
    return _mutes((await session.setting(SETTING, MutesRecord())).current())


def _mutes(entries: dict[str, str]) -> list[Mute]:
    found = []
    for name, until in sorted(entries.items()):
        code, _, subject = name.partition(" ")
        found.append(Mute(code, subject, int(until)))
    return found


def _check_code(code: str) -> None:
    if code not in CODES:
        raise UsageError(
            f"no finding has the code {excerpt(code)}: `sheepctl cluster status` shows each"
            " finding's code and subject in brackets"
        )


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
