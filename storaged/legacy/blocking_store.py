"""The segment store with plain blocking calls, for the conversion, which serves nobody."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TypeVar, TypeVarTuple

from sheepfs.core.errors import ObjectNotFoundError, SheepError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from storaged.store.rows import Contents, Delete, Row, Stat, Table
from storaged.store.segments.store import SegmentStore
from storaged.store.segments.tasks import Reply

_Result = TypeVar("_Result")
_Arguments = TypeVarTuple("_Arguments")
_ANY_VERSION = 1 << 64
_LISTED_AT_ONCE = 256
_RESERVE_SHARE = 15 / 16
"""What rows may borrow. Release 64228979 may have filled the drive halfway through its work."""


class BlockingStore:
    """Wraps a store that has `Inline` workers. Methods raise what its operations reply."""

    def __init__(self, store: SegmentStore) -> None:
        self._store = store

    def table(self, name: int) -> Table | None:
        """Return a record's slots; None if it is absent."""
        try:
            return _call(self._store.table, name)
        except ObjectNotFoundError:
            return None

    def contents(self, name: int) -> Contents | None:
        """Return a record's slots and unverified data; None if it is absent."""
        try:
            return _call(self._store.contents, name, _all_blocks)
        except ObjectNotFoundError:
            return None

    def family(self, oid: int) -> list[int]:
        """Return the names of all records that an object can share blocks with."""
        return _call(self._store.family, oid)

    def records(self, names: range) -> Iterator[Stat]:
        """Yield the records in a range. The caller may change the store meanwhile."""
        while stats := _call(self._store.list, names, _LISTED_AT_ONCE):
            yield from stats
            names = range(stats[-1].name + 1, names.stop)

    def apply(self, rows: Iterable[Row]) -> None:
        """Apply rows in order, up to the first that is refused. They are not durable yet."""
        for row in rows:
            errors: list[SheepError | None]
            errors = _call(partial(self._store.apply, [row], borrow=_RESERVE_SHARE))
            if errors[0]:
                raise errors[0]

    def delete(self, names: Iterable[int]) -> None:
        """Delete those of some records that exist."""
        self.apply(Delete(name, _ANY_VERSION) for name in names)

    def flush(self) -> None:
        """Make all rows durable."""
        _call(self._store.flush)

    def settle(self) -> None:
        """Flush, hand the blocks of deleted records to their heirs, and free the others."""
        _call(self._store.settle)


def _all_blocks(_: Table) -> Iterable[int]:
    return range(BLOCKS_PER_OBJECT)


def _call(
    operation: Callable[[*_Arguments, Reply[_Result]], None], *arguments: *_Arguments
) -> _Result:
    replies: list[_Result | SheepError] = []
    operation(*arguments, replies.append)
    assert replies, "with inline workers, an operation replies before it returns"
    if isinstance(reply := replies[0], SheepError):
        raise reply
    return reply
