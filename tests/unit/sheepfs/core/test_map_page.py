"""Pages of a VDI's map, as every version stores them."""

from __future__ import annotations

import struct
import sys
from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import BLOCK_SIZE, MAX_WIDE_LAYER
from sheepfs.core.map_page import EMPTY_PAGE, format_pages, owned, parse_pages

pages = st.dictionaries(st.integers(0, 2 * 512 - 1), st.integers(1, MAX_WIDE_LAYER)).map(
    lambda owners: [owners.get(index, 0) for index in range(2 * 512)]
)


@given(pages)
def test_a_page_is_512_little_endian_numbers(owners: list[int]) -> None:
    stored = struct.pack("<1024Q", *owners)
    assert list(parse_pages(stored)) == owners
    assert parse_pages(memoryview(stored)) == parse_pages(stored)
    assert format_pages(array("Q", owners)) == stored


def test_a_machine_of_the_other_byte_order_swaps(monkeypatch: pytest.MonkeyPatch) -> None:
    foreign = {"little": "big", "big": "little"}[sys.byteorder]
    monkeypatch.setattr(sys, "byteorder", foreign)
    stored = struct.pack({"little": "<512Q", "big": ">512Q"}[foreign], 7, *[0] * 511)
    owners = parse_pages(stored)
    assert owners[0] == 7
    assert format_pages(owners) == stored
    assert owners[0] == 7


def test_holes_are_left_out() -> None:
    owners = parse_pages(struct.pack("<512Q", 0, 7, *[0] * 509, 9))
    assert list(owned(owners, 1024)) == [(1025, 7), (1535, 9)]
    assert list(owned(parse_pages(EMPTY_PAGE), 0)) == []


@pytest.mark.parametrize(
    "data",
    [
        b"",
        bytes(BLOCK_SIZE - 8),
        bytes(BLOCK_SIZE + 1),
        struct.pack("<512Q", MAX_WIDE_LAYER + 1, *[0] * 511),
    ],
)
def test_what_cannot_be_a_page_is_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        parse_pages(data)
