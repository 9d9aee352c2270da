"""One copy of an object in a data directory, in either format."""

from __future__ import annotations

from dataclasses import dataclass

from sheepfs.core.geometry import format_oid
from sheepfs.core.stripes import is_pack
from storaged.store.format import (
    Sources,
)


@dataclass(frozen=True, slots=True)
class StoredCopy:
    """An object file or a record, according to its header and table.

    Attributes:
        path: its file; for a record, the folder of the segments.
        blocks: those that it owns.
        table: the checksum of each block, 0 for zeros; None if header or table is damaged.
        sources: where inherited blocks lie; None if there are none, or that is unreadable.
        suspect: marked dirty: data and table may not belong together.
        problem: what is damaged; empty: header and table are good.
        changed: when the file was changed last, in seconds since 1970.
        unchecked: the table of a copy whose version is lost; empty for all others.
        may_be_behind: the log is damaged, and may have had later flushes of it; or it
            builds on flushes that the file lacks.
        pg: its placement group, which is also the stripe of its packs (C4); a record has none.
        logged: the version that the old index named, if the file is too old for it.
        is_guessed: no checksum vouches for its table, so it is only a last resort.
    """

    oid: int
    path: str
    version: int = 0
    lineage: int = 0
    blocks: int = 0
    table: tuple[int, ...] | None = None
    sources: Sources | None = None
    suspect: bool = False
    problem: str = ""
    changed: float = 0.0
    unchecked: tuple[int, ...] = ()
    may_be_behind: bool = False
    pg: int | None = None
    logged: int = 0
    is_guessed: bool = False

    def packed(self) -> dict[int, int]:
        """Return block -> pack, in order, for the blocks with data that lie in one."""
        if self.sources is None:
            return {}
        packs = {n: name for n, name in enumerate(self.sources.layers, 1) if is_pack(name)}
        return {
            block: packs[source]
            for block, source in enumerate(self.sources.sources if packs else ())
            if source in packs and (self.table is None or self.table[block])
        }


def describe(path: str, oid: int) -> str:
    """Name a copy in a message: the path of a record does not say which object it is."""
    name = format_oid(oid)
    return path if path.endswith(name) else f"{path}: object {name}"
