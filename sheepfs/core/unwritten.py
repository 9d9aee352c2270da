"""What the cluster map knows of a group that was not written or flushed since members left it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple


class Unwritten(NamedTuple):
    """A group's mark. No member accepts a write while the map has it.

    The former members that it names have every flushed write. They have a *claim*: they count as
    last members after an outage, and may take the group over.

    Attributes:
        is_resumed: all members have restarted.
        standby: those that were members when all went down, or have left after that outage.
        unflushed: those of `earlier` that have been down ever since. If one returns from a clean
            stop, it has the unflushed writes too. Any others were named by a leader of release 0.4,
            and have no claim.
        taken_over: the last epoch in which a former member took the group over; 0: never.
        behind: the last members that are behind (sheepfs.core.outage).
        earlier: those that left while another member kept all writes. They may lack unflushed ones,
            so no holder flushes the group while the mark names any.
    """

    is_resumed: bool = False
    standby: tuple[int, ...] = ()
    unflushed: tuple[int, ...] = ()
    taken_over: int = 0
    behind: tuple[int, ...] = ()
    earlier: tuple[int, ...] = ()

    @property
    def is_final(self) -> bool:
        """Whether the group may be read. After an outage, any of `nodes` may have other copies."""
        return not (self.is_resumed and self.nodes)

    @property
    def claimants(self) -> tuple[int, ...]:
        """The former members that have a claim."""
        return self.standby + self.earlier

    @property
    def nodes(self) -> tuple[int, ...]:
        """All that may yet replace the `sync` members."""
        return self.claimants + tuple(n for n in self.unflushed if n not in self.earlier)


NO_MARK = Unwritten()
Marks = Mapping[tuple[int, int], Unwritten]
"""By pool and group."""


def encode_marks(marks: Marks) -> list[Any]:
    """Return their JSON. A row ends early if its last lists are empty."""
    return [
        (*group, *(mark if mark.earlier else mark[:-1] if mark.behind else mark[:-2]))
        for group, mark in marks.items()
    ]


def parse_marks(rows: Any) -> Marks:
    """Read their JSON. Raises one of MALFORMED."""
    return {(int(pool), int(pg)): _parse_mark(*rest) for pool, pg, *rest in rows}


def _parse_mark(is_resumed: Any, standby: Any, unflushed: Any, epoch: Any, *more: Any) -> Unwritten:
    standby, unflushed, *lists = (tuple(map(int, ids)) for ids in (standby, unflushed, *more[:2]))
    return Unwritten(bool(is_resumed), standby, unflushed, int(epoch), *lists)
