"""The reply to LAYOUT: only who asks for packs is told of them."""

import pytest

from sheepfs.core.errors import ProtocolError
from storaged.replica.layouts import Layout, decode_layout, encode_layout
from storaged.store.entry import Place
from storaged.store.format import MAX_BASES, SUMS, Sources
from unit.storaged.cold.samples import ID

TABLE = SUMS[1024].pack(*range(100, 1124))
PACKED = Layout(Sources(bytes([1, 2, 3, 0]).ljust(1024, b"\0"), (11, ID, 19)), TABLE)


def test_packs_come_with_their_checksums():
    found = Layout.decode(PACKED.encode(with_packs=True))
    assert found == PACKED
    assert found.packed() == {1: Place(ID, 101)}


def test_for_others_packed_blocks_are_the_objects_own():
    found = decode_layout(PACKED.encode(with_packs=False))
    assert found == Sources(bytes([1, 0, 2, 0]).ljust(1024, b"\0"), (11, 19))


@pytest.mark.parametrize("count", [0, 1, MAX_BASES])
@pytest.mark.parametrize("with_packs", [False, True])
def test_without_packs_the_reply_is_that_of_older_versions(count, with_packs):
    sources = Sources(bytes([count]) * 1024, (11,) * count)
    body = Layout(sources, TABLE).encode(with_packs=with_packs)
    assert body == bytes([count, 0]) + (11).to_bytes(8, "little") * count + sources.sources
    assert Layout.decode(body) == Layout(sources)
    assert Layout.decode(body).packed() == {}


@pytest.mark.parametrize(
    "body",
    [
        b"",
        encode_layout(PACKED.sources),
        encode_layout(Sources(bytes(1024), (11,))) + TABLE,
        encode_layout(Sources(bytes([2]) * 1024, (11,))),
        PACKED.encode(with_packs=True)[:-1],
    ],
    ids=["empty", "no table", "no pack", "no such base", "short"],
)
def test_an_inconsistent_reply_is_refused(body):
    with pytest.raises(ProtocolError):
        Layout.decode(body)


def test_origins_follow_a_layout_and_name_no_other_packs():
    origins = (11, ID, 27, 35, *[0] * 1020)
    wide = PACKED._replace(origins=origins)
    assert Layout.decode(wide.encode(with_packs=True)) == wide
    assert Layout.decode(wide.encode(with_packs=False)).names()[:4] == (11, 0, 27, 35)
    with pytest.raises(ProtocolError):
        Layout.decode(wide._replace(origins=origins[::-1]).encode(with_packs=True))
