"""Objects and packs for the tests."""

from hashlib import shake_128
from pathlib import Path

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.stripes import Code
from storaged.cold import galois
from storaged.cold.pack_format import Codec, Origin, decode_shard, pack_id
from storaged.cold.packing import build
from storaged.store.format import block_sums

CLUSTER = 0x1122334455667788
ID = pack_id(133, 3, 0xBCDEF01234567)
ORIGIN = Origin(CLUSTER, oid=0x20B000000C, version=3 << 40 | 77, lineage=9)
STORED = Path(__file__).with_name("format_1")
"""`MIXED` as 2+1, with each codec."""


def noise(number, size=BLOCK_SIZE):
    return shake_128(str(number).encode()).digest(size)


def text(number):
    return f"block {number} ".encode().ljust(BLOCK_SIZE, b".")


MIXED = {0: text(0), 1: text(1), 3: text(3), 5: noise(5), 8: text(8), 9: noise(9), 1023: text(1023)}


def image(blocks):
    data = bytearray(OBJECT_SIZE)
    for number, block in blocks.items():
        data[number * BLOCK_SIZE : (number + 1) * BLOCK_SIZE] = block
    return bytes(data), block_sums(memoryview(data))


def packed(blocks=MIXED, code="2+1", codec=Codec.ZSTD, multiply=galois.multiply):
    return build(ID, ORIGIN, Code.parse(code), codec, *image(blocks), multiply)


def opened(files):
    """Return the pack that these shards describe, and their payloads."""
    shards = [decode_shard(CLUSTER, ID, slot, file) for slot, file in enumerate(files)]
    (pack,) = {header.pack for header, _ in shards}
    return pack, [payload for _, payload in shards]


def stored(codec):
    return [(STORED / f"{codec.name.lower()}.{slot}").read_bytes() for slot in range(3)]
