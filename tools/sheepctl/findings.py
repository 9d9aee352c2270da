"""How the status prints the findings of health."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from sheepctl.output import print_facts, print_verdict
from sheepfs.api.checks.codes import ABSENCES, DOWN, OUTAGE_CAUSES
from sheepfs.api.health import Finding, Health
from sheepfs.api.text import moment

MOST_OF_A_CODE = 10
"""So that a hundred stalled disks do not push their cause off the screen."""
_OF_SINGLE_DISKS = ("mount-vanished", "flushes-fail", "disk-stalled", "reads-wait")


def exit_code(health: Health) -> int:
    """Return 1 if the verdict is `down`, unless only single disks are affected.

    Scripts and plugins take a 1 to mean that the whole storage is unusable.
    """
    down = {each.code for each in health.findings if each.severity == DOWN}
    return int(not down.issubset(_OF_SINGLE_DISKS))


def print_health(health: Health) -> None:
    """Print the verdict with the first cause, and then each finding with its remedy."""
    print_verdict(health.verdict, _headline(health.findings))
    if health.findings:
        print_facts(_rows(health.findings))
        print()


def _headline(findings: Sequence[Finding]) -> list[str]:
    problems = [each for each in findings if each.affects_verdict]
    loud = [each for each in problems if not each.muted_until]
    # A warning such as a late scrub explains no outage.
    telling = [each for each in loud if each.code in OUTAGE_CAUSES or each.severity == DOWN]
    parts = [each.text for each in (telling or loud)[:1]]
    if len(loud) > 1:
        parts.append(f"and {len(loud) - 1} more")
    if muted := len(problems) - len(loud):
        parts.append(f"{muted} muted")
    return parts


def _rows(findings: Sequence[Finding]) -> Iterator[tuple[str, str]]:
    has_cause = any(each.code in ABSENCES for each in findings)
    for (code, until), group in groupby(findings, lambda each: (each.code, each.muted_until)):
        alike = list(group)
        shown = alike[:MOST_OF_A_CODE]
        is_explained = has_cause and alike[0].follows
        label = "muted" if until else "follows" if is_explained else alike[0].severity
        end = f" until {moment(until)}" if until else ""
        yield from ((label, f"{each.text} [{each.name}]{end}") for each in shown)
        if more := len(alike) - len(shown):
            yield label, f"and {more} more, which --json lists [{code}]"
        if not until:
            remedies = (each.remedy for each in shown if each.has_own_remedy or not is_explained)
            yield from (("to do", remedy) for remedy in dict.fromkeys(remedies))
