"""Reading, changing and damaging an open store behind its daemon's back."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import patch

from fakes.drive import Drive, answer
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store import rows
from storaged.store.waiting import NotReadyError, ask
from storaged.store.workers import Inline


class Probe:
    def __init__(self, store):
        self._store, self._segments, self._state = store, store._segments, store._segments._state
        self._withheld = []
        self._space = store._directory.space

    async def overwrite(self, oid, offset, data):
        """Change bytes within one block on the drive, and nothing else."""
        await self.put_in_place()
        root = self._store._directory.disk.root
        for path, start in Drive(root).spots(oid, offset // BLOCK_SIZE):
            _put(Path(root, path), start + offset % BLOCK_SIZE, data)

    async def spoil(self, oid, offset=0):
        """Damage a byte of data."""
        await self.overwrite(oid, offset, b"\xaa")

    def _blocking(self, operation, *arguments):
        with patch.object(self._state.tasks.workers, "start_read", Inline().start_read):
            return answer(operation, *arguments)

    def _change(self, row):
        try:
            self._segments.now.change(row)
        except NotReadyError:
            assert self._blocking(self._segments.apply, [row]) == [None]

    def read(self, oid, offset=0, length=BLOCK_SIZE):
        self._store._check_present(oid)
        (data,) = self._blocking(self._segments.read, [(oid, offset, length)])
        if isinstance(data, SheepError):
            raise data
        return bytes(data)

    def write(self, oid, offset, data, version, *, create=False, base=None):
        """Write under any version, not durably; with `create`, to zeros or a copy of `base`."""
        if create:
            self.delete(oid)  # Or it might count as a retry.
        prev = entry.version if (entry := self._store.get(base or oid)) else 0
        self._change(rows.Write(oid, offset, data, prev, version, base or rows.NOTHING * create))

    def delete(self, oid):
        if entry := self._store.get(oid):
            self._change(rows.Delete(oid, entry.version))

    def set_lineage(self, oid, lineage):
        old = self._store.get(oid)
        self._change(rows.Patch(oid, old.version, old.lineage, old.version, lineage, {}))

    @property
    def is_flushed(self):
        journal = self._segments._journal
        return not (journal._open.puts or journal._held) and journal.durable >= journal._rows_end

    async def flush(self):
        if isinstance(self._state.tasks.workers, Inline):
            self._segments._journal.hear(stops=True)  # No daemon would hear of its end.
        await ask(self._segments.flush)

    async def put_in_place(self):
        """Have reads go to each block's place on the drive, so that damage there shows."""
        await ask(self._segments.settle)

    async def cool(self, oid):
        """Make the next change of an object wait for its record."""
        await self.put_in_place()
        self._state.cache.pages.clear()

    def fill(self, blocks=0):
        """Leave only the reserve, and room for writes of so many new blocks."""
        self._space._reserve, self._space._budget = 1 << 60, blocks * BLOCK_SIZE
        self._space.has_room = False
        self.fill_unnoticed(blocks)

    def fill_unnoticed(self, blocks=0):
        """Refuse new blocks, but go on telling mounts that there is room."""
        data = self._state.data
        data.provide = data.provide_gaps = lambda *_: []
        data.pool += data.gap_pool
        data.gap_pool.clear()
        self._withheld += data.pool[blocks:]
        del data.pool[blocks:]

    def free(self):
        """Undo `fill` or `fill_unnoticed`."""
        self._space._reserve = 0
        vars(self._state.data).pop("provide", None)
        vars(self._state.data).pop("provide_gaps", None)
        self._state.data.pool += self._withheld
        self._withheld = []


def _put(path, offset, data):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)
