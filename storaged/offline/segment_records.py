"""The objects in the segment store of a data directory whose daemon is not running.

Always holds:
- With a whole log, a block that does not match its checksum is damaged. Without one, a private
  block may have been overwritten by a lost row, so every copy is a suspect.
- The conversion's hidden records are no objects: they give their data to the copies they stand for.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress

from sheepfs.core.geometry import BLOCKS_PER_OBJECT, format_oid, layer_of
from sheepfs.core.stripes import is_pack
from sheepfs.core.withheld import is_intact, is_tagged
from storaged.legacy.hidden_records import NOTED, STAGED, SUSPECT, Fact, Note, is_placeholder
from storaged.legacy.inventory import quarantine_name
from storaged.offline.damaged_store import DamagedStore
from storaged.offline.stored_copy import StoredCopy
from storaged.store.disk import Disk
from storaged.store.entry import sibling
from storaged.store.format import MAX_BASES, UNKNOWN_SUM, ZERO_BLOCK, Sources, block_sum
from storaged.store.rows import HIDDEN, LOST_SLOT, SHELF, Slot
from storaged.store.segments.listing import stat_of
from storaged.store.segments.record import Record


class SegmentRecords:
    """`damage`: the store's files that cannot be read in full, and why."""

    def __init__(self, disk: Disk, *, has_lost_log: bool = False) -> None:
        self._store = DamagedStore(disk)
        self._store.may_be_behind |= has_lost_log
        self.damage = self._store.damage

    def oids(self) -> list[int]:
        """Return the ids of all objects in order."""
        return self._names(0, SHELF)

    def suspects(self) -> set[int]:
        """Return the objects that were marked dirty before their conversion, and still are."""
        oids = (name - SUSPECT for name in self._names(SUSPECT, SUSPECT + SHELF))
        return set(filter(self._note, oids))

    def quarantined(self, files: Sequence[str]) -> list[str]:
        """Return the names of the copies in quarantine, with those of old `files`, in order."""
        names, found = set(self._names(SHELF, HIDDEN)), list(files)
        for file in files:
            with suppress(ValueError):
                names.discard(quarantine_name(file))
        for record in filter(None, map(self._store.record, names)):
            number, oid = divmod(record.name, SHELF)
            found.append(f"{format_oid(oid)}.{record.version:016x}.{number}")
        return sorted(found)

    def copies(self, oid: int) -> list[StoredCopy]:
        """Return an object's copy, if there is one."""
        if not (found := self._find(oid)):
            return []
        store, (record, slots) = self._store, found
        is_guessed, (facts, named) = oid in store.guessed, self._note(oid) or Note(Fact.TABLE)
        problem, is_behind = "", store.may_be_behind or is_guessed
        if is_guessed:
            problem = "may be outdated: its part of the index is lost"
        elif is_behind:
            problem = "may lack its last flushes: the log is damaged"
        elif Fact.TABLE not in facts:
            problem = "its header or table was damaged before the conversion"
        elif Fact.LOST_FLUSHES in facts or named > record.version:
            problem, is_behind = "may lack flushes from before the conversion", True
        elif LOST_SLOT in slots:
            problem = f"the checksums of {slots.count(LOST_SLOT)} blocks are lost"
        is_guessed |= Fact.TABLE not in facts
        # A daemon has withheld it after a lost log, and serves nothing that lost rows overwrote.
        is_withheld = record.name == oid and any(is_tagged(slot[1]) for slot in slots if slot[0])
        copy = StoredCopy(
            oid,
            "segments",
            record.version,
            record.lineage,
            blocks=stat_of(record).blocks,
            table=tuple([slot[1] for slot in slots]),
            sources=_sources(oid, slots),
            # The addresses of a guessed record may be another disk's by now.
            suspect=(Fact.SUSPECT in facts or store.may_be_behind or is_withheld)
            and not is_guessed,
            problem=problem,
            changed=float(record.changed),
            may_be_behind=is_behind or is_guessed,
            logged=named,
            is_guessed=is_guessed,
        )
        return [copy]

    def blocks(self, copy: StoredCopy, numbers: Sequence[int]) -> dict[int, memoryview]:
        """Read blocks, unchecked, but for those that no lost write can have changed."""
        if not (found := self._find(copy.oid)):
            return {}
        record, slots = found
        blocks = self._store.read({n: slots[n] for n in numbers})
        if not copy.suspect or record.name != copy.oid:
            return blocks
        return {
            n: data
            for n, data in blocks.items()
            if record.private >> n & 1 or is_intact(slots[n][1], block_sum(data))
        }

    def with_staged(
        self, copy: StoredCopy, numbers: Sequence[int], found: dict[int, memoryview]
    ) -> dict[int, memoryview]:
        """Replace the blocks `found` in old files, which may be half punched, by staged ones."""
        # A hole in a file may be a block whose staged record is lost.
        found = {n: data for n, data in found.items() if bytes(data) != ZERO_BLOCK}
        sources, layers = copy.sources or Sources(bytes(BLOCKS_PER_OBJECT), ())
        by_layer = defaultdict(list)
        for n in numbers:
            by_layer[layers[sources[n] - 1] if sources[n] else layer_of(copy.oid)].append(n)
        for layer, some in by_layer.items():
            record = not is_pack(layer) and self._store.record(STAGED + sibling(copy.oid, layer))
            if record:
                slots = self._store.slots(record)
                staged = self._store.read({n: slots[n] for n in some})
                found |= {n: data for n, data in staged.items() if block_sum(data) == slots[n][1]}
        return found

    def _names(self, start: int, end: int) -> list[int]:
        names = self._store.names
        return names[bisect_left(names, start) : bisect_left(names, end)]

    def _note(self, oid: int) -> Note | None:
        """Return what the conversion has noted of an object that is not resolved yet."""
        note = self._store.record(NOTED + oid)
        own = note and self._store.record(oid)
        return Note.of(stat_of(note)) if note and own and is_placeholder(stat_of(own)) else None

    def _find(self, oid: int) -> tuple[Record, list[Slot]] | None:
        """Return the record with an object's data, and its slots with the flushed checksums."""
        store = self._store
        if not (own := store.record(oid)):
            return None
        slots = store.slots(own)
        note = self._note(oid)
        if not note or not (hidden := store.record(note.evidence(oid))):
            return own, slots
        for n, (address, found, source) in enumerate(store.slots(hidden)):
            # The placeholder of an outdated file has unknown blocks where that had holes.
            is_withheld = slots[n][1] == UNKNOWN_SUM and is_tagged(found)
            slots[n] = address, found if is_withheld else slots[n][1], source
        return hidden, slots


def _sources(oid: int, slots: Sequence[Slot]) -> Sources | None:
    """Return all packs, and as many of the most used layers as there is room for."""
    sources = [slot[2] for slot in slots]
    uses = Counter(sources)
    del uses[0], uses[layer_of(oid)]
    names = sorted(uses, key=lambda name: (not is_pack(name), -uses[name]))[:MAX_BASES]
    numbers = {name: number for number, name in enumerate(names, 1)}
    return Sources(bytes([numbers.get(s, 0) for s in sources]), tuple(names)) if names else None
