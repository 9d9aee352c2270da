"""The reader of stored maps."""

from array import array

import pytest

from sheepfs.core.errors import ProtocolError
from sheepfs.core.geometry import MAP_ENTRIES_PER_OBJECT, data_object, index_of, map_object
from sheepfs.core.map_page import format_pages
from sheepfs.core.stored_map import is_named, stored_entries

LAYER, MAPS = 7, 0b101
ENTRIES = {page * 512 + page: 5 for page in range(70)} | {3 * MAP_ENTRIES_PER_OBJECT - 1: 6}


class Source:
    def __init__(self, short=""):
        self.short, self.pages_read = short, []

    async def extents(self, oid):
        filled = {0: (1 << 70) - 1, 2: 1 << 1023}[index_of(oid)]
        return b"" if self.short == "extents" else filled.to_bytes(128, "little")

    async def fetch(self, oid, offset, length):
        self.pages_read.append(length // 4096)
        first = index_of(oid) * MAP_ENTRIES_PER_OBJECT + offset // 8
        data = format_pages(array("Q", (ENTRIES.get(first + i, 0) for i in range(length // 8))))
        return data[:4096] if self.short == "fetch" else data


async def entries(source):
    return [entry async for entry in stored_entries(source, LAYER, MAPS)]


async def test_only_filled_pages_are_read():
    assert await entries(source := Source()) == list(ENTRIES.items())
    assert source.pages_read == [64, 6, 1]


@pytest.mark.parametrize("short", ["extents", "fetch"])
async def test_a_short_answer_is_no_hole(short):
    with pytest.raises(ProtocolError):
        await entries(Source(short))


async def test_single_objects():
    for oid in (data_object(5, 513), data_object(6, max(ENTRIES)), map_object(LAYER, 2)):
        assert await is_named(Source(), LAYER, MAPS, oid)
    absent = data_object(LAYER, MAP_ENTRIES_PER_OBJECT)
    for oid in (data_object(6, 513), absent, map_object(LAYER, 1), map_object(5, 0)):
        assert not await is_named(Source(), LAYER, MAPS, oid)


async def test_an_impossible_layer_is_an_error_for_every_reader(monkeypatch):
    monkeypatch.setitem(ENTRIES, 513, 1 << 60)
    with pytest.raises(ProtocolError):
        await entries(Source())
    with pytest.raises(ProtocolError):
        await is_named(Source(), LAYER, MAPS, data_object(5, 513))
