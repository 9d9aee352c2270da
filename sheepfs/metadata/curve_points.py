"""Time series of the cluster's load and fullness, stored in etcd."""

from __future__ import annotations

from collections.abc import Mapping

from sheepfs.core.curves import SPANS, CurvePoint, Curves
from sheepfs.core.kv import KeyValue, Put, Transaction
from sheepfs.metadata.transactions import Records


class CurvePoints:
    """Each span is a ring buffer: a new point overwrites an expired one."""

    def __init__(self, records: Records) -> None:
        self._records = records

    async def all(self, now: float) -> Curves:
        """Return the points of each span, up to `now`, in seconds since 1970."""
        prefix = self._records.keys.curves

        def parse(kv: KeyValue) -> tuple[str, CurvePoint]:
            span, _, _ = kv.key.removeprefix(prefix).partition("/")
            return span, CurvePoint.decode(kv.value)

        found = await self._records.read_all(prefix, parse)
        return {
            span.name: sorted(
                (one for name, one in found if name == span.name and span.has(one.at, now)),
                key=lambda one: one.at,
            )
            for span in SPANS
        }

    async def add(self, points: Mapping[str, CurvePoint]) -> None:
        """Store a point for each of these spans. After a SheepError they may not be stored."""
        keys = self._records.keys
        changes = [
            Put(keys.curve_point(span.name, span.place(point.at)), point.encode())
            for span in SPANS
            if (point := points.get(span.name)) is not None
        ]
        await self._records.store.commit(Transaction([], changes))
