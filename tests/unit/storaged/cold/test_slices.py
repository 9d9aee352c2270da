"""Slices: a few chunks are read from their data shard, or from any k others."""

from itertools import combinations

import pytest

from sheepfs.core.errors import ProtocolError
from storaged.cold import galois
from storaged.cold.pack_format import CHUNK_BLOCKS, CHUNKS, decode_header
from storaged.cold.slices import (
    NO_DATA,
    Slice,
    Span,
    block_in,
    blocks_in,
    place_of_block,
    reconstruct,
)
from unit.storaged.cold.samples import MIXED, opened, packed


def slices(pack, payloads, span):
    start, end = span.extent(pack)
    replies = (Slice.of(pack, span, bytes(payload[start:end])).encode() for payload in payloads)
    return [Slice.decode(span, reply) for reply in replies]


@pytest.mark.parametrize("code", ["1+2", "2+1", "3+2"])
@pytest.mark.parametrize(("first", "end"), [(0, CHUNKS), (0, 1), (1, 3), (5, 9), (255, 256)])
def test_any_k_shards_give_the_blocks_of_a_span(code, first, end):
    pack, payloads = opened(packed(code=code))
    k = pack.code.data
    for slot in range(k):
        span = Span(slot, first, end)
        chunks = range(first, end)
        wanted = {
            i: block
            for i, block in MIXED.items()
            if i // CHUNK_BLOCKS in chunks and i // CHUNK_BLOCKS % k == slot
        }
        found = dict(enumerate(slices(pack, payloads, span)))
        assert blocks_in(pack.code, span, found.pop(slot)) == wanted
        for others in combinations(found.items(), k):
            rebuilt = reconstruct(pack.code, span, dict(others), galois.multiply)
            assert blocks_in(pack.code, span, rebuilt) == wanted


def test_a_damaged_or_missing_chunk_is_left_out_and_the_others_stay():
    pack, payloads = opened(packed())
    found = slices(pack, payloads, span := Span(0))[0]
    damaged = found._replace(data=bytes([found.data[0] ^ 1]) + found.data[1:])
    assert blocks_in(pack.code, span, damaged).keys() == {8, 9}
    short = found._replace(data=found.data[: pack.lengths[0]])
    assert blocks_in(pack.code, span, short).keys() == {0, 1, 3}


def test_checksums_come_without_data():
    pack, payloads = opened(packed())
    assert set(slices(pack, payloads, Span(NO_DATA))) == {Slice(pack.lengths, pack.sums, b"")}


def test_a_short_reply_is_refused():
    with pytest.raises(ProtocolError):
        Slice.decode(Span(0, 0, 1), bytes(33))


@pytest.mark.parametrize("code", ["1+2", "2+1", "3+2"])
def test_a_single_block_is_read_from_its_data_shard_alone(code):
    files = packed(code=code)
    pack, found = opened(files)[0], {}
    headers = [decode_header(pack.origin.cluster, pack.id, *each) for each in enumerate(files)]
    for number in range(1030):
        slot = number // CHUNK_BLOCKS % pack.code.data if pack.code.data > 1 else number % 2
        if place := place_of_block(headers[slot], number):
            stored = files[slot][place[1] :][: place[0]]
            found[number] = block_in(stored, place)
            assert block_in(bytes([stored[0] ^ 1]) + stored[1:], place) is None
    assert found == MIXED
