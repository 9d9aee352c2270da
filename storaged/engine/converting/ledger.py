"""The names whose records cannot be taken at their word, and their entries in the catalog.

Always holds:
- The catalog has every object from the start, with all packs that its file or evidence names.
- The mirror hears nothing of a name in the ledger, and takes over in the step in which it leaves.
- No object enters the ledger after the start.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Any

import trio

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import is_map_object, pg_of, pool_of
from storaged.conversion.converter import Converted
from storaged.conversion.inventory import NOTED, OldFile
from storaged.conversion.notes import Fact, Note, is_placeholder
from storaged.conversion.old_directory import Meta, OldDirectory
from storaged.engine.directory import SegmentDirectory
from storaged.old_format.index import Indexed
from storaged.segments.files import LOG
from storaged.segments.keys import HIDDEN, RECORD, SHELF, name_in
from storaged.segments.listing import stat_of
from storaged.segments.record import Record
from storaged.segments.rows import Stat
from storaged.store.entry import CORRUPT, OK, SUSPECT, StoredObject
from storaged.store.packed import UNKNOWN_PACK

_PIECE = 256
_READERS = 16


def stored_notes(directory: SegmentDirectory) -> Iterator[Stat]:
    """Yield the records of all notes, before the store serves. Blocks."""
    start = NOTED
    while stats := _now(directory.segments.list, range(start, NOTED + HIDDEN), _PIECE):
        yield from stats
        start = stats[-1].name + 1


class Ledger:
    """Making one blocks, and comes after the mirror has filled the catalog.

    Attributes:
        kept: the old files in quarantine.
        notes: the names with evidence.
        dying: old names whose deletion is decided, but not yet durable, with their packs.
        resolved: names whose evidence is to be deleted.
        has_work: set when one is added there; whoever waits for it replaces it.
    """

    def __init__(self, directory: SegmentDirectory, pg_count: int) -> None:
        self._directory, self._catalog, self._pg_count = directory, directory.catalog, pg_count
        self.kept: dict[int, OldFile] = {}
        self.notes: dict[int, Note] = {}
        self.dying: dict[int, tuple[int, ...]] = {}
        self.resolved: list[int] = []
        self.has_work = trio.Event()
        if directory.old:
            directory.lost_flushes -= {oid for oid in directory.lost_flushes if self.is_old(oid)}
            self._load_files(directory.old)
        for stat in stored_notes(directory):
            if not self.is_old(name := stat.name - NOTED):
                self._load_note(name, Note.of(stat))
        # An interrupted conversion's rows bring what was flushed long ago.
        directory.unflushed = {k: v for k, v in directory.unflushed.items() if k[0] not in self}

    def __contains__(self, name: Any) -> bool:
        return name in self.notes or self.is_old(name)

    def is_old(self, name: int) -> bool:
        """Return whether a name has to be converted or deleted before it is used."""
        old = self._directory.old
        return name in self.dying or bool(old and old.files.named(name))

    def _load_files(self, old: OldDirectory) -> None:
        unread = []
        for file in old.files:
            if (indexed := old.indexed(file)) and not indexed.state:
                self._enter(file.oid, indexed, None)
            elif (name := file.name) == file.oid:
                unread.append(file)
            elif name:
                self.kept[name] = file
        files = iter(unread)
        with ThreadPoolExecutor(_READERS) as readers:
            while batch := list(islice(files, _PIECE)):
                for file, meta in zip(batch, readers.map(old.meta, batch), strict=True):
                    self._enter(file.oid, meta, None if meta.is_trusted else meta.note)
        # At a later start, an object without a file may have been deleted.
        for oid, version in old.at_last_stop() if self._directory.is_store_new else ():
            if oid not in self._catalog:
                self._directory.vanished[oid] = version

    def _load_note(self, name: int, note: Note) -> None:
        own, evidence = _now(self._directory.segments.stat, [name, note.evidence(name)])
        if not (isinstance(own, Stat) and (name >= SHELF or is_placeholder(own))):
            self.resolved.append(name)
        elif isinstance(evidence, SheepError):
            raise evidence
        else:
            self.converted(Converted(name, evidence, note))

    def converted(self, converted: Converted) -> None:
        """Follow a file into the store. Only there may it turn out to be stale or damaged."""
        name, stat, note = converted
        self.kept.pop(name, None)
        if name in self.dying:
            return
        self._directory.segments.kin.note(name)
        if note:
            self.notes[name] = note
        if name < SHELF:
            self._enter(name, stat, note)

    def _enter(self, oid: int, found: Stat | Meta | Indexed, note: Note | None) -> None:
        catalog, directory, state, packs = self._catalog, self._directory, OK, found.packs
        if note:
            state = SUSPECT if Fact.SUSPECT in note.facts else CORRUPT
            if note.named:
                directory.indexed[oid] = note.named
            # Its file may have been punched for a staged record that only the log had.
            has_lost_log = state == SUSPECT and LOG in directory.superblock.lost
            if Fact.LOST_FLUSHES in note.facts or has_lost_log:
                directory.lost_flushes.add(oid)
            may_be_packed = directory.superblock.has_packs and not is_map_object(oid)
            if Fact.LOST_SOURCES in note.facts and may_be_packed:
                packs += (UNKNOWN_PACK,)
        if (entry := catalog.get(oid)) is None:
            group = pool_of(oid), pg_of(oid, self._pg_count)
            stamp = found.version, found.lineage
            catalog.add(StoredObject(oid, *group, *stamp, found.blocks, state, packs))
            return
        entry.version, entry.lineage = found.version, found.lineage
        catalog.grow(entry, found.blocks - entry.blocks)
        catalog.set_bases(entry, packs)
        catalog.judge(entry, state)

    def doom(self, name: int) -> None:
        """Let an old name be absent from now on."""
        entry = self._catalog.get(name) if name < SHELF else None
        self.dying.setdefault(name, entry.bases if entry else ())
        self.kept.pop(name, None)
        self._directory.forget_loss(name)
        if entry:
            self._catalog.remove(entry)

    def sift(self, puts: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Follow changes of the index; return those that are for the mirror."""
        return {k: v for k, v in puts.items() if k[0] != RECORD or self._counts(name_in(k), v)}

    def _counts(self, name: int, value: bytes) -> bool:
        if name not in self.notes:
            return not self.is_old(name)
        if value and (name >= SHELF or is_placeholder(stat_of(Record(name, value)))):
            return False
        del self.notes[name]
        self._directory.forget_loss(name)
        if name < SHELF and (entry := self._catalog.get(name)):
            self._catalog.judge(entry, OK)
        self.resolved.append(name)
        self.has_work.set()
        return True


def _now(operation: Callable[..., None], *arguments: object) -> Any:
    replies: list[Any] = []
    operation(*arguments, replies.append)
    if isinstance(replies[0], SheepError):
        raise replies[0]
    return replies[0]
