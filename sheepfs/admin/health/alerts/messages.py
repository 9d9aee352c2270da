"""The wording of what receivers get."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from sheepfs.admin.base.text import moment, printable
from sheepfs.admin.health.alerts.ledger import Alert

MOST_SHOWN = 20


@dataclass(frozen=True, slots=True)
class Message:
    """One mail or request. `kind` is apprise's type: `failure`, `success` or `info`."""

    title: str
    body: str
    kind: str


def compose(cluster: str, alerts: Sequence[Alert]) -> Message:
    """Return one message about all these changes, open alerts first."""
    alerts = sorted(alerts, key=lambda alert: bool(alert.resolved))
    first = alerts[0]
    title = f"[sheepfs {cluster}] {'resolved: ' if first.resolved else ''}{first.title}"
    if len(alerts) > 1:
        title += f" (and {len(alerts) - 1} more)"
    parts = [_paragraph(alert) for alert in alerts[:MOST_SHOWN]]
    if len(alerts) > MOST_SHOWN:
        parts.append(f"And {len(alerts) - MOST_SHOWN} more: sheepctl alert list")
    return Message(printable(title), "\n\n".join(parts), "success" if first.resolved else "failure")


def trial(cluster: str, host: str) -> Message:
    """Return the message of `sheepctl alert test`."""
    body = f"This is a test, sent from {host}. Alerts of cluster {cluster} arrive here."
    return Message(f"[sheepfs {cluster}] test", body, "info")


def _paragraph(alert: Alert) -> str:
    since = _time(alert.since)
    if alert.resolved:
        text = f"Resolved at {_time(alert.resolved)}. Since {since} it was:\n{alert.text}"
    else:
        text = f"Since {since}:\n{alert.text}\nRemedy: {alert.remedy}"
    return "\n".join(map(printable, text.split("\n")))


def _time(seconds: float) -> str:
    return moment(seconds, "%Y-%m-%d %H:%M %Z")
