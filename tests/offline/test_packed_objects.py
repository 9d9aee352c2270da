"""Rescuing objects whose blocks lie in packs."""

from __future__ import annotations

from array import array
from itertools import combinations

import pytest
from cold.samples import image, noise, text
from store.helpers import open_store, put

from fakes.faulty_disk import FaultyDisk
from offline.packed_directories import BASE, FROZEN, OTHER_PACK, PACK, PG, adopt, put_shards, write
from offline.rescuing import rescued_bytes, salvage_of
from sheepctl.offline import rescue_image
from sheepfs.core.errors import CorruptError, ObjectNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.cold.shards import ShardName
from storaged.offline import pack_decoding
from storaged.offline.storedmap import StoredMap

BLOCKS = {number: noise(number) for number in range(24)}
"""Stored raw: as 2+1, blocks 0 to 3 are the first pages of slot 0, and 4 to 7 those of slot 1."""
HEADER = 3 * BLOCK_SIZE


class Nodes:
    """Node 0 has the object, and node i + 1 has shard i."""

    def __init__(self, code="2+1", blocks=BLOCKS):
        self.disks = [FaultyDisk() for _ in range(1 + sum(map(int, code.split("+"))))]
        self.stores = [open_store(disk) for disk in self.disks]
        put_shards(self.stores[1:], blocks, code)
        write(self.stores[0], BASE, blocks, 1)
        adopt(self.stores[0], [BASE], blocks)

    def rot(self, slot, offset):
        self.disks[slot + 1].rot(ShardName(PG, PACK, slot).path, offset)

    def rescue(self, *nodes):
        return salvage_of([self.disks[n] for n in nodes] or self.disks).object(BASE)


@pytest.mark.parametrize("code", ["1+2", "2+1", "3+2"])
def test_any_k_shards_give_the_object(code):
    blocks = BLOCKS | {number: text(number) for number in (2, 30, 31, 41, 1023)}
    own, *others = Nodes(code, blocks).disks
    expected = image(blocks)[0]
    for some in combinations(others, int(code[0])):
        assert rescued_bytes([own, *some, FaultyDisk()], BASE) == expected


def test_too_few_shards_give_what_they_have_and_say_what_is_needed():
    nodes = Nodes()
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
def test_the_holes_of_an_absent_shard_are_folded_if_too_many(tmp_path, monkeypatch, exact, count):
    monkeypatch.setattr(rescue_image, "EXACT_RANGES", exact)
    salvage = salvage_of(Nodes(blocks={n: text(n) for n in range(80)}).disks[:2])
    result = rescue_image.Rescued("vm1", 0, "", OBJECT_SIZE)
    vdi_map = StoredMap(0, pages={0: array("Q", [FROZEN] + [0] * 511)})
    with (tmp_path / "out").open("wb") as file:
        rescue_image.write_image(salvage, vdi_map, file.fileno(), result, lambda _: None)
    assert len(result.missing) == count
    (row,) = rescue_image.folded(result.missing)
    assert (row.start, row.end, row.size) == (4 * BLOCK_SIZE, 80 * BLOCK_SIZE, 40 * BLOCK_SIZE)


def test_shards_cover_each_others_damaged_pages():
    nodes = Nodes()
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


def test_a_former_nodes_leftover_covers_damage_in_the_same_slot():
    nodes, former = Nodes(), Nodes()
    nodes.rot(0, HEADER)
    former.rot(0, HEADER + BLOCK_SIZE)
    assert rescued_bytes([*nodes.disks[:3], former.disks[1]], BASE) == image(BLOCKS)[0]


def test_a_shard_without_its_header_is_checked_by_anothers():
    nodes = Nodes()
    nodes.rot(0, 100)
    found = nodes.rescue(0, 1, 3)
    assert (found.blocks, len(found.problems)) == (BLOCKS, 1)
    assert nodes.rescue(0, 1).undecoded[0].endswith("1 shard found, but no readable header")


def test_copies_with_other_packs_or_none_complement_each_other(monkeypatch):
    nodes = Nodes()
    some = {n: BLOCKS[n] for n in range(4, 16)}
    put_shards(nodes.stores[1:3], some, "1+1", OTHER_PACK)
    write(nodes.stores[1], BASE, BLOCKS, 1)
    adopt(nodes.stores[1], [BASE], some, OTHER_PACK)
    nodes.disks[1].rot(nodes.stores[1].get(BASE).path, 0)
    decoded = []
    derive = pack_decoding.PageDecoder.derive
    monkeypatch.setattr(pack_decoding.PageDecoder, "derive", lambda *s: decoded.append(derive(*s)))
    found = nodes.rescue(0, 1)
    assert (found.blocks, found.lost, len(decoded)) == (BLOCKS, [], 2)


def test_an_outdated_copys_pack_does_not_replace_a_newer_block():
    nodes = Nodes()
    write(nodes.stores[1], BASE, BLOCKS | {5: text(5)}, 2)
    nodes.stores[1].close()
    for block in (5, 6):
        nodes.disks[1].rot(nodes.stores[0].get(BASE).path, block * BLOCK_SIZE)
    found = nodes.rescue()
    assert (found.lost, found.undecoded, found.blocks[6]) == ([5], {}, BLOCKS[6])


def test_a_pack_with_other_data_than_the_table_is_damage():
    nodes = Nodes()
    put_shards(nodes.stores[1:], BLOCKS | {7: text(7)}, "2+1", OTHER_PACK)
    adopt(nodes.stores[0], [BASE], BLOCKS, OTHER_PACK)
    nodes.stores[0].close()
    found = nodes.rescue()
    assert (found.lost, found.unverified, len(found.problems)) == ([7], [], 1)
    assert "other data" in found.undecoded[7]


def test_a_suspects_packed_block_with_another_checksum_is_doubtful_or_lost():
    nodes = Nodes()
    store = nodes.stores[0]
    put(store, BASE, 5 * BLOCK_SIZE, text(5))
    # As when power fails in a flush: the table is new, and the source is still the pack.
    entry = store.get(BASE)
    store.directory.files.write_meta(entry, entry.file)
    found = nodes.rescue()
    assert (found.unverified, found.lost, found.blocks) == ([5], [], BLOCKS)
    found = nodes.rescue(0)
    assert (found.unverified, found.lost) == ([], list(BLOCKS))
