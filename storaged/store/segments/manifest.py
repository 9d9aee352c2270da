"""The manifests: two copies of the root of the last checkpoint.

Always holds:
- One copy is overwritten only while the other is durable and good.
- Their room is allocated when the store is created.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import starmap
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError, WrongClusterError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import write_all
from storaged.store.segments.bitmaps import Bitmap
from storaged.store.segments.files import Files
from storaged.store.segments.tree import Root

FORMAT = 1
_MAGIC = b"SHEEPSEG"
_FRAME = struct.Struct("<8sIIQ")
"""Magic, format, and the length and checksum of what follows, seeded with the format."""
_FIELDS = struct.Struct("<11Q")
"""The six numbers of `Manifest`, the four of `Root`, and the number of segments."""
_BITMAP = struct.Struct("<IBQ?")
_MOST_BYTES = 64 << 20


class Manifest(NamedTuple):
    """A checkpoint. Replay begins with the append at `tail`, which has this `nonce`."""

    log: int
    segment: int
    most_segments: int
    nonce: int
    tail: int = 0
    objects: int = 0
    root: Root = Root()
    segments: Sequence[Bitmap] = ()
    tables: Sequence[Bitmap] = ()

    def encode(self) -> bytes:
        """Return whole blocks: a partial write would have to read a sector that may be bad."""
        body = _FIELDS.pack(*self[:6], *self.root, len(self.segments))
        body += b"".join(starmap(_BITMAP.pack, (*self.segments, *self.tables)))
        data = _FRAME.pack(_MAGIC, FORMAT, len(body), xxh3_64_intdigest(body, FORMAT)) + body
        return data + bytes(-len(data) % BLOCK_SIZE)


class Manifests:
    """Both files. All methods block, and raise OSError or DiskError."""

    def __init__(self, files: Files, create: bool = False) -> None:
        self._files = files
        self._fds = [files.open(path, create) for path in ("manifest", "manifest.second")]

    def allocate(self, most_segments: int) -> None:
        """Fill new files to the size that they can need."""
        for fd in self._fds:
            write_all(self._files.disk, fd, bytes(BLOCK_SIZE + 2 * most_segments * _BITMAP.size), 0)

    def fill_holes(self) -> bool:
        """Allocate what a sparse copy left out; return whether it fits."""
        fitted = [self._files.fill_holes(fd, _MOST_BYTES // BLOCK_SIZE) for fd in self._fds]
        return all(fitted)

    def load(self) -> Manifest:
        """Return the later one, and complete the other. Raises CorruptError, WrongClusterError."""
        self._files.drop_caches()
        copies = [self._read(fd) for fd in self._fds]
        # The drive may have lost a write to either.
        manifest = max(filter(None, copies), key=lambda copy: copy.tail, default=None)
        if manifest is None:
            raise CorruptError("both manifests are damaged")
        for fd, copy in zip(self._fds, copies, strict=True):
            if copy != manifest and not self._files.is_read_only:
                self._write(fd, manifest)
        return manifest

    def store(self, manifest: Manifest) -> None:
        """Replace both, durably."""
        for fd in self._fds:
            self._write(fd, manifest)

    def _write(self, fd: int, manifest: Manifest) -> None:
        write_all(self._files.disk, fd, manifest.encode(), 0)
        self._files.sync_file(fd)

    def _read(self, fd: int) -> Manifest | None:
        magic, edition, length, checksum = _FRAME.unpack_from(self._files.read_file(fd, 0, 1))
        if magic != _MAGIC or length > _MOST_BYTES:
            return None
        end = _FRAME.size + length
        body = self._files.read_file(fd, 0, -(-end // BLOCK_SIZE))[_FRAME.size : end]
        if xxh3_64_intdigest(body, edition) != checksum:
            return None
        if edition != FORMAT:
            raise WrongClusterError(f"segment store of format {edition}: not known to this version")
        *fields, count = _FIELDS.unpack_from(body)
        bitmaps = list(starmap(Bitmap, _BITMAP.iter_unpack(body[_FIELDS.size :])))
        return Manifest._make((*fields[:6], Root(*fields[6:]), bitmaps[:count], bitmaps[count:]))
