"""Time series of a cluster's load and fullness, and their retention. Pure.

Always holds:
- What is kept is bounded, whatever the cluster's size and age: some 100 KB.
- A point covers the time since the one before it; where there is none, nothing is known.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self

from sheepfs.core.record_format import LATER
from sheepfs.core.records import Record
from sheepfs.core.room import portions, together
from sheepfs.core.traffic import Traffic


@dataclass(frozen=True, slots=True)
class CurvePoint(Record):
    """`curves/<span>/<place>`: how busy and how full the cluster was.

    The history of one disk or drive has such points too, which are made from its tallies.
    """

    at: float
    """Its end, in seconds since 1970."""
    reads: float = 0.0
    """Per second, as mounts counted them; so are writes and bytes."""
    writes: float = 0.0
    read_bytes: float = 0.0
    written_bytes: float = 0.0
    latency_s: float = 0.0
    """The mean of all reads and writes."""
    recovered_bytes: float = 0.0
    """Per second, copied by nodes that lacked them."""
    used: int = 0
    """Bytes used on, and total size of, the disks of all nodes that answered."""
    total: int = 0
    flushes: float = field(default=0.0, metadata=LATER)
    flush_latency_s: float = field(default=0.0, metadata=LATER)
    """The mean of all flushes."""
    worst_s: float = field(default=0.0, metadata=LATER)
    """The time of the longest read, write or flush."""

    @property
    def requests(self) -> float:
        """Reads and writes."""
        return self.reads + self.writes


class Span(NamedTuple):
    """A stretch of time that is kept, in steps."""

    name: str
    step_s: int
    steps: int

    @property
    def length_s(self) -> int:
        """How far back it reaches."""
        return self.step_s * self.steps

    def has(self, at: float, now: float) -> bool:
        """Return whether a point of that time belongs to it."""
        return now - self.length_s < at <= now

    def place(self, at: float) -> int:
        """Return a point's slot in the ring buffer."""
        return round(at / self.step_s) % self.steps


HOUR = Span("hour", 60, 60)
DAY = Span("day", 900, 96)
WEEK = Span("week", 10800, 56)
MONTH = Span("month", 21600, 124)
SPANS = (HOUR, DAY, WEEK, MONTH)
Curves = Mapping[str, Sequence[CurvePoint]]
"""Name of a span -> its points, the oldest first."""
_FLUSH_COUNTERS = ("flushes", "flush_nanoseconds")


class Work(NamedTuple):
    """Cumulative counters of client I/O."""

    reads: int = 0
    writes: int = 0
    read_bytes: int = 0
    written_bytes: int = 0
    nanoseconds: int = 0
    """Total duration of all reads and writes."""
    flushes: int = 0
    flush_nanoseconds: int = 0

    @classmethod
    def of(cls, traffic: Traffic) -> Self:
        """Return the counters in a VDI's statistics."""
        read, write, flush = traffic.read, traffic.write, traffic.flush
        took_ns = read.nanoseconds + write.nanoseconds
        return cls(
            read.count,
            write.count,
            read.bytes,
            write.bytes,
            took_ns,
            flush.count,
            flush.nanoseconds,
        )

    def status(self, worst_s: float) -> dict[str, dict[str, float]]:
        """Return the keys of a STATUS that carry it, and the last minute's longest request."""
        served = self._asdict()
        # A leader of an older release fails on any further key in `served`.
        more = {name: served.pop(name) for name in _FLUSH_COUNTERS}
        return {"served": served, "served_more": {**more, "worst_s": worst_s}}

    @classmethod
    def in_status(cls, status: Mapping[str, Any]) -> Self:
        """Return the counters in a STATUS. Those that an older release lacks are 0."""
        told = {**status.get("served", {}), **status.get("served_more", {})}
        return cls(*(told.get(name, 0) for name in cls._fields))

    def plus(self, other: Work) -> Work:
        """Return both together."""
        return Work(*(a + b for a, b in zip(self, other, strict=True)))

    def since(self, older: Work) -> Work:
        """Return the increase since `older`, or everything if the counters were reset."""
        rest = [new - old for new, old in zip(self, older, strict=True)]
        return self if min(rest) < 0 else Work(*rest)


def point(
    at: float, seconds: float, before: Mapping[int, Any], after: Mapping[int, Any]
) -> CurvePoint:
    """Return what happened between two status polls, `seconds` apart.

    Args:
        before: node -> its STATUS; those of older versions count no work.
    """
    work, recovered = Work(), 0
    for node, status in after.items():
        old = before.get(node)
        if old is not None and old["incarnation"] == status["incarnation"]:
            done = Work.in_status(status).since(Work.in_status(old))
            work = work.plus(done)
            recovered += status["pulled_bytes"] - old["pulled_bytes"]
    requests = work.reads + work.writes
    worst = (status.get("served_more", {}).get("worst_s", 0.0) for status in after.values())
    room = together(portions(after).values())
    return CurvePoint(
        at,
        round(work.reads / seconds, 3),
        round(work.writes / seconds, 3),
        round(work.read_bytes / seconds, 3),
        round(work.written_bytes / seconds, 3),
        latency_s=round(work.nanoseconds / requests / 1e9, 6) if requests else 0.0,
        recovered_bytes=round(recovered / seconds, 3),
        used=room.total - room.free,
        total=room.total,
        flushes=round(work.flushes / seconds, 3),
        flush_latency_s=round(work.flush_nanoseconds / max(1, work.flushes) / 1e9, 6),
        worst_s=round(max(worst, default=0.0), 6),
    )


def summary(at: float, points: Sequence[CurvePoint]) -> CurvePoint:
    """Aggregate several points into one; disk usage comes from the last."""

    def mean(values: Iterable[float]) -> float:
        return round(sum(values) / len(points), 3)

    requests = sum(one.requests for one in points)
    waited = sum(one.requests * one.latency_s for one in points)
    flushes = sum(one.flushes for one in points)
    flushing = sum(one.flushes * one.flush_latency_s for one in points)
    return CurvePoint(
        at,
        mean(one.reads for one in points),
        mean(one.writes for one in points),
        mean(one.read_bytes for one in points),
        mean(one.written_bytes for one in points),
        round(waited / requests, 6) if requests else 0.0,
        mean(one.recovered_bytes for one in points),
        points[-1].used,
        points[-1].total,
        flushes=mean(one.flushes for one in points),
        flush_latency_s=round(flushing / flushes, 6) if flushes else 0.0,
        worst_s=max(one.worst_s for one in points),
    )


def extended(known: Curves, made: Mapping[str, CurvePoint]) -> Curves:
    """Return the curves with new points added and expired ones dropped."""
    return {
        span.name: [
            *(one for one in known.get(span.name, ()) if span.has(one.at, new.at)),
            new,
        ]
        if (new := made.get(span.name))
        else known.get(span.name, ())
        for span in SPANS
    }


def due(known: Curves, now: float) -> dict[str, CurvePoint]:
    """Return the missing points of longer spans that can be aggregated from shorter ones."""
    found: dict[str, CurvePoint] = {}
    for finer, coarser in ((HOUR, DAY), (DAY, WEEK), (DAY, MONTH)):
        end = now // coarser.step_s * coarser.step_s
        if any(one.at == end for one in known.get(coarser.name, ())):
            continue
        if points := [one for one in known[finer.name] if end - coarser.step_s < one.at <= end]:
            found[coarser.name] = summary(end, points)
            known = extended(known, {coarser.name: found[coarser.name]})
    return found
