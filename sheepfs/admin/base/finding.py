"""One thing that is wrong with a cluster."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from sheepfs.admin.base.codes import CODES, DEGRADED, DOWN


@dataclass(frozen=True, slots=True)
class Finding:
    """What a check has found. Programs go by `code` and `subject`; the sentences may change.

    Attributes:
        code: the kind of trouble, as listed in docs/reference/findings.md.
        subject: a node's id, or the name of a disk, host or the like; empty for the whole cluster.
        severity: `down`, `degraded`, `warning` or `advice`.
        follows: it merely follows from another trouble, as missing copies do from a dead node.
        muted_until: in seconds since 1970; None unless it is muted.
        key: names a warning's alert; empty for other severities.
        gist: changes when a warning has other causes or victims. Its alert is then sent again.
        amounts: how bad each symptom is, such as a number of blocks. If one grows much, or a new
            one appears, the finding's mute ends and its alert is sent again.
    """

    code: str
    subject: str
    severity: str
    text: str
    remedy: str
    follows: bool = False
    muted_until: float | None = None
    key: str = ""
    gist: str = ""
    amounts: Mapping[str, float] = field(default_factory=dict, hash=False)

    @property
    def affects_verdict(self) -> bool:
        """Whether the cluster is not `ok` because of it."""
        return self.severity in (DOWN, DEGRADED)

    @property
    def name(self) -> str:
        """The code and the subject, which stay the same for as long as the trouble lasts."""
        return f"{self.code} {self.subject}".rstrip()

    @property
    def has_own_remedy(self) -> bool:
        """Whether the remedy is for this very case, and not the general one of its code."""
        return self.remedy != CODES[self.code].remedy

    @property
    def line(self) -> str:
        """The text and its own remedy in one sentence."""
        if not self.has_own_remedy:
            return self.text
        return f"{self.text}{'; ' if ': ' in self.text else ': '}{self.remedy}"


def finding(
    code: str,
    subject: str | int,
    text: str,
    remedy: str = "",
    gist: str = "",
    *,
    amounts: Mapping[str, float] | None = None,
) -> Finding:
    """Return a finding. A new subject sends a new alert, so keep amounts and times out of it."""
    kind = CODES[code]
    return Finding(
        code,
        str(subject),
        kind.severity,
        text,
        remedy or kind.remedy,
        kind.follows,
        key=kind.key.format(subject),
        gist=digest(gist),
        amounts=dict(amounts or {}),
    )


def digest(text: str) -> str:
    """Return a short signature for a text of any length."""
    return text and hashlib.sha256(text.encode(errors="replace")).hexdigest()[:16]


def verdict_of(findings: Iterable[Finding]) -> str:
    """Return the worst severity; `ok` if there are only warnings and advice."""
    severities = {each.severity for each in findings}
    return next((worst for worst in (DOWN, DEGRADED) if worst in severities), "ok")


def lines(findings: Iterable[Finding]) -> list[str]:
    """Return the `line` of each finding."""
    return [each.line for each in findings]


def some(names: Iterable[str], most: int = 5) -> str:
    """List the first names, and count the others."""
    found = list(names)
    more = f" and {len(found) - most} more" if len(found) > most else ""
    return ", ".join(found[:most]) + more
