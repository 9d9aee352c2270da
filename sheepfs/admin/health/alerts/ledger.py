"""Which alerts are open, and what each receiver has yet to be told. Pure.

Always holds:
- Every change that is news gives its alert the next number. A receiver has been told all changes
  up to its own number, so a failed delivery is simply still pending, for that receiver alone.
- A resolved alert stays until all receivers have been told, or for `KEEP_RESOLVED_S`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

from sheepfs.admin.base.finding import digest, some
from sheepfs.admin.health.alerts.conditions import BACKUP, Condition
from sheepfs.admin.health.checks import worsening
from sheepfs.core.record_format import LATER, Record

KEEP_RESOLVED_S = 7 * 86400.0
REFRESH_S = 60.0
"""Texts that change all the time, such as the progress of recovery, are saved this often."""
MOST_ALERTS = 100
MOST_TEXT = 1500
"""With these limits a ledger fits into one request to etcd."""
_OVERFLOW = BACKUP + "more"


@dataclass(frozen=True, slots=True)
class Alert(Record):
    """A condition that has lasted.

    Attributes:
        number: of its last change that is news.
        since, resolved: seconds since 1970; `resolved` is 0 while it is open.
        baselines: of its findings; see `worsening`.
    """

    key: str
    title: str
    text: str
    remedy: str
    signature: str
    number: int
    since: float
    resolved: float = 0.0
    baselines: str = field(default="", metadata=LATER)


@dataclass(frozen=True, slots=True)
class Progress(Record):
    """How far a receiver has been told, and why its last delivery failed."""

    number: int = 0
    error: str = ""


@dataclass(frozen=True, slots=True)
class _LedgerRecord(Record):
    """`alerts/state`; the values are encoded `Alert` and `Progress` records."""

    number: int
    alerts: dict[str, str]
    receivers: dict[str, str]


@dataclass(frozen=True, slots=True)
class Ledger:
    """Alerts by key, the progress of receivers by id, and the last number given out."""

    number: int = 0
    alerts: Mapping[str, Alert] = field(default_factory=dict)
    receivers: Mapping[str, Progress] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Return it as it is stored."""
        return _LedgerRecord(self.number, _texts(self.alerts), _texts(self.receivers)).encode()

    @classmethod
    def decode(cls, data: bytes) -> Ledger:
        """Parse `encode`'s bytes. Raises ProtocolError."""
        record = _LedgerRecord.decode(data)
        return cls(
            record.number,
            {key: Alert.decode(text.encode()) for key, text in record.alerts.items()},
            {key: Progress.decode(text.encode()) for key, text in record.receivers.items()},
        )

    @property
    def open(self) -> dict[str, Alert]:
        """The alerts that are not resolved."""
        return {key: alert for key, alert in self.alerts.items() if not alert.resolved}

    def pending(self, receiver: str) -> list[Alert]:
        """Return what a receiver has yet to be told, the oldest first."""
        progress = self.receivers.get(receiver)
        alerts = self.open if progress is None else self.alerts
        told = progress.number if progress else 0
        return sorted((a for a in alerts.values() if a.number > told), key=lambda a: a.number)

    def settled(
        self, receivers: Collection[str], results: Mapping[str, Progress], now: float
    ) -> Ledger:
        """Enter the results of deliveries, and drop what no current receiver needs."""
        progress = {}
        for receiver in receivers:
            # A new receiver starts just before the oldest open alert.
            first = min((alert.number - 1 for alert in self.open.values()), default=self.number)
            known = self.receivers.get(receiver, Progress(first))
            # A higher number is from before etcd was restored, and would swallow new alerts.
            if (result := results.get(receiver)) and result.number <= self.number:
                known = Progress(max(known.number, result.number), result.error)
            progress[receiver] = known
        told = min((each.number for each in progress.values()), default=self.number)
        untold = [
            alert
            for alert in self.alerts.values()
            if alert.resolved and alert.number > told and now < alert.resolved + KEEP_RESOLVED_S
        ]
        untold = sorted(untold, key=lambda alert: -alert.number)[: MOST_ALERTS + 1]
        return Ledger(self.number, self.open | {alert.key: alert for alert in untold}, progress)


def _texts(records: Mapping[str, Record]) -> dict[str, str]:
    return {key: record.encode().decode() for key, record in records.items()}


@dataclass(slots=True)
class _Timer:
    """For how long a condition has differed from its alert.

    Attributes:
        told: the number of the open alert; None without one.
        state: of the last sample: `same`, `changed` or `gone`.
        state_s: for how long that state has lasted without a break.
        changed_s: all time in the state `changed`, so that a flapping condition is reported too.
    """

    told: int | None
    state: str = ""
    state_s: float = 0.0
    changed_s: float = 0.0

    def is_due(self, state: str, elapsed_s: float, delay_s: float) -> bool:
        if state != self.state:
            self.state, self.state_s, elapsed_s = state, 0.0, 0.0
        self.state_s += elapsed_s
        if state == "changed":
            self.changed_s += elapsed_s
            return self.changed_s >= delay_s
        if self.state_s >= delay_s:
            self.changed_s = 0.0
        return state == "gone" and self.state_s >= delay_s


class Debouncer:
    """Turns samples of conditions into changes of a ledger, once they have lasted for `delay_s`.

    A change is proposed again and again until the ledger that is passed in has it.
    """

    def __init__(self, delay_s: float) -> None:
        self._delay_s = delay_s
        self._timers: dict[str, _Timer] = {}
        self._sampled_s = 0.0
        self._refreshed_s = 0.0

    def step(
        self, ledger: Ledger, conditions: Iterable[Condition], clock_s: float, now: float
    ) -> Ledger:
        """Return the ledger after a sample.

        Args:
            clock_s: a monotonic clock, which alone decides.
            now: seconds since 1970, for display.
        """
        # Nothing is known about a long gap between two samples.
        elapsed_s = min(clock_s - self._sampled_s, self._delay_s / 2)
        self._sampled_s = clock_s
        if refreshes := clock_s >= self._refreshed_s + REFRESH_S:
            self._refreshed_s = clock_s
        opened = ledger.open
        seen = _limited((c for c in conditions if c.key in opened or not c.is_muted), opened)
        alerts, number, timers = dict(ledger.alerts), ledger.number, {}
        for key in sorted({*seen, *opened, *self._timers}):
            alert, condition = opened.get(key), seen.get(key)
            told = alert.number if alert else None
            timer = self._timers.get(key)
            if timer is None or timer.told != told:
                timer = _Timer(told)
            if timer.is_due(_state(alert, condition), elapsed_s, self._delay_s):
                number += 1
                if condition:
                    alerts[key] = _news(alert, condition, number, now)
                else:
                    alerts[key] = replace(alerts[key], number=number, resolved=now)
            elif refreshes and alert and condition and timer.state == "same":
                alerts[key] = _refreshed(alert, condition)
            if timer.state != "same" or timer.changed_s:
                timers[key] = timer
        self._timers = timers
        return Ledger(number, alerts, ledger.receivers)


def _state(alert: Alert | None, condition: Condition | None) -> str:
    """Compare a sample with the open alert; see `_Timer.state`."""
    if condition is None:
        return "gone" if alert else "same"
    if alert is None or alert.signature != condition.signature or _worse(alert, condition):
        return "changed"
    return "same"


def _worse(alert: Alert, condition: Condition) -> list[str]:
    return worsening.much_worse(condition.amounts, worsening.decode(alert.baselines))


def _news(alert: Alert | None, condition: Condition, number: int, now: float) -> Alert:
    if alert and (names := _worse(alert, condition)):
        condition = replace(condition, text=f"{condition.text}\nMuch worse now: {some(names)}")
    return _alert(condition, number, alert.since if alert else now)


def _refreshed(alert: Alert, condition: Condition) -> Alert:
    """Renew the texts. The baselines stay, because no receiver learns of the new amounts."""
    baselines = condition.amounts | worsening.decode(alert.baselines)
    return _alert(replace(condition, amounts=baselines), alert.number, alert.since)


def _alert(condition: Condition, number: int, since: float) -> Alert:
    title = _cut(condition.title, 120)
    text, remedy = _cut(condition.text, MOST_TEXT), _cut(condition.remedy, MOST_TEXT // 2)
    baselines = worsening.encode(condition.amounts)
    return Alert(
        condition.key, title, text, remedy, condition.signature, number, since, baselines=baselines
    )


def _cut(text: str, limit: int) -> str:
    return text if len(text) <= limit else text[: limit - 1] + "…"


def _limited(conditions: Iterable[Condition], opened: Collection[str]) -> dict[str, Condition]:
    """Sum up what is too many. Open alerts keep their place, or they would seem resolved."""
    ranked = sorted(conditions, key=lambda c: (c.key.startswith(BACKUP), c.key not in opened))
    kept = {condition.key: condition for condition in ranked[:MOST_ALERTS]}
    if more := sorted(ranked[MOST_ALERTS:], key=lambda condition: condition.key):
        title = f"{len(more)} more problems with backups"
        text = "\n".join((title, *(each.title for each in more)))
        gist = digest("\n".join(each.key + each.signature for each in more))
        kept[_OVERFLOW] = Condition(_OVERFLOW, title, text, "see `sheepctl schedule list`", gist)
    return kept
