"""Rescuing objects whose blocks lie in packs."""

from __future__ import annotations

from array import array
from itertools import combinations

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepctl.offline import rescue_image
from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.cold.shards import ShardName
from storaged.offline import pack_decoding
from storaged.offline.storedmap import StoredMap
from unit.storaged.cold.samples import image, noise, text
from unit.storaged.offline.engines import ENGINES, Node
from unit.storaged.offline.packed_directories import BASE, FROZEN, OTHER_PACK, PACK, PG, put_shards
from unit.storaged.offline.rescuing import rescued_bytes, salvage_of
from unit.storaged.store.helpers import put

BLOCKS = {number: noise(number) for number in range(24)}
"""Stored raw: as 2+1, blocks 0 to 3 are the first pages of slot 0, and 4 to 7 those of slot 1."""
HEADER = 3 * BLOCK_SIZE


@pytest.fixture(params=ENGINES)
def engine(request):
    return request.param


class Nodes:
    """Node 0 has the object, and node i + 1 has shard i."""

    def __init__(self, engine, code="2+1", blocks=BLOCKS):
        self.disks = [FaultyDisk() for _ in range(1 + sum(map(int, code.split("+"))))]
        self.nodes = [Node(engine, disk=disk) for disk in self.disks]
        self.stores = [node.store for node in self.nodes]
        put_shards(self.stores[1:], blocks, code)
        self.nodes[0].put(BASE, blocks, 1)
        self.nodes[0].adopt(BASE, blocks, PACK)

    def rot(self, slot, offset):
        self.disks[slot + 1].rot(ShardName(PG, PACK, slot).path, offset)

    def rescue(self, *nodes):
        return salvage_of([self.disks[n] for n in nodes] or self.disks).object(BASE)


@pytest.mark.parametrize("code", ["1+2", "2+1", "3+2"])
def test_any_k_shards_give_the_object(engine, code):
    blocks = BLOCKS | {number: text(number) for number in (2, 30, 31, 41, 1023)}
    own, *others = Nodes(engine, code, blocks).disks
    expected = image(blocks)[0]
    for some in combinations(others, int(code[0])):
        assert rescued_bytes([own, *some, FaultyDisk()], BASE) == expected


def test_too_few_shards_give_what_they_have_and_say_what_is_needed(engine):
    nodes = Nodes(engine)
    found = nodes.rescue(0, 1)
    assert found.blocks == {n: data for n, data in BLOCKS.items() if n % 8 < 4}
    assert found.lost == [n for n in BLOCKS if n % 8 >= 4]
    reason = f"pack {PACK:016x}: 1 shard found, 2 of 3 needed"
    assert (found.undecoded, found.problems) == (dict.fromkeys(found.lost, reason), [])
    with pytest.raises(CorruptError, match="no shard found"):
        rescued_bytes(nodes.disks[:1], BASE)
    with pytest.raises(ObjectNotFoundError):
        rescued_bytes(nodes.disks[1:], BASE)


@pytest.mark.parametrize(("exact", "count"), [(1, 10), (0, 1)])
def test_the_holes_of_an_absent_shard_are_folded_if_too_many(
    engine, tmp_path, monkeypatch, exact, count
):
    monkeypatch.setattr(rescue_image, "EXACT_RANGES", exact)
    salvage = salvage_of(Nodes(engine, blocks={n: text(n) for n in range(80)}).disks[:2])
    result = rescue_image.Rescued("vm1", 0, "", OBJECT_SIZE)
    vdi_map = StoredMap(0, pages={0: array("Q", [FROZEN] + [0] * 511)})
    with (tmp_path / "out").open("wb") as file:
        rescue_image.write_image(salvage, vdi_map, file.fileno(), result, lambda _: None)
    assert len(result.missing) == count
    (row,) = rescue_image.folded(result.missing)
    assert (row.start, row.end, row.size) == (4 * BLOCK_SIZE, 80 * BLOCK_SIZE, 40 * BLOCK_SIZE)


def test_shards_cover_each_others_damaged_pages(engine):
    nodes = Nodes(engine)
    for slot in range(3):
        nodes.rot(slot, HEADER + slot * BLOCK_SIZE)
    found = nodes.rescue()
    assert (found.blocks, found.lost, len(found.problems)) == (BLOCKS, [], 3)
    nodes.rot(2, HEADER)
    found = nodes.rescue()
    assert found.lost == [0]
    assert found.undecoded[0].endswith(
        "3 shards found, but fewer than the 2 needed are intact here"
    )


def test_a_former_nodes_leftover_covers_damage_in_the_same_slot(engine):
    nodes, former = Nodes(engine), Nodes(engine)
    nodes.rot(0, HEADER)
    former.rot(0, HEADER + BLOCK_SIZE)
    assert rescued_bytes([*nodes.disks[:3], former.disks[1]], BASE) == image(BLOCKS)[0]


def test_a_shard_without_its_header_is_checked_by_anothers(engine):
    nodes = Nodes(engine)
    nodes.rot(0, 100)
    found = nodes.rescue(0, 1, 3)
    assert (found.blocks, len(found.problems)) == (BLOCKS, 1)
    assert nodes.rescue(0, 1).undecoded[0].endswith("1 shard found, but no readable header")


def test_copies_with_other_packs_or_none_complement_each_other(engine, monkeypatch):
    nodes = Nodes(engine)
    some = {n: BLOCKS[n] for n in range(4, 16)}
    put_shards(nodes.stores[1:3], some, "1+1", OTHER_PACK)
    nodes.nodes[1].put(BASE, BLOCKS, 1)
    nodes.nodes[1].adopt(BASE, some, OTHER_PACK)
    nodes.nodes[1].rot(BASE, 0)
    decoded = []
    derive = pack_decoding.PageDecoder.derive
    monkeypatch.setattr(pack_decoding.PageDecoder, "derive", lambda *s: decoded.append(derive(*s)))
    found = nodes.rescue(0, 1)
    assert (found.blocks, found.lost, len(decoded)) == (BLOCKS, [], 2)


def test_an_outdated_copys_pack_does_not_replace_a_newer_block(engine):
    nodes = Nodes(engine)
    nodes.nodes[1].put(BASE, BLOCKS | {5: text(5)}, 2)
    for block in (5, 6):
        nodes.nodes[1].rot(BASE, block)
    nodes.stores[1].close()
    found = nodes.rescue()
    assert (found.lost, found.undecoded, found.blocks[6]) == ([5], {}, BLOCKS[6])


def test_a_pack_with_other_data_than_the_table_is_damage(engine):
    nodes = Nodes(engine)
    put_shards(nodes.stores[1:], BLOCKS | {7: text(7)}, "2+1", OTHER_PACK)
    nodes.nodes[0].adopt(BASE, BLOCKS, OTHER_PACK)
    nodes.stores[0].close()
    found = nodes.rescue()
    assert (found.lost, found.unverified, len(found.problems)) == ([7], [], 1)
    assert "other data" in found.undecoded[7]


@pytest.mark.parametrize("engine", ["files"])
def test_a_suspects_packed_block_with_another_checksum_is_doubtful_or_lost(engine):
    nodes = Nodes(engine)
    store = nodes.stores[0]
    put(store, BASE, 5 * BLOCK_SIZE, text(5))
    # As when power fails in a flush: the table is new, and the source is still the pack.
    entry = store.get(BASE)
    store.directory.files.write_meta(entry, entry.file)
    found = nodes.rescue()
    assert (found.unverified, found.lost, found.blocks) == ([5], [], BLOCKS)
    found = nodes.rescue(0)
    assert (found.unverified, found.lost) == ([], list(BLOCKS))
