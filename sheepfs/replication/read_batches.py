"""The reads of a batch that go to one node share READS frames, with a row for each block.

Always holds: each read is answered exactly once, when the node has answered all its rows. It gets
data only if none of them was declined.
Source: docs/internals/wire.md.
"""

from __future__ import annotations

from sheepfs.core.backend import ReadsDone
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.wire import READS_ROW, Buffer, Header, Op
from sheepfs.net.link import Link, next_request

_READS = int(Op.READS)
_pack_row = READS_ROW.pack
_NO_DATA = memoryview(b"")


class ReadsFrame:
    """One READS request, until each of its rows is served or declined. Sets of rows are masks."""

    __slots__ = ("_answer", "_blocks", "_declined", "_left", "_reads", "_request", "rows")

    def __init__(self, answer: ReadsDone) -> None:
        self.rows: list[bytes] = []
        self._answer = answer
        self._reads: list[tuple[int, int, int, int]] = []
        """Of each read: its key, its rows, its offset in the first block, and its length."""
        self._blocks: dict[int, bytes] = {}
        """By row, the blocks of the reads that are spread over several replies."""
        self._request = self._left = self._declined = 0

    def add(self, key: int, oid: int, pool: int, pg: int, offset: int, length: int) -> None:
        """Ask for the blocks that a range touches."""
        rows, first, skip = self.rows, len(self.rows), offset % BLOCK_SIZE
        for start in range(offset - skip, offset + length, BLOCK_SIZE):
            rows.append(_pack_row(oid, pool, pg, start))
        self._reads.append((key, (1 << len(rows)) - (1 << first), skip, length))

    def send(self, link: Link, **fields: int) -> None:
        """Send the request, with these fields in its header."""
        self._request, self._left = next_request(), (1 << len(self.rows)) - 1
        link.request(_READS, self._request, self.take_reply, b"".join(self.rows), **fields)

    @classmethod
    def sent_by_lane(
        cls, request: int, reads: dict[int, tuple[int, int]], left: int, answer: ReadsDone
    ) -> ReadsFrame:
        """Return the frame of the read lane's `reads`, whose rows `left` have no answer yet."""
        frame, first = cls(answer), 0
        frame._request, frame._left = request, left
        for key, (_, length) in reads.items():
            end = first + length // BLOCK_SIZE
            frame._reads.append((key, (1 << end) - (1 << first), 0, length))
            first = end
        return frame

    def take_reply(self, link: Link, header: Header | None, payload: memoryview | None) -> None:
        """Answer the reads that a reply completes. A lost link or a bad reply declines all rows."""
        served, declined = 0, self._left
        if header is not None and payload is not None and not header.status:
            named = header.version | header.prev
            is_new = named and not named & ~self._left and not header.version & header.prev
            if is_new and len(payload) == header.version.bit_count() * BLOCK_SIZE:
                served, declined = header.version, header.prev
        self._left ^= served | declined
        self._declined |= declined
        if self._left:
            link.pending[self._request] = self.take_reply
        self._deliver(payload or _NO_DATA, served, declined)

    def _deliver(self, payload: memoryview, served: int, declined: int) -> None:
        found: dict[int, Buffer] = {}
        failed, at = [], 0
        for key, rows, skip, length in self._reads:
            if served & rows == rows:
                found[key] = payload[at + skip : at + skip + length]
                at += rows.bit_count() * BLOCK_SIZE
            elif (served | declined) & rows:
                # A node sends cached blocks first. The next reply overwrites this one's buffer.
                for row in _numbers(served & rows):
                    self._blocks[row] = bytes(payload[at : at + BLOCK_SIZE])
                    at += BLOCK_SIZE
                if self._left & rows:
                    continue
                if self._declined & rows:
                    failed.append(key)
                else:
                    blocks = b"".join(map(self._blocks.pop, _numbers(rows)))
                    found[key] = blocks[skip : skip + length]
        if found or failed:
            self._answer(found, failed)


def _numbers(rows: int) -> list[int]:
    return [row for row in range(rows.bit_length()) if rows >> row & 1]
