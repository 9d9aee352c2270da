"""How the status prints the findings of health."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from sheepctl.output import print_facts, print_verdict
from sheepfs.admin.base.codes import ABSENCES, DOWN, OUTAGE_CAUSES
from sheepfs.admin.base.text import moment
from sheepfs.admin.health.health import Finding, Health

MOST_OF_A_CODE = 10
"""So that a hundred stalled disks do not push their cause off the screen."""
_OF_SINGLE_DISKS = ("mount-vanished", "flushes-fail", "disk-stalled", "reads-wait")
_BEFORE_IF = re.compile(r"\. (?=If )")
_Row = tuple[str, str]


class _Section(NamedTuple):
    """The findings of one code, as labels and texts, and what to do about them."""

    rows: list[_Row]
    remedies: list[str]


def exit_code(health: Health) -> int:
    """Return 1 if the verdict is `down`, unless only single disks are affected.

    Scripts and plugins take a 1 to mean that the whole storage is unusable.
    """
    down = {each.code for each in health.findings if each.severity == DOWN}
    return int(not down.issubset(_OF_SINGLE_DISKS))


def print_health(health: Health, width: int | None = None) -> None:
    """Print the verdict with the first cause, and then each finding with its remedy.

    Args:
        width: of the findings, in columns. The first line is never wrapped: scripts read it.
    """
    print_verdict(health.verdict, _headline(health.findings))
    if health.findings:
        print_facts(_rows(health.findings), width)
        print()


def _first_cause(findings: Sequence[Finding]) -> Finding | None:
    loud = [each for each in findings if each.affects_verdict and not each.muted_until]
    # A warning such as a late scrub explains no outage.
    telling = [each for each in loud if each.code in OUTAGE_CAUSES or each.severity == DOWN]
    return next(iter(telling or loud), None)


def _headline(findings: Sequence[Finding]) -> list[str]:
    problems = [each for each in findings if each.affects_verdict]
    loud = [each for each in problems if not each.muted_until]
    parts = [cause.text] if (cause := _first_cause(findings)) else []
    if len(loud) > 1:
        parts.append(f"and {len(loud) - 1} more")
    if muted := len(problems) - len(loud):
        parts.append(f"{muted} muted")
    return parts


def _rows(findings: Sequence[Finding]) -> Iterator[_Row]:
    """Yield the findings. Neighbours with the same remedies share them."""
    for remedies, neighbours in groupby(_by_code(findings), lambda each: each.remedies):
        for each in neighbours:
            yield from each.rows
        yield from (("to do", remedy) for remedy in remedies)


def _by_code(findings: Sequence[Finding]) -> Iterator[_Section]:
    in_first_line = _first_cause(findings)
    has_cause = any(each.code in ABSENCES for each in findings)
    for (code, until), group in groupby(findings, lambda each: (each.code, each.muted_until)):
        alike = list(group)
        shown = alike[:MOST_OF_A_CODE]
        is_explained = has_cause and alike[0].follows
        label = "muted" if until else "follows" if is_explained else alike[0].severity
        end = f" until {moment(until)}" if until else ""
        rows = []
        for each in shown:
            text = "see the first line" if each is in_first_line else each.text
            rows.append((label, f"{text} [{each.name}]{end}"))
        if more := len(alike) - len(shown):
            rows.append((label, f"and {more} more, which --json lists [{code}]"))
        remedies = (each.remedy for each in shown if each.has_own_remedy or not is_explained)
        yield _Section(rows, [] if until else _without_repeats(remedies))


def _without_repeats(remedies: Iterable[str]) -> list[str]:
    """Give each remedy once, and also a last sentence "If ..." that several share.

    For example, the remedy of each node of a dead host ends with how to remove that host.
    """
    by_ending: dict[str, list[str]] = {}
    for remedy in dict.fromkeys(remedies):
        ending = _BEFORE_IF.split(remedy)[-1]
        by_ending.setdefault(ending, []).append(remedy)
    lines = []
    for ending, alike in by_ending.items():
        if len(alike) == 1:
            lines += alike
        else:
            lines += [each.removesuffix(f". {ending}") for each in alike if each != ending]
            lines.append(ending)
    return lines
