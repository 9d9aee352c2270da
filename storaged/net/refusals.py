"""Refused connections and requests: counted for the metrics, and logged with the address.

Always holds: no client can flood the log. Beyond `LINES` of a kind within `EVERY_S` seconds
refusals are only counted, and the next line says how many.
"""

from __future__ import annotations

import logging
from enum import Enum

import trio

log = logging.getLogger(__name__)

LINES = 20
EVERY_S = 10.0


class Refused(Enum):
    """What is refused: the label of the metric, and how the log names it."""

    FRAME = "frame"
    """The frame was malformed, or did not arrive in time."""
    CLUSTER = "cluster"
    """The client named another cluster, or speaks another version of the protocol."""
    CERTIFICATE = "certificate"
    """The client has no certificate of this cluster, or its role does not allow the request."""
    CONNECTION = "connection"
    """There were too many."""
    TOKEN = "token"
    """Etcd never issued it."""
    LAYER = "layer"
    """Likewise."""
    MAP = "map"
    """Etcd does not have it."""
    JOINED = "joined"
    """A client claimed that a node has resynced, and the node denies it."""


class Refusals:
    """Counts and logs what was refused."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(Refused, 0)
        self._logged = dict.fromkeys(Refused, 0)
        """Refusals of each kind at the end of its last period."""
        self._since = dict.fromkeys(Refused, float("-inf"))

    def note(self, what: Refused, peer: str, reason: object) -> None:
        """Count a refusal; `peer` is the client's address (host:port)."""
        now = trio.current_time()
        if now >= self._since[what] + EVERY_S:
            unsaid = self.counts[what] - self._logged[what] - LINES
            if unsaid > 0:
                log.warning("refused %d more of the kind %r", unsaid, what.value)
            self._since[what], self._logged[what] = now, self.counts[what]
        self.counts[what] += 1
        if self.counts[what] - self._logged[what] <= LINES:
            log.warning("refused %s: %s", peer, reason)

    def status(self) -> dict[str, int]:
        """Return how often each kind was refused since the start, by its label."""
        return {what.value: count for what, count in self.counts.items()}
