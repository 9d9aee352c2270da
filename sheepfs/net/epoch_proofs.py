"""Up to which moment the groups in a router's map are known to have been current.

This is only the record. `sheepfs.net.epoch_checks` obtains the proofs, and says why they hold.

Always holds: a proof counts only for marks that were taken before its check began.
"""

from __future__ import annotations

import math
from collections import defaultdict
from itertools import count

import trio

Group = tuple[int, int]
"""Pool and placement group."""

take_mark = count(1).__next__
"""Returns a number that stands for this moment. A clock could give two moments the same."""


class EpochProofs:
    """The proofs that all readers of one router share.

    Attributes:
        asking_members: group -> held during a check, so that readers who wait together share it.
        asking_etcd: likewise, for a read of the map.
        complained_at: when a reader last logged that it gets no proof.
    """

    def __init__(self) -> None:
        self.asking_members: dict[Group, trio.Lock] = defaultdict(trio.Lock)
        self.asking_etcd = trio.Lock()
        self.complained_at = -math.inf
        self._all = 0
        self._groups: dict[Group, int] = {}

    def map_was_read(self, mark: int) -> None:
        """Note that the router has the map which etcd gave after `mark` was taken."""
        self._all = max(self._all, mark)

    def members_agreed(self, group: Group, mark: int) -> None:
        """Note that all `sync` members accepted the group's epoch after `mark` was taken."""
        self._groups[group] = mark

    def covers(self, group: Group, mark: int) -> bool:
        """Return whether each `sync` member has all writes that were complete at `mark`."""
        return self._all > mark or self._groups.get(group, 0) > mark

    def covers_all(self, mark: int) -> bool:
        """Return whether etcd has proved `covers` for every group."""
        return self._all > mark
