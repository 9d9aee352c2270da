"""Decoding and repairing packs page by page."""

from functools import cache
from itertools import permutations
from random import Random

import pytest

from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.cold import galois
from storaged.cold.pack_format import NO_SUM, Codec, decode_header, decode_shard
from storaged.cold.page_decoder import decoder_of
from unit.storaged.cold.samples import CLUSTER, ID, STORED, noise, packed, stored

BLOCKS = {n: noise(n, 2500 if n < 24 else BLOCK_SIZE).ljust(BLOCK_SIZE) for n in range(48)}
HEADER = 3 * BLOCK_SIZE


@cache
def files_of(code="2+1"):
    return tuple(packed(BLOCKS, code))


def flipped(data, offset):
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


def spoiled(data, page):
    return flipped(data, HEADER + page * BLOCK_SIZE)


def decoder(files):
    return decoder_of(CLUSTER, ID, list(files), galois.multiply)


DAMAGE = {
    "page": lambda data: spoiled(data, 0),
    "header": lambda data: flipped(data, 100),
    "header and page": lambda data: spoiled(flipped(data, 100), 7),
    "zeroed start": lambda data: bytes(5 * BLOCK_SIZE) + data[5 * BLOCK_SIZE :],
    "truncated": lambda data: data[:-9000],
    "too long": lambda data: data + b"more",
}


@pytest.mark.parametrize("kind", DAMAGE)
def test_damage_in_different_places_of_all_shards_is_repaired(kind):
    good = files_of()
    for a, b, c in permutations(range(3)):
        files = (a, DAMAGE[kind](good[a])), (b, spoiled(good[b], 6)), (c, spoiled(good[c], 9))
        assert decoder(files).blocks(BLOCKS) == BLOCKS
        assert tuple(decoder(files).file(slot) for slot in range(3)) == good


def test_two_damaged_copies_of_a_shard_make_a_good_one():
    good = files_of()[2]
    assert decoder([(2, spoiled(good, 1)), (2, spoiled(good, 2))]).file(2) == good


def test_another_shard_under_its_name_gives_no_wrong_page():
    good = files_of()
    found = decoder([(0, good[1]), (1, spoiled(good[1], 3)), (2, good[2])])
    assert not found.derive([0, 1])
    assert found.lacking == [{3}, {3}, set()]


def test_a_partial_shard_is_damaged_in_just_its_unknown_pages():
    good = files_of()
    partial = decoder([(1, spoiled(good[1], 3)), (2, good[2])]).file(0)
    expected = list(decode_header(CLUSTER, ID, 0, good[0]).page_sums)
    expected[3] = NO_SUM
    assert list(decode_header(CLUSTER, ID, 0, partial).page_sums) == expected
    with pytest.raises(CorruptError):
        decode_shard(CLUSTER, ID, 0, partial)


@pytest.mark.parametrize("code", ["1+1", "2+1", "3+2"])
def test_replacing_shards_by_their_repairs_loses_no_block(code):
    for rng in map(Random, range(25)):
        files = list(files_of(code))
        for slot in rng.choices(range(len(files)), k=12):
            files[slot] = spoiled(files[slot], rng.randrange(5))
        files[0] = rng.choice([*DAMAGE.values(), lambda _: b""])(files[0])
        before = decoder(enumerate(files)).blocks(BLOCKS)
        for slot in rng.sample(range(len(files)), len(files)):
            files[slot] = decoder(enumerate(files)).file(slot)
        assert before.items() <= decoder(enumerate(files)).blocks(BLOCKS).items() <= BLOCKS.items()


def test_golden_bytes_of_a_partial_shard():
    good, partial = stored(Codec.NONE), (STORED / "partial.0").read_bytes()
    assert decoder([(1, spoiled(good[1], 1)), (2, good[2])]).file(0) == partial
    assert decoder([(0, partial)]).lacking[0] == {1}
    assert decoder([(0, partial), (0, spoiled(good[0], 2))]).file(0) == good[0]
