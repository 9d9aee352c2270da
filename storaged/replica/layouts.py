"""The reply to LAYOUT: where a copy's blocks lie. Pure.

Always holds: only who asks with `FLAG_PACKS` is told of packs; for others those blocks are in the
object's own file, where they fail their checksums.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from operator import itemgetter
from typing import NamedTuple

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from sheepfs.core.runs import bits_where, set_bits
from sheepfs.core.stripes import is_pack
from sheepfs.core.wire import Buffer
from storaged.store.entry import Place
from storaged.store.format import MAX_BASES, SUMS, TABLE_SIZE, Sources
from storaged.store.rows import NOT_PACKED, Packed, Table
from storaged.store.tables import layout_of, origins_of, sums_of

_COUNT = struct.Struct("<H")
_ORIGINS = struct.Struct(f"<H{BLOCKS_PER_OBJECT}Q")


class Layout(NamedTuple):
    """A peer's copy; `table` is empty unless it names packs.

    `origins` has each block's layer or pack, if they are more than `sources` can name.
    """

    sources: Sources
    table: bytes = b""
    origins: Sequence[int] = ()

    @classmethod
    def of(cls, table: Table, *, with_origins: bool) -> Layout:
        """Describe a copy of this node."""
        sources = layout_of(table)
        may_lack_names = with_origins and len(sources.layers) == MAX_BASES
        sums = sums_of(table) if any(map(is_pack, sources.layers)) else b""
        return cls(sources, sums, origins_of(table) if may_lack_names else ())

    def names(self) -> Sequence[int]:
        """Return the layer or pack of each block; 0 for its own, and for holes."""
        return self.origins or list(itemgetter(*self.sources[0])((0, *self.sources.layers)))

    def layers(self, default: int = 0) -> list[int]:
        """Return the layer of each inherited block, and `default` for all others."""
        names = self.origins or (0, *self.sources.layers)
        layers = [default if not name or is_pack(name) else name for name in names]
        return layers if self.origins else list(itemgetter(*self.sources[0])(layers))

    def packed(self) -> dict[int, Place]:
        """Return the blocks that lie in packs."""
        masks, checksums = self.in_packs()
        packs = {n: pack for pack, mask in masks.items() for n in set_bits(mask)}
        return {n: Place(packs[n], checksums[n]) for n in sorted(packs)}

    def in_packs(self) -> Packed:
        """Like `packed`, but as masks, which need no loop over the blocks."""
        if not self.table:
            return NOT_PACKED
        sources, names = self.sources
        masks: dict[int, int] = {}
        for number, name in enumerate(names[:MAX_BASES], 1):
            if is_pack(name) and number in sources:
                flags = sources.translate(bytes(number) + b"\1" + bytes(MAX_BASES - number))
                masks[name] = masks.get(name, 0) | bits_where(flags)
        return Packed(masks, SUMS[BLOCKS_PER_OBJECT].unpack(self.table))

    def packs(self) -> set[int]:
        """Return the packs that blocks lie in."""
        sources, names = self.sources
        return set(filter(is_pack, [names[number - 1] for number in set(sources) if number]))

    @property
    def is_own(self) -> bool:
        """Whether no block is inherited or packed."""
        return not (self.sources.layers or self.origins)

    def encode(self, *, with_packs: bool) -> bytes:
        """Return the bytes of a reply."""
        origins = [name if with_packs or not is_pack(name) else 0 for name in self.origins]
        tail = _ORIGINS.pack(len(origins), *origins) if origins else b""
        return self._without_origins(with_packs) + tail

    def _without_origins(self, with_packs: bool) -> bytes:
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
        end = _COUNT.size + 8 * int.from_bytes(body[: _COUNT.size], "little") + BLOCKS_PER_OBJECT
        sources, rest = decode_layout(body[:end]), bytes(body[end:])
        size = TABLE_SIZE if any(map(is_pack, sources.layers)) else 0
        if len(rest) not in (size, size + _ORIGINS.size):
            raise ProtocolError("a layout has a table exactly if it names packs")
        found = cls(sources, rest[:size], _ORIGINS.unpack(rest[size:])[1:] if rest[size:] else ())
        if found.origins and _packs(found) != _packs(cls(sources)):
            raise ProtocolError("a layout whose origins are other packs than its sources")
        return found


def _packs(layout: Layout) -> dict[int, int]:
    return {n: name for n, name in enumerate(layout.names()) if is_pack(name)}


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
