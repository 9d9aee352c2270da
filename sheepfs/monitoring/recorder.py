"""Recording the history: each mount and node tallies its requests, and sends that to a few nodes.

Always holds:
- No request waits for it. It only reads counters, a few times a minute.
- A process without requests sends nothing (I16).
- The copies of a report go to different zones, so that the history outlives a host.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from math import ceil

import trio
from xxhash import xxh3_64_intdigest

from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import SheepError
from sheepfs.core.tallies import MINUTES, RINGS, TALLY_EVERY_S, Heading, Report, Tally
from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import Op
from sheepfs.net.router import Router
from sheepfs.runtime.tasks import wall_clock

LONG_S = 0.25
"""The time of a request that takes this long counts as waiting."""
COPIES = 3
ANSWER_S = 2.0
END_S = 0.1
"""For the last reports of a process. VMs may be waiting for its successor."""
MOST_UNSENT = 64
"""Reports that are kept while no node takes them: those of an hour."""
TALLIES_AT_ONCE = 16
"""Between two turns of the event loop."""


class TallyCounter:
    """Turns the growing counters of one disk or node into tallies."""

    def __init__(self, traffic: Traffic) -> None:
        self.traffic = traffic
        self._before = [0] * 8
        self._worst_s = self._waited_s = self._limited_s = 0.0
        self._waited_until = float("-inf")

    def look(self, now: float, stalled_s: float = 0.0, limited_s: float = 0.0) -> float:
        """Note the waits since the last look, and return the seconds of the longest request."""
        longest_s = self.traffic.take_longest_ns() / 1e9
        self._worst_s = max(self._worst_s, longest_s)
        self._limited_s += limited_s
        if stalled_s or longest_s >= LONG_S:
            # Requests wait side by side, and a stall ends with a long request: count time once.
            self._waited_s += min(max(longest_s, stalled_s), now - self._waited_until)
            self._waited_until = now
        return longest_s

    def take(self, kind: str, number: int, name: str = "", pool: int = 0) -> Tally:
        """Return the tally since the last call."""
        meters = (self.traffic.read, self.traffic.write, self.traffic.flush)
        counts = [meter.count for meter in meters]
        counts += [meter.nanoseconds // 1000 for meter in meters]
        counts += [self.traffic.read.bytes, self.traffic.write.bytes]
        figures = [
            round(self._worst_s * 1e6),
            *(new - old for new, old in zip(counts, self._before, strict=True)),
            round(self._waited_s * 1e6),
            round(self._limited_s * 1e6),
        ]
        self._before = counts
        self._worst_s = self._waited_s = self._limited_s = 0.0
        return Tally(kind, number, name, pool, *figures)


class Recorder:
    """Adds up a process's tallies for the current step of each ring, and has them stored.

    Args:
        take: yields the tallies since its last call.
        own: for a node, its id and the function that stores a report on its own drive.
    """

    def __init__(
        self,
        router: Router,
        host: str,
        take: Callable[[], Iterable[Tally]],
        own: tuple[int, Callable[[str], None]] | None = None,
    ) -> None:
        self._router = router
        self._host = host
        self._take = take
        self._own = own
        self._steps: dict[tuple[int, int], dict[tuple[str, int], Tally]] = {}
        """(length, end) of each step that is open or unsent -> its tallies by kind and id."""
        self._unsent: set[tuple[int, int]] = set()
        self._version = 0

    async def run(self) -> None:
        """Record until cancelled."""
        while True:
            # All hosts tally at the same times. Sleep at least 1 s: the timer may have been early.
            await trio.sleep(1 + -(wall_clock() + 1) % TALLY_EVERY_S)
            now = round(wall_clock() / TALLY_EVERY_S) * TALLY_EVERY_S
            has_waited = await self._tally(now)
            # Trouble is sent early: somebody may be asking, or this host may be about to fail.
            if has_waited or any(end <= now for _, end in self._unsent):
                with trio.move_on_after(TALLY_EVERY_S / 2):
                    await self._send_all()
            self._forget(now)

    async def end(self) -> None:
        """Send what has happened since the last report; best effort."""
        with trio.move_on_after(END_S):
            await self._tally(wall_clock())
            await self._send_all()

    async def _tally(self, now: float) -> bool:
        """Add the new tallies to the open steps. Return whether a request has waited long."""
        steps = [(step_s, ceil(now / step_s) * step_s) for step_s in RINGS]
        has_waited = False
        for count, new in enumerate(self._take(), 1):
            if new.requests or new.waited_us or new.recovered_bytes:
                has_waited |= new.waited_us >= LONG_S * 1e6
                self._unsent.update(steps)
                for step in steps:
                    tallies, key = self._steps.setdefault(step, {}), (new.kind, new.id)
                    tallies[key] = tallies[key].plus(new) if key in tallies else new
            if count % TALLIES_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()
        return has_waited

    def _forget(self, now: float) -> None:
        """Drop the steps that are over and sent. Of too many unsent ones, old minutes go first."""
        self._unsent = set(sorted(self._unsent)[-MOST_UNSENT:])
        self._steps = {
            step: tallies
            for step, tallies in self._steps.items()
            if step in self._unsent or step[1] > now - MINUTES.step_s
        }

    async def _send_all(self) -> None:
        # The newest first, so that a report which no node accepts holds up no later one.
        for step in reversed(list(self._steps)):
            if step in self._unsent:
                self._version += 1
                heading = Heading(*step, self._router.client[:12], self._host, self._version)
                if not await self._send(Report(heading, [*self._steps[step].values()]).encode()):
                    return
                self._unsent.discard(step)

    async def _send(self, report: str) -> bool:
        """Give a report to `COPIES` nodes, spread over zones. Return whether any took it."""
        zones, keepers = self._zones(), []
        # The tasks share these iterators, so each zone gets one turn, and each node one offer.
        unused_zones = iter(zones)

        async def place_one_copy() -> None:
            for zone in chain(unused_zones, zones):
                for node in zone:
                    if await self._offer(node, report):
                        keepers.append(node)
                        return

        async with trio.open_nursery() as nursery:
            for _ in range(COPIES):
                nursery.start_soon(place_one_copy)
        return bool(keepers)

    def _zones(self) -> list[Iterator[int]]:
        """Return the nodes at hand by zone, in an order that differs between processes."""
        router = self._router
        linked = [link.node for link in router.watched_links()]
        linked.sort(key=lambda node: xxh3_64_intdigest(f"{router.client} {node}".encode()))
        zones: dict[str, list[int]] = {}
        for number in [self._own[0], *linked] if self._own else linked:
            node = router.map.nodes.get(number)
            if node is not None and node.state is not NodeState.DOWN:
                zones.setdefault(node.zone, []).append(number)
        return [iter(nodes) for nodes in zones.values()]

    async def _offer(self, node: int, report: str) -> bool:
        with suppress(SheepError):  # A node of an older release refuses it, too.
            if self._own and node == self._own[0]:
                self._own[1](report)
                return True
            if link := self._router.links.get(node):
                await link.call_json(Op.REPORT, {"history": report}, timeout_s=ANSWER_S)
                return True
        return False
