"""What each disk and drive did in one step of the history, and the reports that carry it. Pure.

A report is lines of JSON: a heading, then one tally on each line, the most important first. A node
can therefore shorten and filter reports without parsing them (docs/internals/history.md).

Always holds:
- A report covers its step from the start, so a later one from the same process replaces it.
- A newer version may append fields to a line, and add kinds of tallies. Readers ignore both.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from itertools import chain
from operator import add
from typing import Any, NamedTuple, Self

from sheepfs.core.curves import CurvePoint, Span
from sheepfs.core.errors import MALFORMED, ProtocolError

MINUTES = Span("minutes", 60, 1536)
QUARTERS = Span("quarter hours", 900, 768)
RINGS = {ring.step_s: ring for ring in (MINUTES, QUARTERS)}
"""What nodes keep: a little more than a day, and a little more than a week."""

DISK = "disk"
"""The tally of a disk, as its mount counted."""
DRIVE = "drive"
"""The tally of a node, as it counted itself."""
HELD = "held"
"""A tally with only `waited_us`: for how long a node held up the requests of a mount."""
TALLY_EVERY_S = 15
MOST_TALLIES = 256
MAX_REPORT_BYTES = 64 << 10
REQUEST_BYTES = 32 << 10
"""Where loads are compared, a request weighs as much as moving this many bytes."""
_LIMIT = 1 << 63


class Tally(NamedTuple):
    """The requests of one disk or node in a stretch of time.

    Attributes:
        pool: of a disk; 0 if it is unknown.
        worst_us: the time of the longest request.
        read_us: the times of all reads, added up; likewise for writes and flushes.
        waited_us: the time in which it was stalled, or a very slow request was under way.
        limited_us: the time in which requests queued at the disk's own limit.
        recovered_bytes: what a node copied from others.
    """

    kind: str
    id: int
    name: str = ""
    pool: int = 0
    worst_us: int = 0
    reads: int = 0
    writes: int = 0
    flushes: int = 0
    read_us: int = 0
    write_us: int = 0
    flush_us: int = 0
    read_bytes: int = 0
    written_bytes: int = 0
    waited_us: int = 0
    limited_us: int = 0
    recovered_bytes: int = 0

    @property
    def requests(self) -> int:
        """Reads, writes and flushes."""
        return self.reads + self.writes + self.flushes

    @property
    def load(self) -> int:
        """Requests and bytes in one figure, to tell which disk is busier."""
        return self.requests * REQUEST_BYTES + self.read_bytes + self.written_bytes

    @property
    def times(self) -> tuple[tuple[int, int], ...]:
        """The count and the microseconds of reads, of writes and of flushes."""
        counts = (self.reads, self.writes, self.flushes)
        return tuple(zip(counts, (self.read_us, self.write_us, self.flush_us), strict=True))

    def plus(self, later: Tally) -> Tally:
        """Return both together, under the later name."""
        sums = map(add, self[_FIRST_SUM:], later[_FIRST_SUM:])
        worst_us = max(self.worst_us, later.worst_us)
        return Tally(self.kind, self.id, later.name, later.pool, worst_us, *sums)

    def point(self, at: float, seconds: float) -> CurvePoint:
        """Return it as rates over the `seconds` that end at `at`."""
        return CurvePoint(
            at,
            reads=round(self.reads / seconds, 3),
            writes=round(self.writes / seconds, 3),
            flushes=round(self.flushes / seconds, 3),
            read_bytes=round(self.read_bytes / seconds, 3),
            written_bytes=round(self.written_bytes / seconds, 3),
            recovered_bytes=round(self.recovered_bytes / seconds, 3),
            latency_s=(self.read_us + self.write_us) // max(1, self.reads + self.writes) / 1e6,
            flush_latency_s=self.flush_us // max(1, self.flushes) / 1e6,
            worst_s=self.worst_us / 1e6,
        )


_FIRST_SUM = Tally._fields.index("reads")
_TALLY_TYPES = [type(value) for value in Tally("", 0)]


class Heading(NamedTuple):
    """Whose report it is, and of which step.

    Attributes:
        at: the end of the step, in seconds since 1970.
        source: the process that counted.
        version: grows with each report of that process.
    """

    step_s: int
    at: int
    source: str
    host: str
    version: int

    @classmethod
    def of(cls, report: str) -> Self:
        """Parse the first line of an encoded report. Raises ProtocolError."""
        heading = cls(*_fields(report.partition("\n")[0], [int, int, str, str, int]))
        if heading.step_s not in RINGS or heading.at % heading.step_s:
            raise ProtocolError("a report of the history names no step")
        return heading


class Report(NamedTuple):
    """What one process has counted in one step."""

    heading: Heading
    tallies: Sequence[Tally]

    def encode(self) -> str:
        """Return it as lines of ASCII, without the least important tallies if there are many."""
        text = "\n".join(map(_line, (self.heading, *by_importance(self.tallies)[:MOST_TALLIES])))
        return f"{text}\n"[:MAX_REPORT_BYTES].rpartition("\n")[0]

    @classmethod
    def decode(cls, text: str) -> Self:
        """Validate and parse `encode`'s result. Raises ProtocolError."""
        lines = text.split("\n")[1:]
        return cls(Heading.of(text), [Tally(*_fields(line, _TALLY_TYPES)) for line in lines])


_line = json.JSONEncoder(separators=(",", ":")).encode


def _fields(line: str, types: list[type]) -> list[Any]:
    try:
        values: list[Any] = json.loads(line)[: len(types)]
    except MALFORMED as error:
        raise ProtocolError("a line of the history is not a JSON list") from error
    numbers = [value for value in values if type(value) is int]
    if list(map(type, values)) != types or min(numbers) < 0 or max(numbers) >= _LIMIT:
        raise ProtocolError("a line of the history has wrong values")
    return values


def by_importance(tallies: Sequence[Tally]) -> list[Tally]:
    """Take turns between those that waited longest and the busiest: victims and causes."""
    slowest = sorted(tallies, key=lambda one: (one.waited_us, one.worst_us), reverse=True)
    busiest = sorted(tallies, key=lambda one: one.load, reverse=True)
    in_turns = chain.from_iterable(zip(slowest, busiest, strict=True))
    # The nodes that held a mount up longest explain the waits of all its disks.
    holders = [one for one in slowest if one.kind == HELD][:8]
    return list(dict.fromkeys(chain(holders, in_turns)))


def select(report: str, subjects: Iterable[tuple[str, int]]) -> str:
    """Return an encoded report with only the tallies of these kinds and ids; empty without any."""
    lines = []
    for kind, number in subjects:
        if (start := report.find(f'\n["{kind}",{number},')) >= 0:
            lines.append(report[start + 1 :].partition("\n")[0])
    return "\n".join((report.partition("\n")[0], *lines)) if lines else ""


def totals(tallies: Iterable[Tally], kind: str) -> dict[int, Tally]:
    """Add up the tallies of one kind, by id."""
    found: dict[int, Tally] = {}
    for one in tallies:
        if one.kind == kind:
            found[one.id] = found[one.id].plus(one) if one.id in found else one
    return found
