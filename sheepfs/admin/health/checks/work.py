"""Procedures that have failed or were abandoned."""

from __future__ import annotations

from collections.abc import Iterator

from sheepfs.admin.base.finding import Finding, finding
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.core.quoting import printable
from sheepfs.metadata.work_records import WorkRecord


def check_work(facts: Facts) -> Iterator[Finding]:
    """Name the host of each, and the command that finishes it."""
    # A restart has two records while it has the turn.
    for subject, work in {_subject(work): work for work in facts.unfinished_work}.items():
        line, host = work.command_line, work.host
        if work.failure:
            text = f"`{line}` on {host} has not finished: {work.failure}"
            remedy = f"mend any cause, and run `{line}` on {host}"
        else:
            text = f"`{line}` on {host} has not finished, and no longer runs"
            remedy = f"run `{line}` on {host}"
        if host not in facts.live_hosts:
            remedy += f". If that host is gone or renamed, run `sheepctl host dismiss {host}`"
        yield finding("work-unfinished", *map(printable, (subject, text, remedy)))


def _subject(work: WorkRecord) -> str:
    return f"{work.host}: {work.command} {work.subject}".rstrip()
