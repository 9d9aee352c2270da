"""What the cluster map knows of a group that has taken no write since it lost members."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class Unwritten(NamedTuple):
    """A group's mark. No member accepts a write while the map has it.

    Attributes:
        is_resumed: all members have restarted. Otherwise it merely has too few members for writes.
        standby: former `sync` members that have every flushed write, and may take the group over.
        unflushed: those that have every write only if they stopped cleanly: a flush needs no
            minimum of members, so one may have succeeded without them.
        taken_over: the last epoch in which a standby took the group over; 0: never.
        behind: the `sync` members and standbys that are behind (sheepfs.core.outage).
    """

    is_resumed: bool = False
    standby: tuple[int, ...] = ()
    unflushed: tuple[int, ...] = ()
    taken_over: int = 0
    behind: tuple[int, ...] = ()

    @property
    def is_final(self) -> bool:
        """Whether the group may be read. After an outage, any of `nodes` may have other copies."""
        return not (self.is_resumed and self.nodes)

    @property
    def nodes(self) -> tuple[int, ...]:
        """All that may yet replace the `sync` members."""
        return self.standby + self.unflushed


NO_MARK = Unwritten()
Marks = Mapping[tuple[int, int], Unwritten]
"""By pool and group."""


def encode_marks(marks: Marks) -> list[Any]:
    """Return their JSON."""
    return [(*group, *(mark if mark.behind else mark[:-1])) for group, mark in marks.items()]


def parse_marks(rows: Any) -> Marks:
    """Read their JSON. Raises one of MALFORMED."""
    return {(int(pool), int(pg)): _parse_mark(*rest) for pool, pg, *rest in rows}


def _parse_mark(
    is_resumed: Any, standby: Any, unflushed: Any, taken_over: Any, behind: Any = (), *_: Any
) -> Unwritten:
    standby, unflushed, behind = (tuple(map(int, ids)) for ids in (standby, unflushed, behind))
    return Unwritten(bool(is_resumed), standby, unflushed, int(taken_over), behind)
