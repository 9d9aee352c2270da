"""The leader's memory of how many syncs etcd's members had made some minutes ago.

etcd counts its syncs since its start. Without an earlier reading, a drive that has become slow
would hide behind months of fast syncs, and one that has recovered would still look slow.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from sheepfs.core.errors import SheepError
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.runtime.tasks import sleep_about

READ_EVERY_S = 120.0
READINGS = 5
FOLLOWER_POLL_S = 10.0
Reading = dict[str, tuple[int, int]]
"""Member's address -> its syncs, and how many of them were fast."""


class EtcdSyncs:
    """Reads the members' counters while this daemon leads."""

    def __init__(
        self, members: Callable[[], Awaitable[Sequence[EtcdMember]]], is_leader: Callable[[], bool]
    ) -> None:
        self._members = members
        self._is_leader = is_leader
        self._readings: deque[Reading] = deque(maxlen=READINGS)

    def earlier(self) -> Reading:
        """Return each member's oldest reading."""
        readings = reversed(self._readings) if self._is_leader() else ()
        return {host: counts for reading in readings for host, counts in reading.items()}

    async def run(self) -> None:
        """Read until cancelled."""
        while True:
            await sleep_about(READ_EVERY_S if self._readings else FOLLOWER_POLL_S)
            if not self._is_leader():
                self._readings.clear()
                continue
            with suppress(SheepError):
                members = [m for m in await self._members() if m.hosts and m.syncs]
                self._readings.append({m.hosts[0]: (m.syncs, m.fast_syncs) for m in members})
