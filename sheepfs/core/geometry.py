"""Ids and geometry: how a byte range of a VDI becomes objects, and objects become placement groups.

Always holds:
- An object id is one unsigned 64-bit number, which encodes kind, layer and index.
  It is compared, hashed and packed as a plain int on the hot path.
- A layer id is serial, family tag (6 bits), copies (3 bits): an object id alone determines its
  pool and, by tag and index, its placement group.
- A layer's objects of one kind have consecutive ids. Of the data objects that can share blocks,
  that of the later layer has the greater id.
- Layers of one family (a VDI, its snapshots and clones) share their tag, so all objects of one
  index of a family lie on the same nodes: a copy-on-write never crosses the network.
- Serials are never reused, so an object id names the same slice of the same generation for ever.

Format 1 has the serials up to `MAX_SERIAL`. Later ones are *wide* (format 2): they count in rows of
1,024, and the position in the row says how much data the layer can hold.

| format, kind    | position | bits from the top                                        |
| 1               |          | kind, serial 26, tag 6, copies 3, index 28               |
| 2, map          | p > 0    | 1, row 26, tag 6, copies 3, zeros 6, p 10, index 12      |
| 2, data 16 TiB  | 16 s > 0 | 1, row 26, tag 6, copies 3, s 6, index 22                |
| 2, data 1 PiB   | 1,016    | 1, row 26, tag 6, 110, index 28; copies is row % 5 + 1   |
| 2, data 128 TiB | 1,020    | 1, row 26, tag 6, 111, copies 3, index 25                |

In format 1 these would be maps with an index above 511, or with 6 or 7 copies, which never exist.

A layer of a disk with a device class has format 3, whether its serial is wide or not. Its class c
(6: ssd, 7: hdd) stands in the place of the copies, and its copies are serial % 5 + 1. Its rows
count from serial 0, and row 0 is not used. In format 1 these would be data with 6 or 7 copies.

| 3, map          | p        | 0, row 26, tag 6, c 3, zeros 6, p 10, index 12           |
| 3, data 16 TiB  | 16 s     | 0, row 26, tag 6, c 3, s 6 (1 to 55), index 22           |
| 3, data 128 TiB | 896      | 0, row 26, tag 6, c 3, 111, index 25                     |
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from sheepfs.core.pools import HDD, SSD, class_of_pool, copies_in, make_pool

BLOCK_SIZE = 4096
"""Bytes covered by one checksum."""
OBJECT_SIZE = 4 << 20
"""Bytes of VDI data in one object."""
BLOCKS_PER_OBJECT = OBJECT_SIZE // BLOCK_SIZE

_INDEX_BITS = 28
_LAYER_BITS = 35
_INDEX_MASK = (1 << _INDEX_BITS) - 1
_LAYER_MASK = (1 << _LAYER_BITS) - 1
_MAP_BIT = 1 << 63
_U64 = (1 << 64) - 1

MAX_LAYER = _LAYER_MASK
_COPIES_BITS = 3
_TAG_BITS = 6
_COPIES_MASK = (1 << _COPIES_BITS) - 1
_TAG_MASK = (1 << _TAG_BITS) - 1
_SERIAL_SHIFT = _COPIES_BITS + _TAG_BITS
_PLACE_MASK = _MAP_BIT | _TAG_MASK << _COPIES_BITS + _INDEX_BITS | _INDEX_MASK
MAX_SERIAL = MAX_LAYER >> _SERIAL_SHIFT
MAX_OBJECTS = 1 << _INDEX_BITS
"""Maximum number of data objects in a layer."""
SEQUENCE_BITS = 40
"""Of a version; above them is the generation of the attach that wrote it."""
MAX_VDI_SIZE = OBJECT_SIZE << _INDEX_BITS
"""Largest VDI in bytes: 1 PiB."""

RETIRED = ".base"
"""Ends the path of a deleted object whose blocks others still inherit."""

MAP_ENTRY_SIZE = 8
MAP_ENTRIES_PER_BLOCK = BLOCK_SIZE // MAP_ENTRY_SIZE
MAP_ENTRIES_PER_OBJECT = OBJECT_SIZE // MAP_ENTRY_SIZE

ROW = 1024
STRIDE = 16
"""Wide serials from one data layer to the next. Those in between hold only maps."""
FIRST_WIDE = MAX_SERIAL + 1
MAX_WIDE_SERIAL = MAX_SERIAL + FIRST_WIDE * ROW
MAX_WIDE_LAYER = (MAX_WIDE_SERIAL + 1 << _SERIAL_SHIFT) - 1
_SMALL, _MEDIUM, _MAPS = 1 << 22, 1 << 25, 1 << 12
"""Indexes in a wide layer."""
_LARGE_AT, _MEDIUM_AT = 1016, 1020
_LARGE_MARK, _MEDIUM_MARK = 6, 7
_POOLS = range(1, 6)
_TAG_OF_LAYER = _TAG_MASK << _COPIES_BITS
_ROW_SHIFT = _INDEX_BITS + _SERIAL_SHIFT

CLASS_BITS = 6
"""Both are set in a layer of format 3."""
CLASS_STRIDE = STRIDE * len(_POOLS)
"""Serials from one data layer of format 3 to the next one of its pool."""
_CLASS_MARKS = {SSD: 6, HDD: 7}
_CLASS_OF_MARK = {mark: name for name, mark in _CLASS_MARKS.items()}
_CLASS_ID_BITS = CLASS_BITS << _INDEX_BITS
_CLASS_SERIALS = range(ROW, FIRST_WIDE * ROW)
_CLASS_MEDIUM_AT = 896


class _Form(NamedTuple):
    """How to read an id whose top bit is set. `position` is 0 for a map."""

    place_mask: int
    copies: int
    position: int


def _form(bits: int) -> _Form:
    mark, rest = divmod(bits, MAX_OBJECTS)
    tag = _TAG_OF_LAYER << _INDEX_BITS
    if mark == _LARGE_MARK:
        return _Form(tag | _INDEX_MASK, 0, _LARGE_AT)
    if mark == _MEDIUM_MARK and rest // _MEDIUM in _POOLS:
        return _Form(tag | _MEDIUM - 1, rest // _MEDIUM, _MEDIUM_AT)
    if mark not in _POOLS:
        return _Form(_PLACE_MASK, mark, 0)  # No object, but packs have such ids.
    if rest >= _SMALL:
        return _Form(tag | _SMALL - 1, mark, rest // _SMALL * STRIDE)
    return _Form(_MAP_BIT | tag | _MAPS - 1, mark, 0)


_FORMS = [_form(bits << 22) for bits in range(512)]
"""By `oid >> 22 & 511`."""


def make_layer(serial: int, tag: int, copies: int) -> int:
    """Return the id of a layer.

    Args:
        serial: number that no other layer has, from `next_serial`.
        tag: of the layer's family; a new family takes `first_tag`.
        copies: its pool, which without a class is the number of copies.
    """
    mark = _CLASS_MARKS.get(class_of_pool(copies), copies)
    return serial << _SERIAL_SHIFT | (tag & _TAG_MASK) << _COPIES_BITS | mark


def _has_class(layer: int) -> bool:
    return layer & CLASS_BITS == CLASS_BITS and layer >> _SERIAL_SHIFT in _CLASS_SERIALS


def pool_of_layer(layer: int) -> int:
    """Return the pool of a layer's objects (sheepfs.core.pools)."""
    mark = layer & _COPIES_MASK
    if not _has_class(layer):
        return mark
    return make_pool(serial_of(layer) % len(_POOLS) + 1, _CLASS_OF_MARK[mark])


def most_bytes_in(pool: int) -> int:
    """Return the size of the largest VDI that a pool has object ids for."""
    return _MEDIUM * OBJECT_SIZE if class_of_pool(pool) else MAX_VDI_SIZE


def copies_of(layer: int) -> int:
    """Return the number of copies of a layer's objects."""
    return copies_in(pool_of_layer(layer))


def tag_of(layer: int) -> int:
    """Return the tag that all layers of a family share."""
    return layer >> _COPIES_BITS & _TAG_MASK


def serial_of(layer: int) -> int:
    """Return a layer's serial number; a later one is greater."""
    return layer >> _SERIAL_SHIFT


def capacity_for(size_bytes: int) -> int:
    """Return the least `capacity_of` a layer that takes the writes of a VDI of this size."""
    if size_bytes <= _SMALL * OBJECT_SIZE:
        return _SMALL * OBJECT_SIZE
    return _MEDIUM * OBJECT_SIZE if size_bytes <= _MEDIUM * OBJECT_SIZE else MAX_VDI_SIZE


def capacity_of(layer: int) -> int:
    """Return up to which byte of a VDI a layer has ids for data objects."""
    is_narrow = layer <= MAX_LAYER and not _has_class(layer)
    return MAX_VDI_SIZE if is_narrow else _wide_data(layer)[1] * OBJECT_SIZE


def next_serial(last: int, copies: int, size_bytes: int | None) -> int:
    """Return the first serial after `last` that suits a VDI of this size; None: only its map.

    `copies` is the layer's pool.
    """
    if class_of_pool(copies):
        return _next_class_serial(last, copies_in(copies), size_bytes)
    if last < MAX_SERIAL:
        return last + 1
    row, position = divmod(last + 1 - FIRST_WIDE, ROW)
    if size_bytes is None:
        wanted = position or 1
    elif (objects := object_count(size_bytes)) <= _SMALL:
        wanted = (position + -position % STRIDE) % ROW or STRIDE
    else:
        wanted = _MEDIUM_AT if objects <= _MEDIUM else _LARGE_AT
    row += wanted < position
    if size_bytes is not None and wanted == _LARGE_AT:
        row += (copies - 1 - row) % len(_POOLS)
    return FIRST_WIDE + row * ROW + wanted


def _next_class_serial(last: int, copies: int, size_bytes: int | None) -> int:
    """Return a serial of format 3; one above `MAX_WIDE_SERIAL` if none is left."""
    first = max(last + 1, _CLASS_SERIALS.start)
    step, objects = (1, 0) if size_bytes is None else (STRIDE, object_count(size_bytes) or 1)
    if objects > _MEDIUM:
        raise ValueError(f"no layer with a class holds {size_bytes} bytes")
    for serial in range(first + -first % step, _CLASS_SERIALS.stop, step):
        if serial % len(_POOLS) + 1 == copies and _class_objects(serial % ROW) >= objects:
            return serial
    return MAX_WIDE_SERIAL + 1


def _class_objects(position: int) -> int:
    """Return how many data objects a layer of format 3 can have at this position of its row."""
    if position % STRIDE or not 0 < position <= _CLASS_MEDIUM_AT:
        return 0
    return _MEDIUM if position == _CLASS_MEDIUM_AT else _SMALL


def _class_id(layer: int, rest: int) -> int:
    tag_and_class = layer & (_TAG_OF_LAYER | _COPIES_MASK)
    return serial_of(layer) // ROW << _ROW_SHIFT | tag_and_class << _INDEX_BITS | rest


def _class_layer(oid: int) -> int:
    rest = oid & _INDEX_MASK
    position = min(rest // _SMALL * STRIDE, _CLASS_MEDIUM_AT) or rest // _MAPS
    serial = (oid >> _ROW_SHIFT) * ROW + position
    return serial << _SERIAL_SHIFT | oid >> _INDEX_BITS & (_TAG_OF_LAYER | _COPIES_MASK)


def _class_place(oid: int) -> int:
    tag, rest = oid & _TAG_OF_LAYER << _INDEX_BITS, oid & _INDEX_MASK
    if rest < _SMALL:
        return _MAP_BIT | tag | rest % _MAPS
    return tag | rest % (_SMALL if rest < MAX_OBJECTS - _MEDIUM else _MEDIUM)


def first_tag(serial: int, pool: int = 0) -> int:
    """Return the tag of a family that begins with this serial; successive ones differ."""
    if class_of_pool(pool):
        return serial // CLASS_STRIDE + serial // ROW & _TAG_MASK
    return (serial if serial <= MAX_SERIAL else serial // STRIDE - serial // ROW) & _TAG_MASK


def _wide_id(layer: int, mark: int, rest: int) -> int:
    row = (serial_of(layer) - FIRST_WIDE) // ROW
    return _MAP_BIT | row << _ROW_SHIFT | (layer & _TAG_OF_LAYER | mark) << _INDEX_BITS | rest


@lru_cache(maxsize=4096)
def _wide_data(layer: int) -> tuple[int, int]:
    """Return the first id of a layer's data objects, and their number, in formats 2 and 3."""
    if _has_class(layer):
        position = serial_of(layer) % ROW
        count = _class_objects(position)
        return (_class_id(layer, position // STRIDE * _SMALL) if count else 0), count
    (row, position), copies = divmod(serial_of(layer) - FIRST_WIDE, ROW), copies_of(layer)
    if layer <= MAX_WIDE_LAYER and copies in _POOLS and position:
        if not position % STRIDE:
            return _wide_id(layer, copies, position // STRIDE * _SMALL), _SMALL
        if position == _MEDIUM_AT:
            return _wide_id(layer, _MEDIUM_MARK, copies * _MEDIUM), _MEDIUM
        if position == _LARGE_AT and copies == row % len(_POOLS) + 1:
            return _wide_id(layer, _LARGE_MARK, 0), MAX_OBJECTS
    return 0, 0


def pool_of(oid: int) -> int:
    """Return the pool of an object."""
    mark = oid >> _INDEX_BITS & _COPIES_MASK
    return mark if mark < _LARGE_MARK else pool_of_layer(layer_of(oid))


def data_object(layer: int, index: int) -> int:
    """Return the id of the data object `index` (in units of 4 MiB) of `layer`.

    If the layer can have no such object, the id is one of layer 0, which is in no pool.
    """
    if layer <= MAX_LAYER and not (layer & CLASS_BITS == CLASS_BITS and _has_class(layer)):
        return layer << _INDEX_BITS | index
    first, count = _wide_data(layer)
    return first + index if index < count else index


def map_object(layer: int, index: int) -> int:
    """Return the id of the map object `index` (each holds 524,288 map entries) of `layer`."""
    if _has_class(layer):
        return _class_id(layer, serial_of(layer) % ROW * _MAPS | index)
    if layer <= MAX_LAYER:
        return _MAP_BIT | layer << _INDEX_BITS | index
    position, copies = serial_of(layer) % ROW, copies_of(layer)
    if layer <= MAX_WIDE_LAYER and copies in _POOLS and position:
        return _wide_id(layer, copies, position * _MAPS | index)
    return _MAP_BIT | index


def ids_of(layer: int) -> list[range]:
    """Return the ids that a layer's objects can have, in ascending order."""
    data = data_object(layer, 0), capacity_of(layer) // OBJECT_SIZE
    spans = sorted([data, (map_object(layer, 0), _MAPS)])
    return [range(first, first + count) for first, count in spans if layer_of(first) == layer]


def is_map_object(oid: int) -> bool:
    """Return whether an object is a map object rather than a data object."""
    return place_of(oid) >= _MAP_BIT


def layer_of(oid: int) -> int:
    """Return the layer that an object belongs to."""
    upper = oid >> _INDEX_BITS & _LAYER_MASK
    if not oid & _MAP_BIT:
        has_class = upper & CLASS_BITS == CLASS_BITS and upper >> _SERIAL_SHIFT
        return _class_layer(oid & _U64) if has_class else upper
    mask, copies, position = _FORMS[oid >> 22 & 511]
    if not (position := position or (oid & ~mask & _INDEX_MASK) // _MAPS):
        return upper
    row = upper >> _SERIAL_SHIFT
    serial = FIRST_WIDE + row * ROW + position
    return serial << _SERIAL_SHIFT | upper & _TAG_OF_LAYER | (copies or row % len(_POOLS) + 1)


def kind_and_layer(oid: int) -> int:
    """Return what all objects of one kind of one layer share; wide layers of a row may too."""
    return oid >> _INDEX_BITS


def index_of(oid: int) -> int:
    """Return an object's index within its layer and kind."""
    return place_of(oid) & _INDEX_MASK


def place_of(oid: int) -> int:
    """Return what an object has in common with all that it can share blocks with."""
    if oid & _MAP_BIT:
        return oid & _FORMS[oid >> 22 & 511][0]
    if oid & _CLASS_ID_BITS == _CLASS_ID_BITS and (oid & _U64) >> _ROW_SHIFT:
        return _class_place(oid)
    return oid & _PLACE_MASK


def format_oid(oid: int) -> str:
    """Return the 16 hex digits that name an object in files and logs."""
    return f"{oid:016x}"


def object_path(oid: int, pool: int, pg: int) -> str:
    """Return the path of an object's file in a data directory (docs/internals/on-disk.md)."""
    return f"objects/{pool}/{pg:04x}/{format_oid(oid)}"


def describe_oid(oid: int) -> str:
    """Return an object id as a person reads it: `data layer 0x20b index 12`."""
    kind = "map" if is_map_object(oid) else "data"
    return f"{kind} layer {layer_of(oid):#x} index {index_of(oid)}"


def pg_of(oid: int, pg_count: int) -> int:
    """Return the placement group of an object within its pool of `pg_count` groups.

    Kind, family tag and index decide, not the serial: the objects that copy-on-write makes of
    one another share a group.

    Source: Fibonacci hashing (Knuth, TAOCP 3, 6.4): neighbouring indexes of one layer, which is
    what a sequential stream touches, spread evenly.
    """
    is_narrow = oid < _MAP_BIT and oid & _CLASS_ID_BITS != _CLASS_ID_BITS
    place = oid & _PLACE_MASK if is_narrow else place_of(oid)
    return ((place * 0x9E3779B97F4A7C15 & _U64) >> 32) % pg_count


def object_count(size_bytes: int) -> int:
    """Return how many objects cover `size_bytes`."""
    return -(-size_bytes // OBJECT_SIZE)


def split(offset_bytes: int, length_bytes: int) -> Iterator[tuple[int, int, int]]:
    """Split a byte range of a VDI at object borders.

    Yields:
        (object index, offset within the object, length), in order; nothing for an empty range.
    """
    end = offset_bytes + length_bytes
    while offset_bytes < end:
        index, within = divmod(offset_bytes, OBJECT_SIZE)
        piece = min(OBJECT_SIZE - within, end - offset_bytes)
        yield index, within, piece
        offset_bytes += piece
