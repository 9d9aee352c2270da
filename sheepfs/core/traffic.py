"""Monotonic counters of requests, their latency and their bytes.

Always holds:
- A request is counted once, when it has succeeded; a failed one only as an error.
- Counting costs two readings of a clock and a few additions: nothing is allocated for a request.
- What comes from another process is checked before it is used.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Self

from sheepfs.core.errors import ProtocolError

KINDS = ("read", "write", "flush")
BUCKETS = 64
"""Bucket b counts what took less than 2^b microseconds, and no less than half of that; the last
ones hold what stalled for hours."""
_LIMIT = 1 << 63


class Meter:
    """Requests of one kind."""

    __slots__ = ("buckets", "bytes", "errors", "longest_ns", "nanoseconds")

    def __init__(
        self,
        buckets: Sequence[int] = (),
        size_bytes: int = 0,
        nanoseconds: int = 0,
        errors: int = 0,
    ) -> None:
        self.buckets = [*buckets, *[0] * (BUCKETS - len(buckets))]
        self.bytes = size_bytes
        """Bytes that they moved."""
        self.nanoseconds = nanoseconds
        """How long they took, all together."""
        self.errors = errors
        """Requests that failed; they are in no other figure."""
        self.longest_ns = 0
        """Since `Traffic.take_longest_ns`. It is not encoded."""

    def add(self, took_ns: int, size_bytes: int) -> None:
        """Count a request."""
        self.buckets[(took_ns // 1000).bit_length()] += 1
        self.nanoseconds += took_ns
        self.bytes += size_bytes
        if took_ns > self.longest_ns:
            self.longest_ns = took_ns

    def add_many(self, count: int, took_ns: int, size_bytes: int) -> None:
        """Count requests that were answered together; each took `took_ns`."""
        self.buckets[(took_ns // 1000).bit_length()] += count
        self.nanoseconds += took_ns * count
        self.bytes += size_bytes
        if took_ns > self.longest_ns:
            self.longest_ns = took_ns

    @property
    def count(self) -> int:
        """Requests that succeeded."""
        return sum(self.buckets)

    @property
    def mean_s(self) -> float:
        """Mean time of a request in seconds; 0 when there was none."""
        count = self.count
        return self.nanoseconds / count / 1e9 if count else 0.0

    def slower_than(self, exponent: int) -> int:
        """Count requests that took 2^exponent microseconds or more."""
        return sum(self.buckets[exponent + 1 :])

    def quantile_s(self, share: float) -> float:
        """Return the time in seconds within which `share` (0 to 1) of the requests were done.

        Exact to the bucket; within it requests are taken to be spread evenly.
        """
        rank = share * self.count
        seen = 0
        for number, count in enumerate(self.buckets):
            if count and seen + count >= rank:
                upper = 1 << number
                lower = upper >> 1
                return (lower + (upper - lower) * (rank - seen) / count) / 1e6
            seen += count
        return 0.0

    def since(self, older: Meter) -> Meter:
        """Return the increase since `older`, or everything if the counters were reset."""
        buckets = [new - old for new, old in zip(self.buckets, older.buckets, strict=True)]
        rest = (self.bytes - older.bytes, self.nanoseconds - older.nanoseconds)
        errors = self.errors - older.errors
        if min(*buckets, *rest, errors) < 0:
            return self
        return Meter(buckets, *rest, errors)

    def plus(self, other: Meter) -> Meter:
        """Return both together."""
        return Meter(
            [a + b for a, b in zip(self.buckets, other.buckets, strict=True)],
            self.bytes + other.bytes,
            self.nanoseconds + other.nanoseconds,
            self.errors + other.errors,
        )

    def encode(self) -> dict[str, Any]:
        """Return it as JSON; trailing empty buckets are left out."""
        used = BUCKETS
        while used and not self.buckets[used - 1]:
            used -= 1
        return {
            "buckets": self.buckets[:used],
            "bytes": self.bytes,
            "ns": self.nanoseconds,
            "errors": self.errors,
        }

    @classmethod
    def decode(cls, content: object) -> Self:
        """Validate and parse `encode`'s result. Raises ProtocolError."""
        if not isinstance(content, Mapping):
            raise ProtocolError("a meter that is not a JSON object")
        buckets = content.get("buckets")
        rest = [content.get(key) for key in ("bytes", "ns", "errors")]
        if not isinstance(buckets, list) or len(buckets) > BUCKETS:
            raise ProtocolError("a meter whose buckets are not a list of at most 64 numbers")
        for number in (*buckets, *rest):
            # JSON's true is an int, too.
            if type(number) is not int or not 0 <= number < _LIMIT:
                raise ProtocolError("a meter with values that are not counts")
        return cls(buckets, *rest)  # type: ignore[arg-type]


class Traffic:
    """Reads, writes and flushes of one VDI or of one node."""

    __slots__ = KINDS

    def __init__(
        self, read: Meter | None = None, write: Meter | None = None, flush: Meter | None = None
    ) -> None:
        self.read = read or Meter()
        self.write = write or Meter()
        self.flush = flush or Meter()

    def since(self, older: Traffic) -> Traffic:
        """Return the increase since `older`, or everything if the counters were reset."""
        return Traffic(
            self.read.since(older.read),
            self.write.since(older.write),
            self.flush.since(older.flush),
        )

    def plus(self, other: Traffic) -> Traffic:
        """Return both together."""
        return Traffic(
            self.read.plus(other.read), self.write.plus(other.write), self.flush.plus(other.flush)
        )

    def take_longest_ns(self) -> int:
        """Return the time of the longest request since the last call. Only the history calls it."""
        longest_ns = max(self.read.longest_ns, self.write.longest_ns, self.flush.longest_ns)
        self.read.longest_ns = self.write.longest_ns = self.flush.longest_ns = 0
        return longest_ns

    @property
    def total(self) -> int:
        """Requests of all kinds, failed ones too: grows with whatever happens."""
        return sum(m.count + m.errors for m in (self.read, self.write, self.flush))

    def encode(self) -> dict[str, Any]:
        """Return it as JSON."""
        return {kind: getattr(self, kind).encode() for kind in KINDS}

    @classmethod
    def decode(cls, content: object) -> Self:
        """Validate and parse `encode`'s result, ignoring other keys. Raises ProtocolError."""
        if not isinstance(content, Mapping):
            raise ProtocolError("traffic that is not a JSON object")
        return cls(*(Meter.decode(content.get(kind)) for kind in KINDS))
