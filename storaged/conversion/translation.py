"""The rows that an old file becomes. No I/O.

Always holds:
- Under its own name an object has its stored checksums, and only data that fits them (S6).
- A suspect has no data there, nor has a file with a bad header or table. What the drive had is
  kept under another name, for whoever resolves it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import compress
from typing import TypeAlias

from sheepfs.core.geometry import BLOCKS_PER_OBJECT, layer_of
from sheepfs.core.stripes import is_pack
from sheepfs.core.withheld import WITHHELD_HOLE, is_intact, withheld_sum
from storaged.conversion.inventory import DAMAGED, OldFile
from storaged.conversion.old_directory import Meta
from storaged.old_format.headers import LOST_SUM
from storaged.segments.rows import Block, Patch, Row, Table, Write
from storaged.store.format import UNKNOWN_SUM

Blocks: TypeAlias = dict[int, Block]
_ALL = range(BLOCKS_PER_OBJECT)
_HOLE = Block(None, 0)
_UNSOUND = 1
"""As the source of a staged block, which is no layer: the base is stale, or its table differs."""


def staging(name: int, meta: Meta, own: Blocks) -> Patch:
    """Return the row that keeps a base's data for its heirs, whose tables will judge it.

    Its lineage says whether a crash may have taken writes from it that an heir was made of.
    """
    for n, block in own.items():
        if meta.is_stale or (meta.is_trusted and not _fits(meta.table[n], block)):
            own[n] = block._replace(source=_UNSOUND)
    has_crashed = bool(meta.is_suspect or meta.lineage) and not meta.is_stale
    if has_crashed and meta.is_trusted:
        own = dict.fromkeys(compress(_ALL, meta.table), Block(None, UNKNOWN_SUM)) | own
    return Patch(name, 0, 0, 1, has_crashed, own, meta.changed)


class Translation:
    """One file, with its `own` blocks unless they are among the `staged` ones, by layer."""

    def __init__(self, file: OldFile, meta: Meta, own: Blocks, staged: Mapping[int, Table]) -> None:
        self._file, self._meta, self._own, self._staged = file, meta, own, staged
        self._layer = layer_of(file.oid)

    def rows(self, name: int) -> list[Row]:
        """Return rows for a store that has none of its records."""
        meta, table = self._meta, self._meta.table
        if meta.is_trusted:
            good: dict[int, Block | None] = {}
            if meta.sources and not meta.sources.layers:  # The usual case, without calls.
                good = {n: b for n, b in self._own.items() if b.data and b.checksum == table[n]}
            good |= {n: self._verified(n) for n in compress(_ALL, table) if n not in good}
            blocks = {n: block or Block(None, table[n]) for n, block in good.items()}
            rows = self._record(name, blocks)
            if not self._file.group and None in good.values():  # It may have been a suspect.
                rest = {n: block or self._found(n) for n, block in good.items()}
                rest |= {n: Block(holder=name) for n, block in blocks.items() if block.data}
                rows += [*self._record(DAMAGED + name, rest), meta.note.row(name)]
            return rows
        found = {n: self._verified(n) or self._found(n) for n in _ALL}
        for n, block in found.items() if meta.is_outdated else ():
            if block.checksum not in (UNKNOWN_SUM, WITHHELD_HOLE):
                found[n] = block._replace(checksum=withheld_sum(block.checksum or 0))
        hole = 0 if meta.is_whole and not meta.is_outdated else UNKNOWN_SUM
        stored = {n: Block(None, table[n] or hole) for n in _ALL if table[n] or hole}
        placeholder = Patch(name, 0, 0, meta.version, meta.lineage, stored, 0)
        return [*self._record(meta.note.evidence(name), found), placeholder, meta.note.row(name)]

    def _base(self, n: int) -> int | None:
        sources = self._meta.sources
        return sources.layers[sources.sources[n] - 1] if sources and sources.sources[n] else None

    def _in(self, layer: int | None, n: int) -> Block:
        """Return a block as a base's file had it, or, for None, this file."""
        if layer is None:
            return self._own.get(n) or (self._in(self._layer, n) if self._file.group else _HOLE)
        table = self._staged.get(layer)
        return Block(None, table.checksums[n], layer, table.stat.name) if table else _HOLE

    def _verified(self, n: int) -> Block | None:
        """Return a block if it is packed, or there is data that fits its stored checksum."""
        if not (entry := self._meta.table[n]):
            return None
        if entry == WITHHELD_HOLE:
            return Block(None, entry)
        if (base := self._base(n)) and is_pack(base):
            return Block(None, entry, base)
        # The quarantine saves a block in its own file before the base changes.
        for layer in (base, None) if self._meta.sources else (None, *self._staged):
            if _fits(entry, block := self._in(layer, n)):
                return Block(block.data, entry, block.source, block.holder)
        return None

    def _found(self, n: int) -> Block:
        """Return an unverified block; it is damaged unless an interrupted write can explain it."""
        meta, base = self._meta, self._base(n)
        block = self._in(base, n)
        if base is None or base == self._layer:
            is_explained = bool(block.checksum or meta.sources or not meta.table[n])
        elif meta.is_whole and not meta.table[n]:
            return _HOLE
        elif is_pack(base):
            return Block(None, UNKNOWN_SUM, base)
        elif (staged := self._staged.get(base)) and staged.sources[n] != _UNSOUND:
            is_torn = bool(block.checksum) and (meta.is_ahead or not meta.is_whole)
            is_explained = is_torn or bool(staged.stat.lineage)
        else:
            is_explained = False
        is_lost = not is_explained or block.checksum in (UNKNOWN_SUM, LOST_SUM)
        return Block(None, UNKNOWN_SUM) if is_lost else block

    def _record(self, name: int, blocks: Blocks) -> list[Row]:
        """Make a record, as a copy of its main base if that saves slots: copies share pages."""
        stamp, changed = (self._meta.version, self._meta.lineage), self._meta.changed
        blocks = {n: block for n, block in blocks.items() if block.checksum != 0}
        uses = Counter(block.holder for block in blocks.values())
        if main := max(self._staged.values(), key=lambda each: uses[each.stat.name], default=None):
            parent, sums = main.stat.name, main.checksums
            changes = {n: _HOLE for n in compress(_ALL, sums) if n not in blocks}
            changes |= {
                n: b for n, b in blocks.items() if b[1:4] != (sums[n], main.sources[n], parent)
            }
            if len(changes) < len(blocks):
                copy = Write(name, 0, 0, 1, 1, parent)
                return [copy, Patch(name, 1, 0, *stamp, changes, changed)]
        return [Patch(name, 0, 0, *stamp, blocks, changed)]


def _fits(entry: int, block: Block) -> bool:
    return block.checksum != UNKNOWN_SUM and is_intact(entry, block.checksum or 0)
