"""The arithmetic of `sheepctl top`: from two samples of counters to rates. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import reduce
from typing import Any, NamedTuple, Self

from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.traffic import Meter, Traffic


@dataclass(frozen=True, slots=True)
class NodeSample:
    """A node's counters at second `at` of its own clock."""

    incarnation: int
    at: float
    traffic: Traffic


@dataclass(frozen=True, slots=True)
class MountSample:
    """What a mount reported at second `at` of its own clock.

    Attributes:
        vdis: name and counters by id, not decoded: most VDIs have been idle since the last sample
            and never need to be.
    """

    mount: str
    at: float
    vdis: Mapping[int, Mapping[str, Any]]


@dataclass(frozen=True, slots=True)
class Sample:
    """What all daemons report at about one time."""

    nodes: Mapping[int, NodeSample]
    mounts: Mapping[str, MountSample]
    """By the mount's client id: its newest report, whichever daemon has it."""

    @classmethod
    def of(cls, answers: Iterable[Any]) -> Self:
        """Put the daemons' answers together. Raises ProtocolError."""
        nodes: dict[int, NodeSample] = {}
        mounts: dict[str, MountSample] = {}
        for answer in answers:
            try:
                nodes[int(answer["node"])] = NodeSample(
                    int(answer["incarnation"]), float(answer["at"]), Traffic.decode(answer)
                )
                for report in answer["mounts"]:
                    mount = MountSample(
                        str(report["mount"]),
                        float(report["at"]),
                        {int(vdi["id"]): vdi for vdi in report["vdis"]},
                    )
                    known = mounts.get(str(report["client"]))
                    if known is None or known.at < mount.at:
                        mounts[str(report["client"])] = mount
            except MALFORMED as error:
                raise ProtocolError(f"a daemon's figures cannot be read: {error!r}") from error
        return cls(nodes, mounts)


class Rate(NamedTuple):
    """Requests of one kind in a window of time."""

    per_s: float = 0.0
    bytes_per_s: float = 0.0
    errors_per_s: float = 0.0
    mean_s: float = 0.0
    p99_s: float = 0.0


_IDLE = Rate()


@dataclass(slots=True)
class Row:
    """The traffic of one node or VDI, in time windows that may differ between mounts."""

    name: str = ""
    mounts: list[str] = field(default_factory=list)
    _windows: list[tuple[Traffic, float]] = field(default_factory=list)

    def add(self, traffic: Traffic, window_s: float) -> None:
        """Add the traffic of a window of `window_s` seconds."""
        self._windows.append((traffic, window_s))

    def rate(self, kind: str) -> Rate:
        """Return the rate of reads, writes or flushes."""
        if not self._windows:
            return _IDLE
        meters: list[tuple[Meter, float]] = [(getattr(t, kind), s) for t, s in self._windows]
        whole: Meter = getattr(reduce(Traffic.plus, (t for t, _ in self._windows)), kind)
        return Rate(
            sum(meter.count / window_s for meter, window_s in meters),
            sum(meter.bytes / window_s for meter, window_s in meters),
            sum(meter.errors / window_s for meter, window_s in meters),
            whole.mean_s,
            whole.quantile_s(0.99),
        )

    @property
    def total_per_s(self) -> float:
        """Requests of all kinds, failed ones too."""
        return sum(traffic.total / window_s for traffic, window_s in self._windows)


def node_rates(before: Sample, after: Sample) -> dict[int, Row]:
    """Return the rates of each node that has run since `before`, by node id."""
    rows = {}
    for node, new in sorted(after.nodes.items()):
        old = before.nodes.get(node)
        if old is not None and old.incarnation == new.incarnation and new.at > old.at:
            row = rows[node] = Row()
            row.add(new.traffic.since(old.traffic), new.at - old.at)
    return rows


def vdi_rates(before: Sample, after: Sample) -> dict[int, Row]:
    """Return the rates of each VDI as its mounts saw them, by id; the busiest first.

    A mount that has not reported since `before` is skipped. Raises ProtocolError.
    """
    rows: dict[int, Row] = {}
    for client, new in after.mounts.items():
        old = before.mounts.get(client)
        if old is None or new.at <= old.at:
            continue
        for vdi, told in new.vdis.items():
            row = rows.setdefault(vdi, Row())
            row.name = str(told.get("name"))
            earlier = old.vdis.get(vdi)
            if told == earlier:
                continue
            # A VDI that the earlier sample lacks has been opened since.
            before_that = Traffic.decode(earlier) if earlier else Traffic()
            done = Traffic.decode(told).since(before_that)
            if done.total:
                row.add(done, new.at - old.at)
                row.mounts.append(new.mount)
    return dict(sorted(rows.items(), key=lambda item: (-item[1].total_per_s, item[1].name)))
