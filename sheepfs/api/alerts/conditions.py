"""What is wrong at one moment, in a form that can be compared with an earlier one. Pure."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from sheepfs.api.checks.codes import ADVICE

if TYPE_CHECKING:
    from sheepfs.api.checks.finding import Finding
    from sheepfs.api.checks.verdict import Health

HEALTH, ETCD, BACKUP = "health", "etcd", "backup/"
"""Keys of conditions; the last is a prefix."""

_AMOUNT = r"\d+(?:\.\d+)?(?: ?(?:%|[KMGTP]i?B|B|ms|s|min|h|d|(?:byte|second|minute|hour|day)s?))?"
_AMOUNTS = re.compile(rf"(?<![\w.:-])(?<!node ){_AMOUNT}(?: {_AMOUNT})*(?![\w.-])")


@dataclass(frozen=True, slots=True)
class Condition:
    """Something that is wrong.

    Attributes:
        key: the same for as long as it lasts.
        signature: receivers are told again if this changes, whatever the text does.
        is_muted: it opens no alert, and keeps an open one from seeming resolved.
    """

    key: str
    title: str
    text: str
    remedy: str
    signature: str = ""
    is_muted: bool = False


def of_health(health: Health) -> list[Condition]:
    """Return one condition for all findings, because one failure causes several of them."""
    found = [each for each in health.findings if each.severity != ADVICE]
    if not found:
        return []
    loud = [each for each in found if not each.muted_until]
    shown = loud or found
    # What merely follows opens an alert, but is no news while one is open.
    causes = sorted({each.name for each in loud if not each.follows})
    remedies = [each.remedy for each in shown if each.has_own_remedy or not each.follows]
    # Advice may say why the cluster does not heal by itself.
    advice = [each for each in health.findings if each.severity == ADVICE and not each.muted_until]
    return [
        Condition(
            HEALTH,
            f"health is {health.verdict}",
            "\n".join((*map(_line, shown), *(f"Note: {_line(each)}" for each in advice))),
            "\n".join(dict.fromkeys(remedies)) or shown[0].remedy,
            digest("\n".join((health.verdict, *causes))) if loud else "muted",
            is_muted=not loud,
        )
    ]


def _line(found: Finding) -> str:
    return f"{found.text} [{found.name}]"


def of_backup(key: str, text: str, remedy: str, gist: str | None = None) -> Condition:
    """Return the condition for a problem of a schedule or backup.

    Args:
        gist: a change of it is news; None: of anything in the text but amounts.
    """
    signature = digest(_AMOUNTS.sub("N", text) if gist is None else gist)
    return Condition(BACKUP + key, text.partition(": ")[0], text, remedy, signature)


def digest(text: str) -> str:
    """Return a short signature for a text of any length."""
    return text and hashlib.sha256(text.encode(errors="replace")).hexdigest()[:16]


def of_etcd(host: str, error: str) -> Condition:
    """Return the condition of a host that cannot use etcd."""
    return Condition(
        ETCD,
        "etcd is unavailable",
        f"{host} cannot use etcd: {error}\nIf a storage node is down too, as when its host is off,"
        " writes may wait until etcd is back. Otherwise open disks keep working. Nothing"
        " can be opened or changed, no backup runs, and there are no other alerts.",
        "start a majority of etcd's members, and check the network. `journalctl -u etcd` on their"
        " hosts says why they ended, such as a full file system. `sheepctl status` shows each"
        " member; see"
        " docs/operation/runbooks/lost-etcd.md",
    )
