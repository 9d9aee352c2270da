"""A mount's part in the history: the tallies of its disks, and of the nodes that held them up."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

import trio

from sheepfs.cluster.accounts import Account
from sheepfs.core.tallies import DISK, HELD, Tally
from sheepfs.monitoring.recorder import LONG_S, TallyCounter


class DiskTallies:
    """Follows the accounts of one mount.

    Args:
        held_s: returns for how long each node has held this mount up, in all.
    """

    def __init__(self, held_s: Callable[[], Mapping[int, float]]) -> None:
        self._held_s = held_s
        self._counted_s: dict[int, float] = {}
        self._long_s: dict[int, float] = {}
        """Node -> the long waits for it since the last `take`."""
        self._awaited: set[int] = set()
        """The nodes with a long wait at the last look."""
        self._postponed_s: dict[int, float] = {}
        """The waits that the last `take` has left for the next."""
        self._disks: dict[int, tuple[TallyCounter, str, int]] = {}
        """The counter, name and pool by id."""
        self._looked = trio.current_time()

    def look(self, accounts: Iterable[Account]) -> float:
        """Note which disks wait; called each second. Return the seconds of the longest request."""
        now = trio.current_time()
        passed_s, self._looked = now - self._looked, now
        former, self._disks = self._disks, {}
        worst_s = 0.0
        for account in accounts:
            counter, _, pool = former.get(account.item, (None, "", 0))
            if counter is None or counter.traffic is not account.traffic:
                counter = TallyCounter(account.traffic)
            self._disks[account.item] = (counter, account.name, account.pool or pool)
            longest_s = counter.look(now, passed_s * account.stalled, passed_s * account.is_limited)
            worst_s = max(worst_s, longest_s)
        self._look_at_nodes()
        return worst_s

    def _look_at_nodes(self) -> None:
        before, self._counted_s = self._counted_s, dict(self._held_s())
        self._awaited = set()
        for node, held_s in self._counted_s.items():
            # The ordinary latency of a sound node would add up, too.
            if (new_s := held_s - before.get(node, 0.0)) >= LONG_S:
                self._long_s[node] = self._long_s.get(node, 0.0) + new_s
                self._awaited.add(node)

    def take(self) -> Iterator[Tally]:
        """Yield the tallies since the last call."""
        is_in_use = has_waited = False
        for item, (counter, name, pool) in self._disks.items():
            tally = counter.take(DISK, item, name, pool)
            is_in_use |= bool(tally.requests or tally.waited_us)
            has_waited |= bool(tally.waited_us)
            yield tally
        long_s, self._long_s = self._long_s, {}
        # A disk's wait counts when its request ends. The node's must fall into the same step.
        unfinished = () if has_waited else self._awaited & long_s.keys()
        earlier_s, self._postponed_s = self._postponed_s, {n: long_s.pop(n) for n in unfinished}
        for node, held_s in earlier_s.items():
            long_s[node] = long_s.get(node, 0.0) + held_s
        if is_in_use:  # Otherwise only pings have waited.
            for node, held_s in long_s.items():
                yield Tally(HELD, node, waited_us=round(held_s * 1e6))
