"""The format of packs, and reading them from any k shards."""

from itertools import combinations
from random import Random

import pytest

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, MAX_LAYER, OBJECT_SIZE
from sheepfs.core.stripes import Code
from storaged.cold.galois import multiply
from storaged.cold.isal import Isal
from storaged.cold.pack_format import (
    CHUNKS,
    MAX_HEADER_SIZE,
    Codec,
    decode_header,
    decode_shard,
    pool_of_pack,
)
from storaged.cold.packing import build, rebuild, reconstruct, unpack
from storaged.legacy.headers import META_SIZE
from unit.storaged.cold.samples import (
    CLUSTER,
    ID,
    MIXED,
    ORIGIN,
    image,
    noise,
    opened,
    packed,
    stored,
    text,
)


def blocks_from(pack, payloads):
    found = {}
    for chunk in filter(pack.blocks_of, range(CHUNKS)):
        extent = pack.locate(chunk)
        ranges = {slot: payload[extent.start : extent.end] for slot, payload in payloads.items()}
        if extent.slot not in ranges:
            ranges[extent.slot] = reconstruct(pack, extent, ranges, multiply)
        found |= unpack(pack, chunk, ranges[extent.slot])
    return found


def check_any_k(files, blocks):
    pack, payloads = opened(files)
    for slots in combinations(range(pack.code.shards), pack.code.data):
        some = {slot: payloads[slot] for slot in slots}
        assert blocks_from(pack, some) == blocks
        for lost in set(range(pack.code.shards)) - set(slots):
            assert rebuild(pack, lost, some, multiply) == files[lost]


def test_golden_bytes():
    # Another version of zstd may compress differently.
    assert packed(codec=Codec.NONE) == stored(Codec.NONE)
    assert stored(Codec.NONE)[1][:62].hex(" ", -4) == (
        "53484545 50534844 01000000 02010001 88776655 44332211 67452301 efcd6b85"
        " 0c0000b0 20000000 4d000000 00030000 09000000 00000000 00300010 0020"
    )


@pytest.mark.parametrize("codec", Codec)
def test_stored_packs_open_whole(codec):
    check_any_k(stored(codec), MIXED)
    assert opened(stored(codec))[0].origin == ORIGIN


@pytest.mark.parametrize("code", ["1+2", "2+1", "3+2", "4+2", "8+1", "2+3"])
def test_any_k_shards_give_each_block_and_the_same_files(code):
    rng = Random(code)
    numbers = rng.sample(range(40), 20) + rng.sample(range(BLOCKS_PER_OBJECT), 5)
    blocks = {number: rng.choice((text, noise))(number) for number in numbers}
    check_any_k(packed(blocks, code), blocks)


@pytest.mark.parametrize("blocks", [{}, {4: noise(4)}, {1023: text(0)}])
def test_shards_may_be_empty(blocks):
    check_any_k(packed(blocks, "3+2"), blocks)


def test_blocks_that_the_table_leaves_out_are_not_stored():
    data, sums = image(MIXED)
    sums[1] = sums[5] = 0
    files = build(ID, ORIGIN, Code(2, 1), Codec.NONE, data, sums, multiply)
    check_any_k(files, {number: block for number, block in MIXED.items() if sums[number]})
    assert not any(MIXED[5] in file for file in files)


def test_only_chunks_that_shrink_by_an_eighth_are_compressed():
    blocks = {
        0: noise(0, 3000).ljust(BLOCK_SIZE, b"\0"),
        4: noise(4, 3800).ljust(BLOCK_SIZE, b"\0"),
    }
    pack, _ = opened(packed(blocks))
    assert 3000 < pack.lengths[0] < 3100
    assert pack.lengths[1:] == (BLOCK_SIZE, *[0] * (CHUNKS - 2))


@pytest.mark.parametrize(("code", "cost"), [("2+1", 1.52), ("4+2", 1.53), ("1+2", 3.02)])
def test_random_data_takes_little_more_than_its_code_says(code, cost):
    files = packed({n: noise(n) for n in range(BLOCKS_PER_OBJECT)}, code, multiply=Isal())
    assert round((sum(map(len, files)) + 3 * META_SIZE) / OBJECT_SIZE, 2) == cost
    assert decode_header(CLUSTER, ID, 0, files[0][:MAX_HEADER_SIZE]).slot == 0


def test_a_damaged_object_is_not_packed():
    data, sums = image(MIXED)
    sums[5] ^= 1
    with pytest.raises(CorruptError) as caught:
        build(ID, ORIGIN, Code(2, 1), Codec.ZSTD, data, sums, multiply)
    assert caught.value.blocks == (5,)


@pytest.mark.parametrize(("code", "row"), [("2+1", 0), ("4+2", 1), ("1+3", 0), ("1+3", 2)])
def test_wrong_parity_is_never_returned(code, row):
    calls = []

    def errs_once(matrix, shards):
        rows = list(multiply(matrix, shards))
        if not calls:
            rows[row] = rows[row][:-1] + bytes([rows[row][-1] ^ 1])
        calls.append(matrix)
        return rows

    with pytest.raises(CorruptError, match="parity"):
        packed(code=code, multiply=errs_once)


def test_swapped_shards_give_an_error_and_no_bytes():
    pack, payloads = opened(packed())
    swapped = {1: payloads[2], 2: payloads[1]}
    with pytest.raises(CorruptError):
        blocks_from(pack, swapped)
    with pytest.raises(CorruptError):
        rebuild(pack, 0, swapped, multiply)


@pytest.mark.parametrize("chunk", [0, 1])
def test_a_damaged_chunk_names_its_blocks(chunk):
    pack, payloads = opened(packed())
    slot, start, end = pack.locate(chunk)
    good = payloads[slot][start:end]
    for bad in b"", good[:-1], bytes(len(good)), good[:20] + b"?" + good[21:]:
        with pytest.raises(CorruptError) as caught:
            unpack(pack, chunk, bad)
        assert caught.value.blocks == ((0, 1, 3), (5,))[chunk]


def test_each_change_of_a_file_is_noticed():
    file = packed()[0]
    for offset in (*range(64), *range(64, len(file), 101), len(file) - 1):
        flipped = file[:offset] + bytes([file[offset] ^ 1 << offset % 8]) + file[offset + 1 :]
        for bad in flipped, file[:offset]:
            with pytest.raises(CorruptError):
                decode_shard(CLUSTER, ID, 0, bad)
    with pytest.raises(CorruptError):
        decode_shard(CLUSTER, ID, 0, file + b"\0")


@pytest.mark.parametrize(
    "name", [(CLUSTER + 1, ID, 0), (CLUSTER, ID + 1, 0), (CLUSTER, ID, 1), (CLUSTER, ID, 3)]
)
def test_a_shard_does_not_pass_for_another(name):
    with pytest.raises(CorruptError):
        decode_header(*name, packed()[0])


def test_an_id_names_its_pool_and_is_no_layer():
    assert pool_of_pack(ID) == 133
    assert MAX_LAYER < ID < 1 << 64
