"""A node's objects while some are still files, or suspects from that time.

Always holds:
- An object changes only in the segment store: its file is converted first.
- Neither a deletion nor a look at a good table copies anything (I14, I18).
- A file's deletion takes effect with `prepare`, in the step in which its caller has judged it.
"""

from __future__ import annotations

import secrets
from functools import partial
from itertools import filterfalse

from sheepfs.core.errors import RetryableError, SheepError, ShortageError
from sheepfs.core.geometry import layer_of
from sheepfs.core.stripes import is_pack
from sheepfs.core.withheld import is_intact
from storaged.conversion.inventory import OldFile
from storaged.conversion.old_directory import Meta
from storaged.engine.comparison import BLOCKS
from storaged.engine.converting.ledger import Ledger
from storaged.engine.converting.worker import Turn, Worker
from storaged.engine.directory import SegmentDirectory
from storaged.engine.objects import SegmentObjects, kept_name
from storaged.segments import rows
from storaged.segments.kin import Found, Sought
from storaged.segments.rows import Stat, Table
from storaged.store.base_store import NotReadyError, PutAside, Retry, Usage
from storaged.store.entry import StoredObject, sibling

_NOTHING = (0,) * len(BLOCKS)


class ConvertingObjects(SegmentObjects):
    """What raises NotReadyError for a file needs `run`."""

    def __init__(self, directory: SegmentDirectory, pg_count: int) -> None:
        super().__init__(directory, pg_count)
        self.ledger = ledger = Ledger(directory, pg_count)
        self.unready = ledger
        self.worker = Worker(directory, ledger)
        self._peeked: dict[int, Table] = {}
        self._moving: dict[int, int] = {}
        """Suspects on their way to quarantine -> their names there."""
        self.segments.watch(lambda puts: self.mirror.follow(ledger.sift(puts)))

    def status(self) -> dict[str, object]:
        return self.worker.status()

    def own_work(self) -> int:
        return self.worker.awaited_blocks

    async def run(self, turn: Turn) -> None:
        """Convert all, and then get out of the way."""
        with self.segments.keep_addresses():
            await self.worker.run(turn)
        self.unready = ()
        self.segments.watch(self.mirror.follow)

    def ready(self, name: int) -> None:
        """Raise NotReadyError if a name is old."""
        if self.ledger.is_old(name):
            raise NotReadyError(partial(self._prepare, name))

    def _prepare(self, name: int, retry: Retry) -> None:
        self.worker.submit(partial(self.worker.make_ready, name), retry)

    def _prepare_read(self, name: int, retry: Retry) -> None:
        def tried(error: SheepError | None) -> None:
            # A reader asks another member, or again; NO_SPACE would be final.
            retry(RetryableError(str(error)) if isinstance(error, ShortageError) else error)

        self._prepare(name, tried)

    def good(self, oid: int) -> StoredObject:
        entry = super().good(oid)
        if self.ledger.is_old(oid):
            raise self.unconverted(oid)
        return entry

    def unconverted(self, oid: int) -> NotReadyError:
        """Return what makes a reader wait for an object's conversion."""
        return NotReadyError(partial(self._prepare_read, oid))

    def good_file(self, oid: int) -> OldFile | None:
        """Return an object's file, if it has one and nothing is known against it."""
        old = self.directory.old
        if not old or self.health.failed or oid in self.suspects or oid in self.ledger.dying:
            return None
        return old.files.named(oid)

    def outline(self, oid: int) -> Table:
        super().good(oid)
        if not self.ledger.is_old(oid):
            return self.table(oid)
        if oid not in self._peeked:
            raise NotReadyError(partial(self._peek, oid))
        return self._peeked[oid]

    def _peek(self, oid: int, retry: Retry) -> None:
        async def read() -> None:
            if (meta := await self.worker.meta(oid)) and meta.is_trusted:
                self._peeked[oid] = outline_of(oid, meta)
            else:
                await self.worker.make_ready(oid)

        def use(error: SheepError | None) -> None:
            retry(error)
            self._peeked.pop(oid, None)

        self.worker.submit(read, use)

    async def relatives(self, oid: int, sought: Sought) -> Found:
        # The files first: blocks move from there to records.
        old, staged = self.directory.old, {}
        if old and any(old.files.family(oid)):
            origins = {origin for origin, _ in sought.values()} - {layer_of(oid)}
            for origin in sorted(filterfalse(is_pack, origins)):
                staged[origin] = await self.worker.staged(sibling(oid, origin))
        found = await super().relatives(oid, sought)
        for n in sorted(set(sought).difference(*found.held.values())):
            origin, wanted = sought[n]
            if (table := staged.get(origin)) and table.addresses[n] and table.sources[n] == origin:
                slot = table.addresses[n], table.checksums[n], origin
                if not wanted or is_intact(wanted, slot[1]):
                    found.held.setdefault(table.stat.name, {})[n] = slot
        return found

    def write(self, row: rows.Write, *, early: bool = False) -> None:
        self.ready(row.name)
        base = row.parent or row.name
        if row.parent > 0:
            self.ready(base)
        if base in self.ledger.notes:
            raise self._catalog.refusal(base)
        if row.name in self.ledger.notes:
            stat = self.segments.now.table(row.name).stat
            if stat.version >= row.version:  # Or the store would take the write for a retry.
                self._change(rows.Patch(*stat[:3], 0, 0, {}, stat.changed))
        super().write(row, early=early)

    def delete(self, oid: int) -> None:
        self._delete_old(oid)
        super().delete(oid)

    def remove_put_aside(self, item: PutAside) -> None:
        self._delete_old(kept_name(item.oid, item.name))
        super().remove_put_aside(item)

    def _delete_old(self, name: int) -> None:
        def prepare(retry: Retry) -> None:
            self.ledger.doom(name)
            self._prepare(name, retry)

        if self.ledger.is_old(name):
            raise NotReadyError(prepare)

    def quarantine(self, oid: int) -> None:
        self.ready(oid)
        note, entry = self.ledger.notes.get(oid), self.get(oid)
        if not (note and entry):
            super().quarantine(oid)
            return
        # Each row may have to wait. All but the last can be repeated, and a start undoes them.
        if (name := self._moving.get(oid)) is None:
            self._change(note.row(name := rows.quarantined(oid, 1 + secrets.randbits(60))))
            self._moving[oid] = name
        self._change(rows.Write(note.evidence(name), 0, 0, entry.version, 1, note.evidence(oid)))
        stat = self.segments.now.table(oid).stat
        if stat.version != entry.version:
            self._change(rows.Patch(*stat[:3], entry.version, entry.lineage, {}, stat.changed))
        self._change(rows.Move(oid, entry.version, name))
        self.ledger.notes[self._moving.pop(oid)] = note

    def usage(self) -> Usage:
        usage = super().usage()
        return usage._replace(quarantined=usage.quarantined + len(self.ledger.kept))


def outline_of(oid: int, meta: Meta) -> Table:
    """Return a trusted file's table, without addresses."""
    assert meta.sources, "it is trusted"
    layers = (0, *meta.sources.layers)
    pairs = zip(meta.table, meta.sources.sources, strict=True)
    sources = tuple([checksum and layers[n] for checksum, n in pairs])
    stat = Stat(oid, meta.version, meta.lineage, meta.changed or 0, meta.blocks, meta.packs)
    return Table(stat, _NOTHING, tuple(meta.table), sources)
