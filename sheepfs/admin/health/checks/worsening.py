"""When a finding has become so much worse that its mute ends and its alert is sent again. Pure.

A finding's amounts are compared with its *baseline*: those that it had when it was muted, or when
its alert was last sent. So slow growth adds up, and an amount that wavers sends nothing.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

from sheepfs.admin.base.finding import Finding
from sheepfs.core.errors import MALFORMED

MUCH_WORSE = 5
"""The factor by which an amount must grow."""

Amounts = dict[str, dict[str, float]]
"""A finding's name -> a symptom -> its amount."""


def amounts_of(findings: Iterable[Finding]) -> Amounts:
    """Return the amounts of the findings that have any. Findings with the same name add up."""
    found: Amounts = {}
    for each in findings:
        for symptom, amount in each.amounts.items():
            sums = found.setdefault(each.name, {})
            sums[symptom] = sums.get(symptom, 0.0) + amount
    return found


def much_worse(amounts: Amounts, baselines: Amounts) -> list[str]:
    """Return the names of the findings that have a baseline, and have outgrown it."""
    known = sorted(amounts.keys() & baselines.keys())
    return [name for name in known if _has_outgrown(amounts[name], baselines[name])]


def _has_outgrown(amounts: Mapping[str, float], baseline: Mapping[str, float]) -> bool:
    """A new symptom counts too, since its baseline is 0."""
    return any(
        amount > 0 and amount >= MUCH_WORSE * baseline.get(symptom, 0)
        for symptom, amount in amounts.items()
    )


def encode(baselines: Amounts) -> str:
    """Return the text that a record stores."""
    return json.dumps(baselines, sort_keys=True) if baselines else ""


def decode(text: str) -> Amounts:
    """Parse `encode`'s text. An unreadable one must not stop alerts, so it counts as empty."""
    try:
        return {
            name: {symptom: float(amount) for symptom, amount in baseline.items()}
            for name, baseline in json.loads(text or "{}").items()
        }
    except MALFORMED:
        return {}
