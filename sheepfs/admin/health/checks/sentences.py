"""The released lists `reasons` and `advice`, derived from findings."""

from __future__ import annotations

from collections.abc import Iterable

from sheepfs.admin.base.codes import ABSENCES, DOWN
from sheepfs.admin.base.finding import Finding

_REMEDY_IN_ADVICE = ABSENCES | {
    *("drive-failing", "mount-vanished", "etcd-member-down", "node-full", "node-nearly-full"),
    *("blocks-corrupt", "replicas-unrepairable"),
    *("packs-lost", "packs-unreadable", "stripes-unreadable"),
}
"""Scripts look for the remedies of these codes in `advice`, and for all others in `reasons`."""


def reasons(findings: Iterable[Finding]) -> list[str]:
    """Return why the verdict is not `ok`, beginning with what is down."""
    return [
        each.text if each.code in _REMEDY_IN_ADVICE else each.line
        for each in sorted(findings, key=lambda each: each.severity != DOWN)
        if each.affects_verdict
    ]


def advice(findings: Iterable[Finding]) -> list[str]:
    """Return what to do, as far as `reasons` does not say it."""
    found = []
    for each in findings:
        if not each.affects_verdict:
            found.append(each.line)
        elif each.code in _REMEDY_IN_ADVICE and each.has_own_remedy:
            found.append(each.remedy)
    return list(dict.fromkeys(found))
