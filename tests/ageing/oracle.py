"""Compares a site with the model: its bytes, its space, and what grows. Raises AssertionError."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

from ageing import growth
from ageing.model import KIB, Image, Live
from ageing.site import Site
from sheepfs.admin.base.session import Session
from sheepfs.core.geometry import BLOCK_SIZE

POLL_S = 0.05
SETTLE_S = 180.0
QUIET_S = 0.3
"""A drive whose usage stays the same for so long has finished what follows a reclaim."""
PACKING_S = 2.5
"""Within this time, nodes begin to replace or remove the packs of what was deleted."""
RISE_BYTES = (256 + 32) * KIB
"""What a deletion may take for a moment: one step of merging a base, and appends to logs."""
SUMMED = ("etcd keys", "etcd bytes", "items in memory")
"""In the report; each kind is checked on its own."""
READ_BLOCKS = 256
BOUNDED = ("curves", "events", "sheepfs-transactions")
"""Keys in etcd: the slots of two ring buffers, and marks that expire after an hour."""
OF_NODES = ("nodes", "places", "wishes", "positions/node")
"""These stay when a node is removed, so that its drive is refused if it ever comes back."""


async def until(
    problem: str, condition: Callable[[], Awaitable[bool]], poll_s: float = POLL_S
) -> None:
    """Wait for a condition."""
    deadline = trio.current_time() + SETTLE_S
    while not await condition():
        assert trio.current_time() < deadline, f"{problem} within {SETTLE_S:g} s"
        await trio.sleep(poll_s)


async def etcd_figures(session: Session) -> growth.Figures:
    """Return etcd's keys and bytes by their kind, without those that may grow up to a bound."""
    figures = growth.Figures()
    nodes = set(map(str, (await session.cluster_map()).nodes))
    for kv in (await session.store.list("/"))[0]:
        if kv.lease and kv.key.startswith(session.keys.activity):
            continue  # One for each mount that has written in the last few seconds.
        key = kv.key.removeprefix(session.keys.root).lstrip("/")
        kind, (folder, _, node) = key.partition("/")[0], key.rpartition("/")
        if kind not in BOUNDED and (folder not in OF_NODES or node in nodes):
            figures["etcd keys", kind] += 1
            figures["etcd bytes", kind] += len(kv.value)
    return figures


class Oracle:
    """`images` and `trash`: name -> what it must read as. The workload keeps them up to date."""

    def __init__(self, site: Site) -> None:
        self.images: dict[str, Image] = {}
        self.trash: dict[str, Image] = {}
        self.weeks: list[growth.Figures] = []
        self.counts = Counter[str]()
        self.faults = Counter[str]()
        self._site = site
        self._costs: dict[str, list[Counter[str]]] = defaultdict(list)
        self._rises = Counter[bool]()
        self._fullest = 0.0

    @property
    def live(self) -> Live:
        """All that can be read or restored."""
        return Live.of([*self.images.values(), *self.trash.values()])

    async def verify(self, name: str) -> None:
        """Read all of a disk or a snapshot."""
        image = self.images[name]
        file = await self._site.open(name, os.O_RDONLY)
        for region in image.regions:
            for at in range(0, len(region), READ_BLOCKS):
                blocks = region[at : at + READ_BLOCKS]
                data = await file.read(blocks.start * BLOCK_SIZE, len(blocks) * BLOCK_SIZE)
                image.check(name, blocks, data)
        await file.close()
        self.counts["verified images"] += 1

    @contextmanager
    def costing(self, operation: str) -> Iterator[None]:
        """Count the block's requests as those of one operation."""
        with self._site.requests() as requests:
            yield
        self._costs[operation].append(requests)

    @asynccontextmanager
    async def deleting(self, what: str, pack_bytes: int = 0) -> AsyncIterator[None]:
        """Watch the drives while the block deletes something, and until its space is back.

        Args:
            pack_bytes: a node's share of a new pack, if one may replace a sparse one (I18).
        """
        site = self._site
        site.say(f"deleting {what}")
        lag_s = await self.catch_up()
        before = site.usage()
        async with site.peaks() as peaks:
            with self.costing("deletion"):
                yield
                await until("reclaim does not end", self._is_reclaimed)
                await self._wait_quiet(max(QUIET_S, lag_s))
            if pack_bytes:
                await self._wait_quiet(PACKING_S)
        for node, peak in peaks.items():
            rise = peak - before[node].bytes
            self._rises[bool(pack_bytes)] = max(self._rises[bool(pack_bytes)], rise)
            assert rise <= RISE_BYTES + pack_bytes, (
                f"deleting {what} raises the usage of {node}"
                f" from {before[node].bytes // KIB:,} to {peak // KIB:,} KiB"
            )
        self.counts["deletions"] += 1
        await self.check_space()

    async def catch_up(self) -> float:
        """Wait until the drives show all earlier changes; return how long that may take."""
        if lag_s := max(usage.lag_s for usage in self._site.usage().values()):
            await self._wait_quiet(lag_s)
        return lag_s

    async def _is_reclaimed(self) -> bool:
        return not await self._site.client.catalog.reclaim.all()

    async def _wait_quiet(self, seconds: float) -> None:
        usage = None
        while usage != (usage := self._site.usage()):
            await trio.sleep(seconds)

    async def check_space(self) -> None:
        """Wait until no node holds more than the live data allows."""
        live, deadline = self.live, trio.current_time() + SETTLE_S
        allowed = live.allowed_bytes + self._site.fixed_bytes
        while True:
            node, usage = max(self._site.usage().items(), key=lambda item: item[1])
            if usage.bytes <= allowed:
                self._fullest = max(self._fullest, usage.bytes / allowed)
                return
            assert trio.current_time() < deadline, (
                f"{node} holds {usage.bytes // KIB:,} KiB in {usage.files} files,"
                f" but {live} allow {allowed // KIB:,} KiB"
            )
            await trio.sleep(10 * POLL_S)

    async def end_week(self) -> None:
        """Take all figures, of a cluster at rest."""
        site = self._site
        await self._wait_quiet(PACKING_S)  # A replaced pack goes with the next census.
        await self.catch_up()
        figures = site.memory() + await etcd_figures(site.client.session)
        for node, usage in site.usage().items():
            figures["KiB", node], figures["files", node] = usage.bytes // KIB, usage.files
        figures["KiB", "live blocks"] = self.live.blocks * BLOCK_SIZE // KIB
        for operation, costs in self._costs.items():
            for kind, count in sum(costs, Counter()).items():
                figures[kind, f"one {operation}"] = count / len(costs)
        self._costs.clear()
        self.weeks.append(figures)
        site.say(f"week {len(self.weeks)} ends with {self.live}: {site.usage()}")

    def report(self) -> list[str]:
        """Return the main figures, as a table."""
        rows: dict[str, tuple[float, float]] = defaultdict(lambda: (0.0, 0.0))
        for (unit, what), (early, late) in growth.compare(self.weeks).items():
            name = unit if unit in SUMMED else f"{unit}, {what}"
            rows[name] = rows[name][0] + early, rows[name][1] + late
        return [
            f"{'':48}{'early':>9}{'late':>9}",
            *(f"{name:48}{early:9,.0f}{late:9,.0f}" for name, (early, late) in rows.items()),
            f"{self.live}; nodes held at most {self._fullest:.0%} of their bound,"
            f" and {self._rises[False] // KIB} KiB more during a deletion"
            f" ({self._rises[True] // KIB} KiB with repacking)",
        ]
