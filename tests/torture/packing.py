"""`--packing`: keep data moving into packs, between pools and back, and see that it did.

Always holds: a fault begins only when each named pack has all its shards. No fault destroys more
than one node's, so 2+1 has to survive them all.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Callable, Sequence

from torture.disk_model import Violation
from torture.recorder import Recorder
from torture.testbed import Remote, Testbed

POOLS = {"coded": "2+1", "copied": "1+2"}
AFTER = "2s"
COUNTERS = {
    "packs": "packs",
    "degraded_reads": "degraded reads",
    "repacked": "repacks",
    "unpacked": "unpacks",
    "dropped": "drops",
}
"""Of STATUS, with their names in the report. A run fails unless it has each."""
SETTLE_S = 180.0
CALM_S = 10.0


class Packing:
    """Of one cluster. Only the thread that injects faults uses it, while there is no fault."""

    def __init__(self, remote: Remote, recorder: Recorder) -> None:
        self._remote = remote
        self._recorder = recorder
        self._others = itertools.cycle(["none", "copied"])
        self._seen: dict[int, Counter[str]] = {}
        """A daemon's process -> its counters."""
        self._pools: dict[str, str] = {}
        """Disk -> its pool; the disk that has had it longest comes first."""

    def start(self, disks: Sequence[str]) -> None:
        """Create the pools, and have all disks packed."""
        for name, code in POOLS.items():
            self._sheepctl("cold", "create", name, "--code", code, "--yes")
        for disk in disks:
            self._choose(disk, "coded")

    def before_fault(self) -> None:
        """Give one disk another pool or none, and wait for work that the fault can interrupt."""
        self._wait_until_none(Testbed.incomplete_packs, "packs lack shards")
        before, deadline = self.count(), time.monotonic() + CALM_S
        # The first fault finds all disks packed.
        if before["packs"] and self._recorder.faults:
            disk, pool = next(iter(self._pools.items()))
            self._choose(disk, next(self._others) if pool == "coded" else "coded")
        while self.count() == before and time.monotonic() < deadline:
            if self._recorder.ended.wait(0.5):
                return

    def count(self) -> Counter[str]:
        """Add what daemons have done to the report. What they do just before they die is missed."""
        for process, status in self._remote(Testbed.packing_status).items():
            if status["lost_packs"]:
                raise Violation(f"a daemon reports lost packs: {status}")
            now = Counter({name: status[key] for key, name in COUNTERS.items()})
            self._recorder.add(now - self._seen.get(process, Counter()))
            self._seen[process] = now
        return sum(self._seen.values(), Counter())

    def finish(self) -> None:
        """Check that the stored packs are those that are named, and intact."""
        self._sheepctl("cold", "pause")
        self._wait_until_none(Testbed.unnamed_packs, "unused packs stay")
        self._wait_until_none(Testbed.incomplete_packs, "packs lack shards")
        counts = self.count()
        if missing := [name for name in COUNTERS.values() if not counts[name]]:
            raise Violation(f"the run proves too little: it had no {', no '.join(missing)}")

    def _choose(self, disk: str, pool: str) -> None:
        self._pools.pop(disk, None)
        self._pools[disk] = pool
        self._sheepctl(
            "vdi", "cold", disk, pool, *(["--no-wait"] if pool == "none" else ["--after", AFTER])
        )

    def _sheepctl(self, *arguments: str) -> None:
        self._recorder.note(f"sheepctl {' '.join(arguments)}")
        self._remote(Testbed.sheepctl, *arguments)

    def _wait_until_none(self, problems: Callable[[Testbed], list[str]], what: str) -> None:
        deadline = time.monotonic() + SETTLE_S
        while (found := self._remote(problems)) and not self._recorder.ended.wait(0.5):
            if time.monotonic() > deadline:
                raise Violation(f"{what} after {SETTLE_S:g} s ({len(found)}): {found[0]}")
