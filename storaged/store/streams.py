"""Readahead for streams, since the kernel's is turned off (disk.py)."""

from __future__ import annotations

from sheepfs.core.geometry import BLOCKS_PER_OBJECT

_LEAST_AHEAD = 16
"""Blocks that are read ahead once a stream is recognized."""
_GROWTH = 3
"""A stream is read ahead by this many times its length so far, up to the object's end."""
_MOST_STREAMS = 1024


class Streams:
    """Recognizes sequential reads of objects. A race between threads costs at most a hint."""

    def __init__(self) -> None:
        self._streams: dict[int, tuple[int, int]] = {}
        """Object -> the latest run of blocks that were fetched one after the other."""

    def ahead(self, oid: int, first: int, end: int) -> int:
        """Return up to which block to fetch, for a read of blocks that are not cached."""
        begin, fetched = self._streams.get(oid, (0, 0))
        if not begin < first <= fetched:
            if len(self._streams) > _MOST_STREAMS:
                self._streams.clear()
            self._streams[oid] = first, end
        elif end > fetched:
            end = min(end + max(_LEAST_AHEAD, _GROWTH * (end - begin)), BLOCKS_PER_OBJECT)
            self._streams[oid] = begin, end
        return end
