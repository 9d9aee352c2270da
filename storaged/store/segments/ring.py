"""The log file: a ring of appends, each a header and blocks of data.

A *position* counts blocks since the store was created. The header has the data's checksums and a
payload. Each of its blocks is written twice, and has a checksum seeded with the run's nonce, so
neither an earlier run's append nor a guest's data passes for one.

Always holds: an append begins only when the one before is durable. So any trace of an append
*confirms* all earlier ones: what is bad in those is damaged, not torn.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator

from xxhash import xxh3_64_intdigest

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.store.disk import read_around, write_all
from storaged.store.segments.files import Files
from storaged.store.segments.watermark import Watermark

_SUM = struct.Struct("<Q")
_LABEL = struct.Struct("<QIII")
"""The append's position, the offset of this piece in its header, header bytes, data blocks."""
PIECE = BLOCK_SIZE - _SUM.size - _LABEL.size
_STEP = 256


class Ring:
    """A log of `size` blocks. All but `encode` blocks, and raises OSError or DiskError."""

    def __init__(self, files: Files, size: int, nonce: int, create: bool = False) -> None:
        self._files = files
        self.fd = files.open("log", create)
        self.size = size
        self.nonce = nonce
        self.watermark = Watermark.read(files.disk)
        self.corrected: dict[int, bytes] = {}
        """Data of the last append by position, as it was before a bit flipped."""

    def fill(self, first: int = 0) -> None:
        """Write every block, so that no append changes the file system's metadata."""
        for at in range(first, self.size, _STEP):
            zeros = bytes(min(_STEP, self.size - at) * BLOCK_SIZE)
            write_all(self._files.disk, self.fd, zeros, at * BLOCK_SIZE)

    def encode(self, position: int, payload: bytes = b"", blocks: Collection[bytes] = ()) -> bytes:
        """Return an append; without a payload, one that only confirms."""
        header = struct.pack(f"<{len(blocks)}Q", *map(xxh3_64_intdigest, blocks)) + payload
        parts: list[bytes] = []
        for at in range(0, len(header) or 1, PIECE):
            body = _LABEL.pack(position, at, len(header), len(blocks))
            body += header[at : at + PIECE].ljust(PIECE, b"\0")
            parts += (_SUM.pack(xxh3_64_intdigest(body, self.nonce)), body) * 2
        return b"".join((*parts, *blocks))

    def write(self, position: int, append: bytes) -> int:
        """Write an append durably; return the position behind it."""
        offset = position % self.size * BLOCK_SIZE
        room, view = self.size * BLOCK_SIZE - offset, memoryview(append)
        write_all(self._files.disk, self.fd, view[:room], offset)
        write_all(self._files.disk, self.fd, view[room:], 0)
        self._files.sync_file(self.fd)
        return position + len(append) // BLOCK_SIZE

    def replay(self, position: int) -> Iterator[tuple[int, bytes, list[tuple[int, int]]]]:
        """Yield each append from here on: its end, its payload, and its data for `block`.

        Raises CorruptError: the log is not this checkpoint's, or a confirmed append is missing.
        """
        pieces = self._header_pieces(position)
        if not pieces:
            raise CorruptError("the log is older than the manifests")
        last = max(pieces)[0]
        while position <= last:
            try:
                length, count, _ = pieces[position, 0]
                found = [pieces[position, at][2] for at in range(0, length or 1, PIECE)]
            except KeyError:
                if position == last:
                    break
                raise CorruptError("an append is missing from the log") from None
            header, start = b"".join(found), position + 2 * len(found)
            blocks = list(enumerate(struct.unpack_from(f"<{count}Q", header), start))
            if position == last and not all(self._was_written(*each) for each in blocks):
                break
            position = start + count
            yield position, header[count * _SUM.size :], blocks
        if position < self.watermark.confirmed:
            raise CorruptError("the log has gone back in time")

    def check_end(self, position: int) -> None:
        """Raise CorruptError if an append at the end of a replay would have left no trace."""
        if not self._files.reaches(self.fd, self.size - 1):
            raise CorruptError("the log is cut short")
        offsets = (at % self.size * BLOCK_SIZE for at in (position, position + 1))
        if all(read_around(self._files.disk, self.fd, BLOCK_SIZE, at)[1] for at in offsets):
            raise CorruptError("the end of the log is unreadable")

    def _was_written(self, position: int, checksum: int) -> bool:
        """Return whether a block is good but for one bit. Other damage looks like a torn write."""
        data = bytearray(self._files.read_file(self.fd, position % self.size, 1))
        if xxh3_64_intdigest(data) == checksum:
            return True
        for at, byte in enumerate(data):
            for bit in range(8):
                data[at] = byte ^ 1 << bit
                if xxh3_64_intdigest(data) == checksum:
                    self.corrected[position] = bytes(data)
                    return True
            data[at] = byte
        return False

    def block(self, position: int, checksum: int) -> bytes | None:
        """Return a block of data, or None if it is bad."""
        data = self._files.read_file(self.fd, position % self.size, 1)
        return data if xxh3_64_intdigest(data) == checksum else self.corrected.get(position)

    def _header_pieces(self, tail: int) -> dict[tuple[int, int], tuple[int, int, bytes]]:
        """Search the whole ring: following the appends would take a gap for the end."""
        pieces = {}
        for first in range(0, self.size, _STEP):
            data = self._files.read_file(self.fd, first, min(_STEP, self.size - first))
            for start in range(0, len(data), BLOCK_SIZE):
                body = data[start + _SUM.size : start + BLOCK_SIZE]
                position, at, length, count = _LABEL.unpack_from(body)
                (checksum,) = _SUM.unpack_from(data, start)
                if position >= tail and xxh3_64_intdigest(body, self.nonce) == checksum:
                    pieces[position, at] = length, count, body[_LABEL.size :][: length - at]
        return pieces
