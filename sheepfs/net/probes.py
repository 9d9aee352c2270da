"""Probes: requests like those of a disk in use, which touch no object, and their times."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf

import trio

from sheepfs.core import outliers
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import FLAG_DISK, FLAG_PACED, Op
from sheepfs.net.backoff import LONGEST_S, Backoff
from sheepfs.net.link import Link, connect_node
from sheepfs.net.probe_budget import MAX_PAUSE_S
from sheepfs.net.transport import TCP, Network

LOOK_EVERY_S = 0.5
SAMPLES = 8
PROBE_BYTES = 128 << 10
"""Of probers: many full packets each way, as real writes and reads have."""
ECHO_BYTES = 10 << 10
"""Of mounts, which may be thousands. A link with a wrong MTU drops this much."""
ECHOES = 7
"""Small exchanges in a prober's probe. TCP repairs most losses at once; the others stall it."""
PROBE_TIMEOUT_S = 2.0
ENTRY_BYTES = (BLOCK_SIZE, 2 * BLOCK_SIZE, PROBE_BYTES)
"""Segmentation offload can carry a burst over a link that drops a single jumbo frame."""
ENTRY_TIMEOUT_S = 3.0
ENTRY_DISK_TIMEOUT_S = 30.0


async def probe_entry(address: str, cluster: str, network: Network = TCP) -> None:
    """Check on a new connection that a daemon takes requests of all sizes, and its disk works.

    Raises SheepError: it does not.
    """
    steps = [
        (
            size,
            0,
            ENTRY_TIMEOUT_S,
            f"messages of {size >> 10} KiB do not pass; check its link and the MTU",
        )
        for size in ENTRY_BYTES
    ]
    steps.append((0, FLAG_DISK, ENTRY_DISK_TIMEOUT_S, "its drive does not complete a write"))
    # A slow greeting shows a busy processor, which is no reason to keep a node out.
    patient = Backoff(LONGEST_S)
    async with connect_node(
        address, cluster, timeout_s=ENTRY_TIMEOUT_S, network=network, backoff=patient
    ) as link:
        for size, flags, timeout_s, problem in steps:
            try:
                await link.call(Op.PROBE, bytes(size), flags=flags, timeout_s=timeout_s)
            except UnreachableError as error:
                raise UnreachableError(str(error) if link.lost else problem) from error


class Probes:
    """What one task has measured by probing a node. `pay` is called for each request."""

    def __init__(self, pay: Callable[[], None] = lambda: None) -> None:
        self._pay = pay
        self.turn = -inf
        """Before this time the node wants no further probe of a mount."""
        self.samples: deque[float] = deque(maxlen=SAMPLES)
        self._work: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        """When probes were answered, and how much work the node had done by then."""
        self._busy_ms: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        """Likewise for how long its drive had been busy, if it tells."""
        self._disk_asked = inf
        """When the exchange under way was sent, if it involves the disk."""
        self._echo_sent = inf
        """When the echo under way was sent."""
        self._lagging_since = inf
        """When the first late echo was sent, after the last probe that had none."""

    def look(self, now: float) -> None:
        """Count a late exchange that is still under way."""
        if now - self._echo_sent > outliers.LATE_S:
            # Or the worse a link is, the longer it would take to collect samples.
            self.samples.append(now - self._echo_sent)
            self._lagging_since = min(self._lagging_since, self._echo_sent)
        elif now - self._disk_asked > outliers.LATE_S and len(self.samples) < outliers.MIN_SAMPLES:
            # Only after a late answer and no timeout: one long sync must not count many times.
            slowest_s = max(self.samples, default=0.0)
            if outliers.LATE_S < slowest_s < 0.9 * PROBE_TIMEOUT_S:
                self.samples.append(now - self._disk_asked)

    @property
    def is_in_a_hurry(self) -> bool:
        """Whether the last probe was late, and a pause would delay the verdict."""
        are_few = 0 < len(self.samples) < outliers.MIN_SAMPLES
        return self._lagging_since < inf or (are_few and self.samples[-1] > outliers.LATE_S)

    async def probe(self, link: Link, echoes: int, *, is_prober: bool) -> float:
        """Return how long the slowest exchange of one probe takes. A late echo ends it."""
        slowest_s = 0.0
        if is_prober and self._lagging_since < inf:
            echoes = ECHOES  # One lucky echo must not clear a lossy link.
        flags = 0 if is_prober else FLAG_PACED
        for number in range(echoes):
            self._echo_sent = sent = trio.current_time()
            took_s = await self._exchange(link, ECHO_BYTES, flags, notes_work=not number)
            self._echo_sent = inf
            if took_s > outliers.LATE_S:
                self._lagging_since = min(self._lagging_since, sent)
                return took_s
            slowest_s = max(slowest_s, took_s)
        self._lagging_since = inf
        if is_prober:
            self._disk_asked = trio.current_time()
            slowest_s = max(slowest_s, await self._exchange(link, PROBE_BYTES, FLAG_DISK))
            self._disk_asked = inf
        return slowest_s

    async def _exchange(self, link: Link, size: int, flags: int, notes_work: bool = False) -> float:
        self._pay()
        began = trio.current_time()
        with suppress(SheepError):
            header, _ = await link.call(
                Op.PROBE, bytes(size), flags=flags, timeout_s=PROBE_TIMEOUT_S
            )
            # The first two samples tell a mount whether its own network is sound.
            if header.span and self.samples:
                self.turn = trio.current_time() + min(header.span / 1000, MAX_PAUSE_S)
            if notes_work:
                self._work.append((trio.current_time(), header.version))
            if flags & FLAG_DISK and header.prev:
                self._busy_ms.append((trio.current_time(), header.prev))
        return trio.current_time() - began

    async def wait_turn(self) -> None:
        """Wait for `turn`; nothing is known of a lag meanwhile."""
        if self.turn > trio.current_time():
            self._lagging_since = inf
            await trio.sleep_until(self.turn)

    def lag_s(self, now: float) -> float:
        """Return for how long every probe has had a late echo."""
        return max(now - self._lagging_since, 0.0)

    @property
    def work_per_s(self) -> float:
        """The node's load while it was probed."""
        return _per_s(self._work)

    @property
    def utilization(self) -> float:
        """The share of the time in which its drive was busy while it was probed; 0 if unknown."""
        return _per_s(self._busy_ms) / 1000


def _per_s(counts: deque[tuple[float, int]]) -> float:
    """Return how fast a counter has grown, from its values and their times."""
    if len(counts) < 2:
        return 0.0
    (first, before), (last, after) = counts[0], counts[-1]
    return (after - before) / max(last - first, LOOK_EVERY_S)
