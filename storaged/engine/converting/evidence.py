"""Resolving an old suspect, or a copy with a bad header, by the records that it has become. Pure.

Always holds: the rules are those of docs/internals/recovery.md, "Suspect copies".
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from sheepfs.core.errors import CorruptError, RetryableError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, format_oid
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import WITHHELD_HOLE, is_intact, withheld_sum, withholds
from storaged.conversion.notes import Fact
from storaged.engine import comparison
from storaged.engine.comparison import BLOCKS, packed_among
from storaged.segments.rows import Block, Contents, Table
from storaged.store.doubts import Ballot, Doubts
from storaged.store.entry import Place
from storaged.store.format import SUMS, UNKNOWN_SUM, ZERO_BLOCK, SourcesLostError, block_sum
from storaged.store.packed import PackedBlocks
from storaged.store.patch import Difference, Patch

_ALL = SUMS[BLOCKS_PER_OBJECT]
_UNKNOWN = _ALL.pack(*[UNKNOWN_SUM] * BLOCKS_PER_OBJECT)
_NO_VERSION = (1 << 64) - 1


class Evidence(NamedTuple):
    """All that is known of such a copy. Methods may raise PacksNeededError."""

    facts: Fact
    placeholder: Table
    read: Contents
    packed: PackedBlocks

    @property
    def stored(self) -> Sequence[int]:
        """Its file's table. The placeholder has no holes that it cannot vouch for."""
        sums = self.placeholder.checksums
        return sums if Fact.HOLES in self.facts else [s * (s != UNKNOWN_SUM) for s in sums]

    def digests(self, trusted: Mapping[int, Place] | None = None) -> list[int]:
        """Return the checksums of what the drive had, as `Engine.digests` does."""
        sums = comparison.digests(self.read, trusted)
        if trusted is None:  # The table may have the checksum of a write that was lost.
            for n, found in self.packed.sums(packed_among(self.read.table, BLOCKS)).items():
                sums[n] = found
        return sums

    def ballot(self) -> Ballot | None:
        """See `Engine.ballot`."""
        stat, has_blocks = self.read.table.stat, Fact.OWN_BLOCKS in self.facts
        if Fact.TABLE not in self.facts:
            return None
        return Ballot(stat.version, stat.lineage, _ALL.pack(*self.stored), has_blocks)

    def doubts(self, agreed: bytes) -> Doubts | None:
        """See `Engine.doubts`. Raises SourcesLostError."""
        self._check_sources()
        stat, found = self.read.table.stat, self.digests()
        digests, lost = _ALL.pack(*found), [n for n in BLOCKS if found[n] == UNKNOWN_SUM]
        if Fact.TABLE not in self.facts:
            flushed = _UNKNOWN if stat.version else self._unconfirmed(found)
            version, damaged = stat.version or _NO_VERSION, tuple((n, UNKNOWN_SUM) for n in lost)
            return Doubts(version, stat.lineage, flushed, (digests,), digests, damaged=damaged)
        table = _ALL.unpack(agreed) if agreed else self.stored
        wrong = {n for n in BLOCKS if not is_intact(table[n], found[n])}.union(lost)
        zeros = frozenset(n for n in wrong if not table[n])
        if Fact.HOLES not in self.facts:
            wrong, zeros = wrong - zeros, frozenset()
        if not wrong:
            return None
        flushed = _ALL.pack(*[(table[n] or UNKNOWN_SUM) * (n in wrong) for n in BLOCKS])
        damaged = tuple((n, table[n]) for n in lost if table[n])
        return Doubts(stat.version, stat.lineage, flushed, (digests,), digests, zeros, damaged)

    def _unconfirmed(self, found: list[int]) -> bytes:
        """Return `Doubts.flushed` without a header: the data may show that the table is good."""
        pairs = list(zip(self.stored, found, strict=True))
        if not any(was == now != 0 for was, now in pairs):
            return _UNKNOWN
        good = (was == now and (now or Fact.SUSPECT in self.facts) for was, now in pairs)
        return _ALL.pack(*(0 if is_good else UNKNOWN_SUM for is_good in good))

    def vouch(self, asked: Doubts) -> Difference:
        """See `Engine.vouch`. Raises SourcesLostError."""
        self._check_sources()
        stat, has_table = self.read.table.stat, Fact.TABLE in self.facts
        tables: list[Sequence[int]] = [_ALL.unpack(t) for t in (asked.flushed, *asked.found)]
        if has_table and stat.lineage == asked.lineage and stat.version >= asked.version:
            tables.append(self.stored)
        # Two drives also agree if both lost a file's content, or the same flushed writes.
        is_behind = asked.is_behind(stat.version)
        if is_behind and asked.flushed != _UNKNOWN:
            del tables[1:]
        good, others = {}, {}
        for n, (data, found) in self._blocks(sorted(asked.blocks)).items():
            if (found or (has_table and not is_behind)) and any(found == t[n] for t in tables):
                good[n] = data if found else None
            elif found:
                others[n] = found
        zeros, blocks = [n for n in good if not good[n]], list(filter(None, good.values()))
        return Difference(stat.version, stat.lineage, list(good), zeros, others, blocks)

    def kept_content(self, was_suspect: bool) -> Difference:
        """See `Engine.kept_content`."""
        if Fact.TABLE not in self.facts:
            raise CorruptError("the header or table of this copy is damaged")
        stored, good, named = self.stored, {}, {}
        blocks = self._blocks(numbers := [n for n in BLOCKS if stored[n]])
        for n in numbers:
            data, found = blocks.get(n, (ZERO_BLOCK, 0))
            if found and (was_suspect or is_intact(stored[n], found)):
                good[n] = data
            if n not in good or withholds(stored[n], found):
                named[n] = stored[n]
        return Difference(0, 0, list(good), (), named, list(good.values()))

    def accepted(self, better: Patch | None, withhold: bool) -> dict[int, Block]:
        """Return the blocks for `Engine.accept_unverified`. Raises SourcesLostError."""
        self._check_sources()
        content, lost = (better.content(), dict(better.unrepaired)) if better else ({}, {})
        blocks = {}
        for n, (was, found) in enumerate(zip(self.stored, self.digests(), strict=True)):
            entry = block_sum(content[n] or ZERO_BLOCK) if n in content else lost.get(n, found)
            if withholds(was, entry) or (was, entry) == (WITHHELD_HOLE, UNKNOWN_SUM):
                entry = was
            elif withhold and entry != UNKNOWN_SUM:
                entry = withheld_sum(entry)
            blocks[n] = Block(content[n], entry) if n in content else self._kept(n, entry)
        return blocks

    def patched(self, patch: Patch) -> dict[int, Block]:
        """Return the blocks after a patch of `digests`. Raises RetryableError."""
        blocks, content = {}, patch.content()
        for n, entry in enumerate(_ALL.unpack(patch.table)):
            if (data := content.get(n)) and is_intact(entry, block_sum(data)):
                blocks[n] = Block(data, entry)
                continue
            block = blocks[n] = self._kept(n, entry)
            needs_data = not (patch.damaged or entry in (0, WITHHELD_HOLE, UNKNOWN_SUM))
            if needs_data and not (block.holder or block.source):
                raise RetryableError("the object has changed since it was compared")
        return blocks

    def _kept(self, n: int, entry: int) -> Block:
        """Return a block with this table entry, and with the evidence's data if that fits."""
        stat, addresses, checksums, sources = self.read.table
        if addresses[n] and (is_intact(entry, checksums[n]) or is_intact(checksums[n], entry)):
            return Block(None, entry, holder=stat.name)
        is_packed = sources[n] in stat.packs and entry not in (0, WITHHELD_HOLE)
        return Block(None, entry, sources[n] * is_packed)

    def _blocks(self, numbers: list[int]) -> dict[int, tuple[Buffer, int]]:
        """Return data and checksum of those that the drive or a pack has, in order."""
        lent = self.packed.blocks(packed_among(self.read.table, numbers))
        found = comparison.intact(self.read, [n for n in numbers if n not in lent], self.packed)
        found |= {n: (data, block_sum(data)) for n, data in lent.items() if data}
        return dict(sorted(found.items()))

    def _check_sources(self) -> None:
        if Fact.LOST_SOURCES in self.facts and not any(self.stored):
            oid = format_oid(self.placeholder.stat.name)
            raise SourcesLostError(f"object {oid}: nothing tells where its blocks lie")
