"""Choosing the newest good copy of an object, and a source for each of its blocks. Pure.

Always holds:
- The newest version wins; ties go to the table that most copies agree on, then to the later
  lineage, then to a copy that is not marked dirty.
- A block is good if it has the checksum that the winner's table names, in whatever copy it lies:
  equal checksums are equal bytes, also in an older copy, or in one whose header is lost.
- Only verified blocks are returned, with one exception, which is reported: if the winner is marked
  dirty, a block that matches in no copy may be taken as it is, as a write after the last flush.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import NamedTuple

from sheepfs.core.majority import majority
from sheepfs.core.withheld import WITHHELD_HOLE, is_intact


class CandidateCopy(NamedTuple):
    """One copy of an object, according to its header.

    Attributes:
        version, lineage: 0 if the header is lost.
        suspect: marked dirty: its data may be newer than its table.
        readable: header and table are good.
    """

    version: int
    lineage: int
    suspect: bool
    readable: bool


def ranking(candidates: Sequence[CandidateCopy], tables: Sequence[Hashable] = ()) -> list[int]:
    """Return the indexes of all candidates, the best first; unreadable ones come last.

    `tables`: the checksums of each; None if it has no vote.
    """
    newest = max((c.version for c in candidates if c.readable), default=0)
    votes = {i: t for i, t in enumerate(tables) if t and candidates[i].version == newest}
    agreed = majority(votes.values())

    def worth(place: int) -> tuple[bool, int, bool, int, bool]:
        one = candidates[place]
        is_agreed = place in votes and votes[place] == agreed
        return one.readable, one.version, is_agreed, one.lineage, not one.suspect

    return sorted(range(len(candidates)), key=worth, reverse=True)


def is_outdated(candidates: Sequence[CandidateCopy]) -> bool:
    """Return whether an unreadable copy is newer than all readable ones."""
    readable = [c[:2] for c in candidates if c.readable]
    return any(c[:2] > max(readable, default=(0, 0)) for c in candidates if not c.readable)


class Assembly:
    """An object being put together: for each block that has data, the first good copy offered.

    `table`: the winner's checksums; 0 for a block of zeros.
    """

    def __init__(self, table: Sequence[int]) -> None:
        self._table = table
        self._lacking = {i for i, entry in enumerate(table) if entry not in (0, WITHHELD_HOLE)}

    @property
    def lacking(self) -> list[int]:
        """Blocks with data of which no good copy was offered yet, in order."""
        return sorted(self._lacking)

    def offer(self, sums: Mapping[int, int]) -> list[int]:
        """Take what is good of a copy (block -> checksum); return the blocks taken, in order."""
        offered = self._lacking & sums.keys()
        taken = sorted(i for i in offered if is_intact(self._table[i], sums[i]))
        self._lacking.difference_update(taken)
        return taken
