"""The reply to LAYOUT: where a copy's blocks lie. Pure.

Always holds: only who asks with `FLAG_PACKS` is told of packs; for others those blocks are in the
object's own file, where they fail their checksums.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from storaged.store.entry import Place
from storaged.store.format import SUMS, TABLE_SIZE, Sources

_COUNT = struct.Struct("<H")


class Layout(NamedTuple):
    """A peer's copy; `table` is empty unless it names packs."""

    sources: Sources
    table: bytes = b""

    def packed(self) -> dict[int, Place]:
        """Return the blocks that lie in packs."""
        if not self.table:
            return {}
        sources, names = self.sources
        packs = {number: name for number, name in enumerate(names, 1) if is_pack(name)}
        sums = SUMS[BLOCKS_PER_OBJECT].unpack(self.table)
        return {i: Place(packs[n], sums[i]) for i, n in enumerate(sources) if n in packs}

    def encode(self, *, with_packs: bool) -> bytes:
        """Return the bytes of a reply."""
        sources, layers = self.sources
        if not any(map(is_pack, layers)):
            return encode_layout(self.sources)
        if with_packs:
            return encode_layout(self.sources) + self.table
        kept = tuple(layer for layer in layers if not is_pack(layer))
        numbers = bytes([0, *(0 if is_pack(each) else kept.index(each) + 1 for each in layers)])
        return encode_layout(Sources(sources.translate(numbers.ljust(256, b"\0")), kept))

    @classmethod
    def decode(cls, body: Buffer) -> Layout:
        """Read a reply (ProtocolError)."""
        end = len(body) - TABLE_SIZE if len(body) > TABLE_SIZE else len(body)
        found = cls(decode_layout(body[:end]), bytes(body[end:]))
        if any(map(is_pack, found.sources.layers)) != bool(found.table):
            raise ProtocolError("a layout has a table exactly if it names packs")
        return found


def encode_layout(layout: Sources) -> bytes:
    """Return the bytes of a reply without a table."""
    count = len(layout.layers)
    return _COUNT.pack(count) + struct.pack(f"<{count}Q", *layout.layers) + layout.sources


def decode_layout(body: Buffer) -> Sources:
    """Read a reply without a table (ProtocolError)."""
    try:
        (count,) = _COUNT.unpack_from(body)
        layers = struct.unpack_from(f"<{count}Q", body, _COUNT.size)
    except struct.error as error:
        raise ProtocolError(f"not a layout: {error}") from error
    sources = bytes(memoryview(body)[_COUNT.size + 8 * count :])
    if len(sources) != BLOCKS_PER_OBJECT or max(sources) > count:
        raise ProtocolError("a layout whose sources are not its parents")
    return Sources(sources, layers)
