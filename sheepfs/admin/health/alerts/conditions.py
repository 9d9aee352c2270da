"""What is wrong at one moment, in a form that can be compared with an earlier one. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import TYPE_CHECKING

from sheepfs.admin.base.codes import ADVICE, DOWN, WARNING
from sheepfs.admin.base.finding import Finding, digest, verdict_of
from sheepfs.admin.health.checks.worsening import Amounts, amounts_of

if TYPE_CHECKING:
    from sheepfs.admin.health.checks.verdict import Health

HEALTH, ETCD, BACKUP = "health", "etcd", "backup/"
"""Keys of conditions; the last is the prefix for all warnings."""

MOST_OF_A_CODE = 3
"""An alert is short, and many findings of one code must not push the others out."""
_AMOUNT = r"\d+(?:\.\d+)?(?: ?(?:%|[KMGTP]i?B|B|ms|s|min|h|d|(?:byte|second|minute|hour|day)s?))?"
_AMOUNTS = re.compile(rf"(?<![\w.:-])(?<!node ){_AMOUNT}(?: {_AMOUNT})*(?![\w.-])")


@dataclass(frozen=True, slots=True)
class Condition:
    """Something that is wrong.

    Attributes:
        key: the same for as long as it lasts.
        signature: receivers are told again if this changes, whatever the text does.
        is_muted: it opens no alert, and keeps an open one from seeming resolved.
        amounts: of its findings. Receivers are also told again if these get much worse.
    """

    key: str
    title: str
    text: str
    remedy: str
    signature: str = ""
    is_muted: bool = False
    amounts: Amounts = field(default_factory=dict, hash=False)


def of_health(health: Health) -> list[Condition]:
    """Return a condition for the verdict, unless that is `ok`, and one for each warning."""
    warnings = [_of_warning(each) for each in health.findings if each.severity == WARNING]
    return [*_of_verdict(health), *warnings]


def _of_warning(found: Finding) -> Condition:
    key, title = BACKUP + found.key, found.text.partition(": ")[0]
    text, remedy = _describe([found])
    if found.muted_until:
        return Condition(key, f"muted: {title}", text, remedy, "muted", is_muted=True)
    return Condition(key, title, text, remedy, found.gist, amounts=amounts_of([found]))


def _of_verdict(health: Health) -> list[Condition]:
    """Return one condition for all its findings, because one failure causes several of them."""
    found = [each for each in health.findings if each.affects_verdict]
    if not found:
        return []
    loud = [each for each in found if not each.muted_until]
    if not loud:
        title = f"health is {health.verdict}, but only muted findings remain"
        return [Condition(HEALTH, title, *_describe(found), "muted", is_muted=True)]
    # What merely follows is no news while an alert is open, unless it stops reads or writes.
    news = {each.name for each in loud if not each.follows}
    news |= {each.code for each in loud if each.severity == DOWN}
    # Advice may say why the cluster does not heal by itself.
    advice = [each for each in health.findings if each.severity == ADVICE and not each.muted_until]
    text, remedy = _describe([*loud, *advice])
    verdict = verdict_of(loud)
    signature = digest("\n".join((verdict, *sorted(news))))
    amounts = amounts_of(each for each in loud if not each.follows or each.severity == DOWN)
    return [Condition(HEALTH, f"health is {verdict}", text, remedy, signature, amounts=amounts)]


def _describe(findings: Sequence[Finding]) -> tuple[str, str]:
    """Return the text and the remedy of an alert."""
    lines, remedies = [], []
    for code, group in groupby(findings, lambda each: each.code):
        alike = list(group)
        for each in alike[:MOST_OF_A_CODE]:
            is_advice = each.severity == ADVICE
            lines.append(f"{'Note: ' if is_advice else ''}{each.text} [{each.name}]")
            if not is_advice and (each.has_own_remedy or not each.follows):
                remedies.append(each.remedy)
        if len(alike) > MOST_OF_A_CODE:
            lines.append(f"and {len(alike) - MOST_OF_A_CODE} more [{code}]")
    return "\n".join(lines), "\n".join(dict.fromkeys(remedies)) or findings[0].remedy


def of_backup(key: str, text: str, remedy: str, gist: str | None = None) -> Condition:
    """Return the condition for a problem of a schedule or backup. Only released callers need it.

    Args:
        gist: a change of it is news; None: of anything in the text but amounts.
    """
    signature = digest(_AMOUNTS.sub("N", text) if gist is None else gist)
    return Condition(BACKUP + key, text.partition(": ")[0], text, remedy, signature)


def of_etcd(host: str, error: str) -> Condition:
    """Return the condition of a host that cannot use etcd."""
    return Condition(
        ETCD,
        "etcd is unavailable",
        f"{host} cannot use etcd: {error}\nIf a storage node is down too, as when its host is off,"
        " writes may wait until etcd is back. Otherwise open disks keep working. Nothing"
        " can be opened or changed, no backup runs, and there are no other alerts.",
        "start a majority of etcd's members, and check the network. `journalctl -u etcd` on their"
        " hosts says why they ended, such as a full file system. `sheepctl cluster status` shows"
        " each member; see docs/operation/runbooks/lost-etcd.md",
    )
