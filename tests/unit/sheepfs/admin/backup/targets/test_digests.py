"""Points have the digests of their sources, and increments send again what the target has lost."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from random import Random

import pytest

from fakes.memory_objects import MemoryObjects
from sheepfs.admin.backup.targets.inventory import Inventory
from sheepfs.admin.backup.targets.points import Point, newest, oldest_first
from sheepfs.admin.backup.targets.reading import read_point
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.source import Source
from sheepfs.admin.backup.targets.store import DamagedError, DeniedError
from sheepfs.admin.backup.targets.verifying import verify, verify_share
from sheepfs.admin.backup.targets.writing import Base, BaseLostError, write_point
from sheepfs.admin.transfer import digests
from sheepfs.core.geometry import data_object, is_map_object, make_layer
from sheepfs.core.withheld import WITHHELD_HOLE
from unit.sheepfs.admin.backup.targets.in_memory import (
    BLOCK,
    ZEROS,
    Blocks,
    MemoryStore,
    back_up,
    restored,
)

GIB = 1 << 30
PAGE = GIB // BLOCK
A, B = b"a" * BLOCK, b"b" * BLOCK
DRAFT = Point("", "vm.raw", "t", 0.0, 0, 3, "c", 2, 3, "c/2/3")


class Disk:
    """A terabyte of stored objects, a model of its blocks, and its chain of points."""

    def __init__(self) -> None:
        self.repository = Repository(MemoryStore(), Key.generate())
        self.stored = self.repository.store.objects
        self.objects, self.owners, self.model = MemoryObjects(), {}, Blocks(1 << 40)
        self.layers = (make_layer(serial, 2, 3) for serial in count(2))
        self.last: Base | None = None

    def write(self, blocks: dict[int, bytes], size: int | None = None):
        before, layer = self.model.blocks, next(self.layers)
        self.model = self.model.resized(self.model.size if size is None else size).changed(blocks)
        for index in {number // 1024 for number, _ in before.items() ^ self.model.blocks.items()}:
            self.owners[index] = layer
            inside = {n % 1024: data for n, data in self.model.blocks.items() if n // 1024 == index}
            self.objects.objects[data_object(layer, index)] = inside
        return self.objects.image(self.model.size, layer, self.owners)

    async def back_up(self, blocks, size=None, noted=None) -> Point:
        image, base = self.write(blocks, size), self.last
        source = Source(self.repository, image)
        if base:
            damage = await Inventory(self.repository).damage(base.point)
            noted = base.point.digest if noted is None else noted
            base = await source.build_on(base, noted, damage, 0.0)
        draft = replace(DRAFT, id=(await self.repository.listing()).next_id(), size=image.size)
        point = await write_point(
            self.repository, draft, source, base, digests=lambda: source.digests
        )
        assert await restored(self.repository, point) == self.model.blocks
        self.last = Base(point, image)
        return point

    def flip(self, name: str) -> None:
        self.stored[name] = self.stored[name][:-1] + bytes([self.stored[name][-1] ^ 1])


@pytest.fixture
def disk() -> Disk:
    return Disk()


def hundred(first: int, data: bytes = A) -> dict[int, bytes]:
    """Too many blocks for compaction to send them again."""
    return dict.fromkeys(range(first, first + 100), data)


async def test_golden_digests(disk) -> None:
    point = await disk.back_up({0: A, 1025: A, PAGE: B}, GIB + 700)
    assert point.encode().partition(b'"digests": ')[2] == (
        b'{"0": 1591697487213707335, "1": 13024229471089116925}, "born": 0.0, "is_latest": false,'
        b' "continues": ""}'
    )


async def test_all_ways_to_a_digest_agree(disk) -> None:
    random, before = Random(1), None

    def near_a_border() -> int:
        return max(0, random.choice((0, 1024, 8192, PAGE, 40 * PAGE)) + random.randrange(-3, 3))

    for turn in range(16):
        size = (64 * GIB, None, near_a_border() * BLOCK + random.choice((0, 700)))[turn % 3]
        blocks = {near_a_border(): random.choice((A, B, ZEROS)) for _ in range(12)}
        point = await disk.back_up(blocks, size)
        assert digests.total(await digests.scan(disk.last.image)) == point.digest
        if before:
            change = digests.total(await digests.scan(disk.last.image, before.image))
            assert int(change, 16) == int(point.digest, 16) ^ int(before.point.digest, 16)
        before = disk.last
    assert (await verify(disk.repository)).damaged == ()


async def test_an_increment_asks_for_what_changed_and_for_one_page(disk) -> None:
    await disk.back_up({page * 100 * PAGE + n * 1024: A for page in range(10) for n in range(3)})
    disk.objects.asked.clear()
    await disk.back_up({950 * PAGE: B})
    assert (disk.objects.asked["sums data"], disk.objects.asked["fetch data"]) == (1 + 3, 1)


@pytest.mark.parametrize("entry", [1, WITHHELD_HOLE | 7])
async def test_a_placeholder_of_one_replica_is_no_checksum(disk, entry: int) -> None:
    sums = disk.objects.sums

    async def doubtful(oid):
        return entry.to_bytes(8, "little") + (await sums(oid))[8:]

    disk.objects.sums = doubtful
    await disk.back_up(hundred(0))
    await disk.back_up({0: B})


@pytest.mark.parametrize("found_by", ["its digest", "the audit", "reading it back"])
async def test_a_base_with_other_contents_is_not_built_on(disk, found_by: str) -> None:
    first = await disk.back_up(hundred(0) | hundred(PAGE))
    if found_by == "reading it back":
        first = replace(first, digests=None)
    disk.last = Base(first, disk.write({1: B, 2: ZEROS}))
    point = await disk.back_up({2 * PAGE: B}, noted="0" * 16 if found_by == "its digest" else None)
    assert point.pages == {0: point.id, 1: first.id, 2: point.id}


async def test_a_base_that_the_cluster_has_lost_stops_no_backup(disk) -> None:
    await disk.back_up(hundred(0))
    del disk.objects.objects[data_object(disk.owners[0], 0)]
    point = await disk.back_up({0: B, 1: ZEROS})
    disk.last = Base(point, disk.write({}))
    for oid in list(filter(is_map_object, disk.objects.objects)):
        del disk.objects.objects[oid]
    with pytest.raises(BaseLostError):
        await disk.back_up({})


async def test_authentic_data_that_is_not_the_source_is_damage(disk) -> None:
    right, repository = await disk.back_up({0: A}), disk.repository
    draft = replace(right, id=(await repository.listing()).next_id())
    other = Blocks(right.size, {0: B})
    wrong = await write_point(repository, draft, other, None, digests=lambda: right.digests)
    assert [each.id for each in (await verify(repository)).damaged] == [wrong.id]
    with pytest.raises(DamagedError, match="digest of its source"):
        await restored(repository, wrong)
    disk.last = Base(wrong, disk.last.image)
    await disk.back_up({})


@pytest.mark.parametrize("kind", ["pack", "page"])
@pytest.mark.parametrize("how", ["missing", "cut", "verify", "share", "restore"])
async def test_the_next_backup_sends_again_what_is_damaged(disk, kind: str, how: str) -> None:
    first = await disk.back_up(hundred(0) | hundred(PAGE))
    second = await disk.back_up(hundred(50, B))
    name = f"data/{second.id}/{kind}-0"
    disk.flip(name)
    if how == "missing":
        del disk.stored[name]
    elif how == "cut":
        disk.stored[name] = disk.stored[name][:-1]
    elif how == "verify":
        await verify(disk.repository)
    elif how == "share":
        await verify_share(disk.repository, [first, second], 99, "")
    else:
        with pytest.raises(DamagedError):
            await restored(disk.repository, second)
    assert (await disk.back_up({})).pages[1] == first.id
    assert (await disk.back_up({})).stored == 0
    assert [each.id for each in (await verify(disk.repository)).damaged] == [second.id]


async def test_marks_need_the_right_to_put_and_go_with_the_damage(disk, monkeypatch) -> None:
    def refuse(name, data):
        raise DeniedError("read only")

    point, before = await disk.back_up({0: A}), dict(disk.stored)
    disk.flip(name := f"data/{point.id}/pack-0")
    with monkeypatch.context() as patch:
        patch.setattr(disk.repository.store, "put", refuse)
        assert not (await verify(disk.repository)).is_recorded
        with pytest.raises(DamagedError, match=name):
            await verify_share(disk.repository, [point], 1, "")
    assert (await verify(disk.repository)).is_recorded
    assert await Inventory(disk.repository).marked() == {name}
    disk.flip(name)
    await verify(disk.repository)
    assert disk.stored == before


async def test_shares_take_turns_until_each_piece_was_read(disk) -> None:
    image, repository = Blocks(2 * GIB, dict.fromkeys((0, 8192, PAGE), A)), disk.repository
    points = [(await back_up(repository, image, vdi=vdi)).point for vdi in (10, 9, 9)]
    read, piece, after = [], repository.piece, ""
    repository.piece = lambda *which: read.append(which) or piece(*which)
    for turn in range(1, 10):
        after = await verify_share(repository, points, 0.001, after)
        assert len(read) == len(set(read)) == turn
    assert after == ""


async def test_a_restore_past_damage_names_it_and_shows_no_older_data(disk) -> None:
    first = await disk.back_up(hundred(0) | {PAGE: A, 2 * PAGE: A})
    second = await disk.back_up({5: B, 6: B})
    disk.flip(f"data/{second.id}/pack-0")
    del disk.stored[f"data/{first.id}/page-1"]
    written, skipped = {}, []

    async def write(offset, data):
        written[offset // BLOCK] = data

    await read_point(disk.repository, second, write, skipped=skipped)
    assert skipped == [(5 * BLOCK, 7 * BLOCK), (GIB, 2 * GIB)]
    assert written == {0: A * 5, 7: A * 93, 2 * PAGE: A}


def test_points_keep_their_order_and_their_disks_when_ids_repeat() -> None:
    first = replace(DRAFT, id="1", snapshot=20, created=5.0, born=1.0)
    late = replace(first, id="2", snapshot=6, created=4.0)
    assert oldest_first([first, late]) == [late, first]
    for again in (replace(late, created=6.0), replace(late, is_latest=True)):
        assert oldest_first([again, first]) == [first, again]
    old, other = replace(DRAFT, id="0", name="renamed"), replace(late, name="other", born=2.0)
    assert newest([old, first, other]) == {"vm.raw": first, "other": other}
