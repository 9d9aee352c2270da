"""What is kept of a file that could not be trusted, besides its blocks.

Such a file becomes three records. The *placeholder* has its name and its stored checksums, the
*evidence* has what the drive had, and the *note* has the rest.

Always holds: an object's evidence and note count only while its own record `is_placeholder`. So
the one row that resolves, replaces or deletes it ends them too.
"""

from __future__ import annotations

from enum import IntFlag
from typing import NamedTuple

from storaged.conversion.inventory import DAMAGED, NOTED, SUSPECT
from storaged.segments.rows import Delete, Patch, Stat

ANY_VERSION = 1 << 64


class Fact(IntFlag):
    """Stored as the lineage of a note's record."""

    SUSPECT = 1
    """Its data may have been written after its table."""
    TABLE = 2
    """Header and table have good checksums."""
    HOLES = 4
    """Where its table has holes, zeros were flushed."""
    OWN_BLOCKS = 8
    LOST_FLUSHES = 16
    """The intent log was damaged."""
    LOST_SOURCES = 32
    """It may have inherited blocks, or named packs."""


class Note(NamedTuple):
    """`named`: the version that index or log named, if the file had another."""

    facts: Fact
    named: int = 0

    @classmethod
    def of(cls, stat: Stat) -> Note:
        """Return the note that `row` has stored."""
        return cls(Fact(stat.lineage), stat.version)

    def row(self, name: int) -> Patch:
        """Return the row that stores it."""
        return Patch(NOTED + name, 0, 0, self.named, self.facts, {})

    def evidence(self, name: int) -> int:
        """Return the name of the record with what the drive had."""
        return (SUSPECT if Fact.SUSPECT in self.facts else DAMAGED) + name


def is_placeholder(stat: Stat) -> bool:
    """Return whether the record of an object with a note is still as the conversion made it."""
    return not stat.changed


def forgetting(name: int) -> list[Delete]:
    """Return the rows that delete evidence and note. That goes last: a start looks for it."""
    return [Delete(kind + name, ANY_VERSION) for kind in (SUSPECT, DAMAGED, NOTED)]
