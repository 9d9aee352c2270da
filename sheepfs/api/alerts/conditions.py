"""What is wrong at one moment, in a form that can be compared with an earlier one. Pure."""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sheepfs.api.analysis.health import Health

HEALTH, ETCD, BACKUP = "health", "etcd", "backup/"
"""Keys of conditions; the last is a prefix."""

_ADDRESS = re.compile(r"^(node \d+) at \S+")
_DETAILS = re.compile(r"[:;] | \(|, and ")
_AMOUNT = r"\d+(?:\.\d+)?(?: ?(?:%|[KMGTP]i?B|B|ms|s|min|h|d|(?:byte|second|minute|hour|day)s?))?"
_AMOUNTS = re.compile(rf"(?<![\w.:-])(?<!node ){_AMOUNT}(?: {_AMOUNT})*(?![\w.-])")
_CONSEQUENCE = re.compile(
    r"have fewer good copies|are resyncing|^recovery is at|^node \d+ is joining"
    r"|have fewer shards|^removal of unused packs waits|are still counting"
)
"""Stages that follow any change of nodes. They open an alert, but are no news while one is open."""


@dataclass(frozen=True, slots=True)
class Condition:
    """Something that is wrong.

    Attributes:
        key: the same for as long as it lasts.
        signature: receivers are told again if this changes, whatever the text does.
    """

    key: str
    title: str
    text: str
    remedy: str
    signature: str = ""


def of_health(health: Health) -> list[Condition]:
    """Return one condition for all reasons, because one failure causes several of them."""
    if health.verdict == "ok":
        return []
    causes = {_gist(reason) for reason in health.reasons if not _CONSEQUENCE.search(reason)}
    # A healthy cluster gets the advice about its single zone as well: it remedies nothing.
    advice = [line for line in health.advice if not line.startswith("all nodes are in zone")]
    return [
        Condition(
            HEALTH,
            f"health is {health.verdict}",
            "\n".join(health.reasons),
            "\n".join(advice)
            or "run `sheepctl cluster status`; see docs/operation/troubleshooting.md",
            "\n".join((health.verdict, *sorted(causes))),
        )
    ]


def _gist(reason: str) -> str:
    """Return who has which trouble, without details and amounts."""
    start = _DETAILS.split(_ADDRESS.sub(r"\1", reason), maxsplit=1)[0]
    # A dead node first does not answer, and is then marked down.
    return _AMOUNTS.sub("N", start).replace("does not answer", "is down")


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
        "start a majority of etcd's members (`systemctl status etcd` on their hosts), and check"
        " the network. `sheepctl status` shows each member; see"
        " docs/operation/runbooks/lost-etcd.md",
    )
