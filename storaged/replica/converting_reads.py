"""Clients' reads while some objects are still files: a read of 4 KiB must not copy 4 MiB.

Always holds: a file answers only with blocks that fit its good table. Whatever else a read meets,
such as damage, a pack or a punched base, the segment store sees to after a conversion.
"""

from __future__ import annotations

from collections.abc import Sequence

from sheepfs.core.errors import SheepError
from sheepfs.core.wire import Buffer
from storaged.engine.converting.objects import ConvertingObjects
from storaged.replica.local import Local
from storaged.replica.segment_reads import Range, Refuse, Results, SegmentReads


class ConvertingReads(SegmentReads):
    """Reads from files too."""

    _store: ConvertingObjects

    def __init__(self, local: Local, refuse: Refuse) -> None:
        super().__init__(local, refuse)
        self._work = local.disk

    def cached(self, oid: int, offset: int, length: int) -> Buffer | None:
        return None if self._store.good_file(oid) else super().cached(oid, offset, length)

    def fetch(self, ranges: Sequence[Range], hints: Sequence[Range], reply: Results) -> None:
        store, old, fetch = self._store, self._store.directory.old, super().fetch
        files = {n: file for n, each in enumerate(ranges) if (file := store.good_file(each[0]))}
        if not (old and files):
            fetch(ranges, hints, reply)
            return
        found: dict[int, Buffer | SheepError] = {}
        rest = [n for n in range(len(ranges)) if n not in files]
        waits = 1 + bool(rest)

        def read_files() -> None:
            for n, file in files.items():
                if (data := old.verified(file, *ranges[n][1:])) is not None:
                    found[n] = data

        def ended(_: SheepError | None = None) -> None:
            nonlocal waits
            if not (waits := waits - 1):
                missing = {n: store.unconverted(ranges[n][0]) for n in files if n not in found}
                reply([missing.get(n) or found[n] for n in range(len(ranges))])

        def fetched(results: Sequence[Buffer | SheepError]) -> None:
            found.update(zip(rest, results, strict=True))
            ended()

        if rest:
            fetch([ranges[n] for n in rest], [hints[n] for n in rest], fetched)
        self._work.start_read(read_files, ended)
