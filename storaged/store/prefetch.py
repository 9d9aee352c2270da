"""Starting the disk on what is about to be read, so that one thread can wait for many reads.

Always holds:
- Only hints: nothing is returned, and every error is left for the read itself to report.
- The kernel reads nothing ahead (disk.py), so this does it for streams. Other reads fetch only
  their own blocks.
"""

from __future__ import annotations

from collections.abc import Sequence

from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.runs import runs
from storaged.store.disk import Disk, prefetcher
from storaged.store.entry import OpenFile
from storaged.store.format import SUMS
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.open_files import OpenFiles
from storaged.store.reader import HOLE, Reader
from storaged.store.streams import Streams


class Prefetcher:
    """Starts reads of one store. Any thread; a race between two costs at most a hint."""

    def __init__(
        self, disk: Disk, catalog: ObjectCatalog, files: OpenFiles, reader: Reader
    ) -> None:
        self._hint = prefetcher(disk)
        self._catalog = catalog
        self._files = files
        self._reader = reader
        self._streams = Streams()

    def start(self, ranges: Sequence[tuple[int, int, int]]) -> None:
        """Start reading each (oid, offset, length). Blocks to open files."""
        closed = [each for each in ranges if not self._start(*each, False)]
        for each in closed:
            self._start(*each, True)

    def _start(self, oid: int, offset: int, length: int, wait: bool) -> bool:
        """Return False if the object's table must be read first."""
        entry = self._catalog.get(oid)
        if entry is None or entry.state:
            return True
        try:
            file = entry.file or self._files.acquire(entry, wait=wait)
            first = offset // BLOCK_SIZE
            end = self._streams.ahead(oid, first, -(-(offset + length) // BLOCK_SIZE))
            self._fetch(file, first, end)
        except BlockingIOError:
            return False
        except (SheepError, OSError):
            pass
        return True

    def _fetch(self, file: OpenFile, first: int, end: int) -> None:
        overlay = file.overlay
        if overlay is None:
            self._hint(file.fd, (end - first) * BLOCK_SIZE, first * BLOCK_SIZE)
            return
        sums = SUMS[end - first].unpack_from(file.table, first * 8)
        places = [p if s else HOLE for p, s in zip(overlay.sources[first:end], sums, strict=True)]
        for start, stop, place in runs(places):
            holder = self._reader.base_file(overlay.bases[place - 1], True) if place > 0 else file
            if holder is not None and place != HOLE:
                self._hint(holder.fd, (stop - start) * BLOCK_SIZE, (first + start) * BLOCK_SIZE)
