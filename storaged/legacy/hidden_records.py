"""The records that a conversion keeps in the segment store, and that are no objects. No I/O.

This version makes only staged records (staging.py). Release 64228979 converted while it served,
and left dirty and damaged files for peers to resolve. It turned each into three records:

- a *placeholder* under the object's name, with the file's table and no data;
- the *evidence*, with what the drive had, as `staging.locate` returns it;
- a *note* with what else was known.
"""

from __future__ import annotations

from enum import IntFlag
from itertools import compress
from typing import NamedTuple

from sheepfs.core.stripes import is_pack
from storaged.legacy.old_directory import LOST, NO_SOURCES, Meta
from storaged.legacy.staging import ALL_BLOCKS, Blocks, shared_block
from storaged.store.format import UNKNOWN_SUM
from storaged.store.rows import HIDDEN, Block, Contents, Stat, Table

SUSPECT, DAMAGED, STAGED, NOTED = (kind * HIDDEN for kind in range(1, 5))
"""Added to a name, these give its two kinds of evidence, its staged record, and its note."""
NOTES = range(NOTED, NOTED + HIDDEN)
_TAG = int.from_bytes(b"\0\0\0\0OLD!", "little")
"""Replaces the upper half of each checksum in the evidence of a file that may lack flushes."""
_LOWER_HALF = (1 << 32) - 1


class Fact(IntFlag):
    """What a note says about a file."""

    SUSPECT = 1
    """The file was dirty, or the index named another version."""
    TABLE = 2
    """Its header and table had good checksums."""
    HOLES = 4
    """The placeholder has the table's holes. Otherwise it has `UNKNOWN_SUM` for them."""
    OWN_BLOCKS = 8
    """Its header counted blocks in the file itself."""
    LOST_FLUSHES = 16
    """The intent log was damaged."""
    LOST_SOURCES = 32


class Note(NamedTuple):
    """`named`: the version that the index named, if the file had another."""

    facts: Fact
    named: int = 0

    @classmethod
    def of(cls, stat: Stat) -> Note:
        """Decode a note's record."""
        return cls(Fact(stat.lineage), stat.version)

    def evidence(self, name: int) -> int:
        """Return the name of the evidence for a placeholder."""
        return (SUSPECT if Fact.SUSPECT in self.facts else DAMAGED) + name


def is_placeholder(stat: Stat) -> bool:
    """Return whether an object that has a note is still unresolved. If not, the note is void."""
    return not stat.changed


def former_file(note: Note, placeholder: Table, evidence: Contents) -> tuple[Meta, Blocks]:
    """Return what `mend` takes, for the file that these three records were made of."""
    facts, stat = note.facts, placeholder.stat
    table = list(placeholder.checksums)
    if Fact.HOLES not in facts:
        table = [0 if checksum == UNKNOWN_SUM else checksum for checksum in table]
    has_header = bool(stat.version or stat.lineage)
    is_blank = Fact.OWN_BLOCKS in facts and not any(table)
    meta = Meta(
        stat.version,
        stat.lineage,
        table,
        has_table=has_header and Fact.TABLE in facts and not is_blank,
        sources=NO_SOURCES if has_header and Fact.LOST_SOURCES not in facts else None,
        is_dirty=Fact.SUSPECT in facts and not note.named,
        lacks_flushes=Fact.LOST_FLUSHES in facts or note.named > stat.version,
        changed=evidence.table.stat.changed,
    )
    filled = (checksum not in (0, _TAG) for checksum in evidence.table.checksums)
    return meta, {n: _found(evidence, n, table[n]) for n in compress(ALL_BLOCKS, filled)}


def _found(evidence: Contents, n: int, stored_checksum: int) -> Block:
    checksum, source = evidence.table.checksums[n], evidence.table.sources[n]
    if is_pack(source) and stored_checksum:
        return Block(None, stored_checksum, source)
    actual = evidence.found.get(n)
    if actual == checksum:
        return shared_block(evidence.table, n, source)
    if actual and _TAG | actual & _LOWER_HALF == checksum:
        return Block(evidence.data[n], actual, source)
    return LOST
