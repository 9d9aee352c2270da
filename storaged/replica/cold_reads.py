"""Clients' reads from object files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import Buffer
from sheepfs.kernels.block_reads import ROW
from storaged.replica.local import Local
from storaged.replica.reads import BATCH as BATCH
from storaged.replica.reads import SMALL_BYTES as SMALL_BYTES
from storaged.replica.reads import Located, Range, Reads, Refuse, Results
from storaged.replica.reads import as_buffer as as_buffer
from storaged.store.format import SUMS, ZERO_BLOCK
from storaged.store.prefetch import Prefetcher


class ColdReads(Reads):
    """A write may come between `locate` and the read, which then fails its checksum."""

    def __init__(self, local: Local, refuse: Refuse) -> None:
        super().__init__(refuse)
        self.offer = {"unmarked": True}
        self._store = local.files
        self._disk = local.disk
        parts = local.files.directory
        self._prefetcher = Prefetcher(parts.disk, parts.catalog, parts.files, parts.reader)

    def cached(self, oid: int, offset: int, length: int) -> Buffer | None:
        data = self._store.read(oid, offset, length, wait=False)
        return None if data is None else as_buffer(data)

    def fetch(self, ranges: Sequence[Range], hints: Sequence[Range], reply: Results) -> None:
        results: list[Buffer | SheepError] = []

        def read() -> None:
            self._prefetcher.start(hints)
            for each in ranges:
                try:
                    results.append(as_buffer(self._store.read(*each, wait=True) or ()))
                except SheepError as error:
                    results.append(error)

        self._disk.start_read(read, lambda _: reply(results))

    def locate(self, wanted: Mapping[int, tuple[int, int]]) -> Located:
        files: list[object] = []
        located, parts = Located({}, {}, {}, files), self._store.directory
        reader = parts.reader
        for row, (oid, offset) in wanted.items():
            if found := reader.locate(oid, offset // BLOCK_SIZE):
                file, checksum = found
                if checksum:
                    files.append(file)
                    located.places[row] = ROW.pack(file.fd, offset, checksum)
                else:
                    located.known[row] = ZERO_BLOCK
            elif parts.superblock.has_packs and (pack := reader.pack_of(oid, offset // BLOCK_SIZE)):
                entry = parts.catalog.get(oid)
                if entry and not entry.state and (opened := entry.file):
                    located.packs[row] = (
                        pack,
                        SUMS[1].unpack_from(opened.table, offset // BLOCK_SIZE * 8)[0],
                    )
        return located
