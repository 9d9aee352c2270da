"""Why a disk was slow in one step of the history. Pure.

Waits for a node and for a limit are measured. The other causes are inferred: they were at work in
that step, and much less so while the disk was fast.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median_low

from sheepfs.admin.health.history.charts import format_count, format_latency
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.pools import MAX_COPIES, copies_in
from sheepfs.core.tallies import DISK, DRIVE, HELD, Report, Tally, totals
from sheepfs.runtime.units import format_size

BUSY_BYTES_PER_S = 1 << 20
"""The least load that is blamed for anything."""
STANDS_OUT = 3
"""A drive stands out if it takes this many times as long as the others."""
LONG_US = 250_000
"""A shorter request or delay explains no wait."""
STALL_US = 5_000_000
"""After this time, a mount records an event that says why a disk is stalled."""
MOST_NEIGHBOURS = 3


@dataclass(frozen=True, slots=True)
class Cause:
    """What a disk waited for.

    Attributes:
        kind: `limit`, `drive`, `node` (or the network to it), `neighbour`, `own-load`, `recovery`,
            `programs`, `stalled` or `unknown`.
        vdi: the neighbour.
    """

    kind: str
    text: str
    node: int | None = None
    vdi: int | None = None


UNKNOWN = Cause(
    "unknown", "no drive or neighbour stands out: check the hosts' processors and the network"
)


class Step:
    """The reports of one step, which has lasted for `seconds`."""

    def __init__(self, reports: Sequence[Report], seconds: float) -> None:
        self.seconds = seconds
        self._reports = reports
        tallies = [one for report in reports for one in report.tallies]
        self.disks = totals(tallies, DISK)
        self.drives = totals(tallies, DRIVE)

    def _reports_of(self, vdi: int) -> Iterator[Report]:
        for report in self._reports:
            if any(one.kind == DISK and one.id == vdi for one in report.tallies):
                yield report

    def hosts(self, vdi: int) -> set[str]:
        """Return where a disk was in use."""
        return {report.heading.host for report in self._reports_of(vdi)}

    def held_us(self, vdi: int) -> dict[int, int]:
        """Return for how long each node held up the mounts that had a disk."""
        tallies = (one for report in self._reports_of(vdi) for one in report.tallies)
        return {node: one.waited_us for node, one in totals(tallies, HELD).items()}

    def load(self, vdi: int) -> float:
        """Return a disk's load per second."""
        return self.disks[vdi].load / self.seconds if vdi in self.disks else 0.0

    @property
    def recovered_per_s(self) -> float:
        """The bytes that nodes copied from each other."""
        return sum(one.recovered_bytes for one in self.drives.values()) / self.seconds

    @property
    def unexplained_per_s(self) -> float:
        """The bytes that nodes served to no recorded disk or recovery; 0 if those are few."""
        served = sum(one.read_bytes + one.written_bytes for one in self.drives.values())
        explained = sum(one.recovered_bytes for one in self.drives.values()) + sum(
            one.read_bytes + one.written_bytes * (copies_in(one.pool) or MAX_COPIES)
            for one in self.disks.values()
        )
        return (served - explained) / self.seconds if served > 2 * explained else 0.0


class Causes:
    """Finds the causes of one disk's waits.

    Args:
        labels: node -> how people find its drive.
    """

    def __init__(self, vdi: int, cluster_map: ClusterMap, labels: Mapping[int, str]) -> None:
        self._vdi = vdi
        self._map = cluster_map
        self._labels = labels
        self._nodes: dict[int, set[int]] = {}

    def of(self, slow: Iterable[Step], calm: Sequence[Step]) -> tuple[Cause, ...]:
        """Return each cause once, with the figures of the first slow step that shows it."""
        found: dict[tuple[str | int, int | None], Cause] = {}
        for step in slow:
            if self._vdi in step.disks:
                for cause in self._of_step(step, calm):
                    found.setdefault((cause.node or cause.kind, cause.vdi), cause)
        return tuple(found.values()) or (UNKNOWN,)

    def _of_step(self, step: Step, calm: Sequence[Step]) -> Iterator[Cause]:
        disk = step.disks[self._vdi]
        if disk.limited_us:
            yield Cause("limit", "its own limit of requests or bandwidth held it back")
        nodes, overloaded = list(self._slow_nodes(step, disk)), self._overloaded(step, disk)
        yield from (cause for cause in nodes if cause.node not in overloaded)
        if not nodes and not disk.limited_us and (_still_waits(disk) or disk.worst_us > STALL_US):
            yield Cause("stalled", "it was stalled: `sheepctl events --since 7d` may say why")
        if disk.limited_us > step.seconds * 1e6 / 2:
            return  # That is reason enough, whoever else was busy.
        yield from self._busy_disks(step, calm, disk)
        if _has_risen(step.recovered_per_s, (one.recovered_per_s for one in calm)):
            rate = format_size(step.recovered_per_s)
            yield Cause("recovery", f"recovery copied {rate}/s between drives")
        if _has_risen(step.unexplained_per_s, (one.unexplained_per_s for one in calm)):
            rate = format_size(step.unexplained_per_s)
            yield Cause("programs", f"an unrecorded client, such as a backup, moved {rate}/s")
        # These come last, since they may be sound: whoever loaded them is the likelier cause.
        for cause in nodes:
            if cause.node in overloaded:
                yield replace(cause, text=f"{cause.text}, but it had far more work than the others")

    def _overloaded(self, step: Step, disk: Tally) -> set[int]:
        nodes = self._nodes_of(disk.pool)
        loads = {n: one.load / step.seconds for n, one in step.drives.items() if n in nodes}
        typical = median_low(loads.values() or [0.0])
        return {node for node, load in loads.items() if _has_risen(load, [typical])}

    def _nodes_of(self, pool: int) -> set[int]:
        """Return the nodes of the classes that a pool uses. Its members may have changed since."""
        if pool not in self._nodes:
            nodes, groups = self._map.nodes, self._map.pools.get(pool, ())
            members = {node for group in groups for node in group.members} & nodes.keys()
            classes = {nodes[node].device_class for node in members or nodes}
            self._nodes[pool] = {n for n, node in nodes.items() if node.device_class in classes}
        return self._nodes[pool]

    def _slow_nodes(self, step: Step, disk: Tally) -> Iterator[Cause]:
        held_us = step.held_us(disk.id)
        removed = {*held_us, *step.drives} - self._map.nodes.keys()
        nodes = self._nodes_of(disk.pool) | removed
        drives = {node: step.drives[node] for node in nodes if node in step.drives}
        slow_drives = dict(_slow_drives(drives, disk))
        typical_us = median_low([held_us.get(node, 0) for node in nodes] or [0])
        least_us = max(LONG_US, disk.waited_us / 4, STANDS_OUT * typical_us)
        for node in sorted(nodes, key=lambda node: (-held_us.get(node, 0), node)):
            name = f"node {node}, {self._labels.get(node, 'which has been removed since')}"
            if node in slow_drives:
                yield Cause("drive", f"{name}: {slow_drives[node]}", node)
            elif disk.waited_us and held_us.get(node, 0) >= least_us:
                late = f"{name}: it held requests up for {format_latency(held_us[node] / 1e6)}"
                if node in drives and drives[node].worst_us >= max(LONG_US, disk.worst_us / 2):
                    yield Cause("drive", late, node)
                else:
                    yield Cause("node", f"{late}; it was down, hung or hard to reach", node)

    def _busy_disks(self, step: Step, calm: Sequence[Step], disk: Tally) -> Iterator[Cause]:
        """Name the busiest of the disks that share its drives or host, which may be itself."""
        nodes, hosts = self._nodes_of(disk.pool), step.hosts(disk.id)
        busy = [
            one
            for one in step.disks.values()
            if one.load >= disk.load
            if _has_risen(step.load(one.id), (other.load(one.id) for other in calm))
            if nodes & self._nodes_of(one.pool) or hosts & step.hosts(one.id)
        ]
        busy.sort(key=lambda one: one.load, reverse=True)
        for one in busy[:MOST_NEIGHBOURS]:
            if one.load < busy[0].load / 4:
                return
            moved = format_size((one.read_bytes + one.written_bytes) / step.seconds)
            load = f"{format_count(one.requests / step.seconds)} requests and {moved} a second"
            if one.id == disk.id:
                yield Cause("own-load", f"the disk itself was busy, with {load}")
            else:
                name = f"{one.name} on {', '.join(sorted(step.hosts(one.id)))}"
                yield Cause("neighbour", f"its neighbour {name} was busy, with {load}", vdi=one.id)


def _still_waits(disk: Tally) -> bool:
    """Return whether its long request had no answer yet when the step ended."""
    return bool(disk.waited_us) and disk.worst_us < LONG_US


def _has_risen(per_s: float, calm_per_s: Iterable[float]) -> bool:
    return per_s >= max(BUSY_BYTES_PER_S, 2 * min(calm_per_s, default=0.0))


def _delays_us(tally: Tally) -> dict[str, float]:
    """Return the times by which drives are compared, under the words that introduce them."""
    return {
        "its longest request took": tally.worst_us,
        "its mean flush took": tally.flush_us / max(1, tally.flushes),
        "its mean read took": tally.read_us / max(1, tally.reads),
    }


def _slow_drives(drives: Mapping[int, Tally], disk: Tally) -> Iterator[tuple[int, str]]:
    """Yield the drives that were far slower than the others, and slow enough to explain a disk."""
    delays = {node: _delays_us(one) for node, one in drives.items()}
    disk_mean_us = max(took_us / max(1, count) for count, took_us in disk.times)
    if _still_waits(disk):
        disk_mean_us = 0  # The answered requests are not what it has waited for.
    # One slow request explains only a disk that has had one too.
    disk_worst_us = max(LONG_US, disk.worst_us) if disk.waited_us else 0
    to_explain = (disk_worst_us, disk_mean_us, disk_mean_us if disk.reads else 0)
    for what, disk_us in zip(_delays_us(disk), to_explain, strict=True):
        times = {node: each[what] for node, each in delays.items() if each[what]}
        typical_us = median_low(times.values() or [0])
        for node, took_us in times.items():
            if took_us >= disk_us / 2 > 0 and took_us > STANDS_OUT * typical_us:
                own, others = format_latency(took_us / 1e6), format_latency(typical_us / 1e6)
                yield node, f"{what} {own}, against {others} on other drives"
                del delays[node]
