"""Muting findings for a time. `checks/muting.py` says what a mute covers."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.codes import CODES
from sheepfs.admin.base.finding import Finding
from sheepfs.admin.base.session import Session
from sheepfs.admin.health.checks.muting import SETTING, Mute, MutesRecord
from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import excerpt
from sheepfs.metadata.transactions import Draft

__all__ = ["Mute", "list_all", "mute", "unmute"]

LONGEST_DAYS = 365
MOST_MUTES = 200
LONGEST_SUBJECT = 300


@with_session
async def mute(session: Session, code: str, subject: str = "", *, for_s: float) -> Mute:
    """Mute a finding, which need not exist yet; without a subject, all findings of the code.

    The mute ends early if a finding that it covers gets much worse.
    """
    # Imported late: listing the mutes needs none of the checks.
    from sheepfs.admin.health.health import get_health

    _check_code(code)
    if not 1 <= for_s <= LONGEST_DAYS * 86400:
        raise UsageError(f"a mute lasts between a second and {LONGEST_DAYS} days")
    if len(subject) > LONGEST_SUBJECT:
        raise UsageError(f"a subject has at most {LONGEST_SUBJECT} characters")
    findings = (await get_health(session)).findings
    key, made = session.keys.setting(SETTING), Mute(code, subject, round(time.time() + for_s))

    async def decide(draft: Draft) -> None:
        record = await draft.get(key, MutesRecord) or MutesRecord()
        record = record.with_mute(made, findings)
        if len(record.until) > MOST_MUTES:
            raise UsageError(f"there are {MOST_MUTES} mutes already: unmute some first")
        draft.put(key, record)

    await session.catalog.records.commit(decide)
    return made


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
        ended = [m for m in record.mutes() if m.code == code and subject in ("", m.subject)]
        for each in ended:
            del entries[f"{code} {each.subject}"]
        if ended:
            draft.put(key, replace(record, until=entries))
        return ended

    return await session.catalog.records.commit(decide)


@with_session
async def list_all(session: Session) -> list[Mute]:
    """Return the mutes that have not ended."""
    return (await session.setting(SETTING, MutesRecord())).mutes()


@with_session
async def review(session: Session, findings: Sequence[Finding]) -> list[Mute]:
    """Store `MutesRecord.reviewed`, and return the mutes that this has ended.

    Health ignores an outgrown mute anyway, but would obey it again if the finding got better.
    """
    key = session.keys.setting(SETTING)

    async def decide(draft: Draft) -> list[Mute]:
        record = await draft.get(key, MutesRecord) or MutesRecord()
        if (reviewed := record.reviewed(findings)) != record:
            draft.put(key, reviewed)
        kept = reviewed.mutes()
        return [each for each in record.mutes() if each not in kept]

    if not any(each.amounts for each in findings):
        return []
    return await session.catalog.records.commit(decide)


def _check_code(code: str) -> None:
    if code not in CODES:
        raise UsageError(
            f"no finding has the code {excerpt(code)}: `sheepctl cluster status` shows each"
            " finding's code and subject in brackets"
        )
