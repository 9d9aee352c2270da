"""The ages of items, across restarts. Pure, and independent of wall clocks.

Always holds:
- Only time between two observations by one process counts, so an age is never too high. A process
  may treat the saved items as observed at its start.
- The next process continues from the ages that were saved last.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping


class Ages:
    """Seconds since each thing was first seen."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._looked = 0.0

    def look(self, there: Collection[str], now: float, saved: Mapping[str, str]) -> None:
        """Update the ages of the items that exist now; `now` is from a monotonic clock.

        `saved`: the result of `encoded` on another node or in an earlier run; malformed values are
        ignored.
        """
        passed, self._looked = now - self._looked, now
        self.seconds = {
            name: max(
                self.seconds[name] + passed if name in self.seconds else 0.0,
                _number(saved.get(name, "")),
            )
            for name in there
        }

    def encoded(self) -> dict[str, str]:
        """Return what is to be saved."""
        return {name: str(int(seconds)) for name, seconds in self.seconds.items()}


def _number(text: str) -> float:
    return float(text) if text.isdecimal() else 0.0
