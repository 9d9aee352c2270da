"""Which runs are reachable, judged by the results of pings. Pure.

A refusal, or an answer from another incarnation, counts at once: the run is over, or a firewall
rejects it (election.py).
Silence proves nothing, since the network or a busy disk may be slow: it counts only if it lasts. A
run that was voted out must answer before it is readmitted: its lease may outlive it, and a new
leader knows nothing of the refusal that its predecessor saw.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import Enum

SILENT_PINGS = 3
SILENT_AFTER_S = 3.0

Run = tuple[int, int]
"""One run of a daemon: (node, incarnation)."""


class Outcome(Enum):
    """The result of a ping."""

    ALIVE = "alive"
    DEAD = "dead"
    SILENT = "silent"


class Reachability:
    """Remembers the last pings of each run; time is monotonic, in seconds."""

    def __init__(self) -> None:
        self.over: set[Run] = set()
        """Runs that refuse connections, or were replaced."""
        self.silent: set[Run] = set()
        """Runs that have been silent for long, and count as gone."""
        self._answered: set[Run] = set()
        self._heard: dict[Run, float] = {}
        """When a run last answered."""
        self._unanswered: dict[Run, tuple[int, float]] = {}
        """Pings unanswered in a row, and when the first of them was sent."""

    def note(self, run: Run, outcome: Outcome, sent: float, now: float) -> bool:
        """Take a ping's outcome; return whether the run's reachability changed."""
        before = self._state(run)
        if outcome is Outcome.ALIVE:
            self._unanswered.pop(run, None)
            self.silent.discard(run)
            self.over.discard(run)
            self._answered.add(run)
            self._heard[run] = now
        elif outcome is Outcome.DEAD:
            self.over.add(run)
        else:
            count, since = self._unanswered.get(run, (0, sent))
            # A ping with a longer deadline stands for one in each of its seconds.
            count += max(1, int(now - sent))
            self._unanswered[run] = count, since
            if count >= SILENT_PINGS and now - since > SILENT_AFTER_S:
                self.silent.add(run)
        if run in self.over or run in self.silent:
            self._answered.discard(run)
        return self._state(run) != before

    def _state(self, run: Run) -> tuple[bool, bool]:
        return run in self.over or run in self.silent, run in self._answered

    def recall(self, run: Run, heard: float, now: float) -> None:
        """Seed a run's last answer from this daemon's link to it, which pings each second.

        If that was some time ago, one more ping has to fail before the silence counts.
        """
        self._heard[run] = heard
        if now - heard > SILENT_AFTER_S:
            self._unanswered[run] = SILENT_PINGS - 1, heard

    def give_up_on(self, run: Run) -> None:
        """Count a run as silent, on other evidence than these pings."""
        self.silent.add(run)
        self._answered.discard(run)

    def has_answered(self, run: Run, since: float) -> bool:
        """Return whether a run has answered a ping since then."""
        return self._heard.get(run, float("-inf")) >= since

    def unreachable(self, voted_out: Collection[Run] = ()) -> frozenset[Run]:
        """Return the runs that count as gone; those in `voted_out` do until they answer."""
        return frozenset(self.over | self.silent | (set(voted_out) - self._answered))

    def forget_all_but(self, runs: Collection[Run]) -> None:
        """Forget the runs that are no longer watched."""
        for group in (self.over, self.silent, self._answered):
            group.intersection_update(runs)
        for known in (self._unanswered, self._heard):
            for run in known.keys() - set(runs):
                del known[run]
