"""What a mounted target reads and fetches, without a kernel."""

import json
from dataclasses import replace
from functools import partial
from itertools import count, product
from random import Random

import pytest
import trio

from e2e.soak import slow
from fakes.waiting import wait_until
from sheepfs.admin.backup.targets import catalogue, index
from sheepfs.admin.backup.targets.fetch_cache import REQUESTS_IN_FLIGHT, RETRY_AFTER_S, FetchCache
from sheepfs.admin.backup.targets.point_tree import PointTree
from sheepfs.admin.backup.targets.random_access import PointReader
from sheepfs.admin.backup.targets.repository import Repository, page_name
from sheepfs.admin.backup.targets.sealing import Key
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.core.errors import SheepError, UnreachableError
from unit.sheepfs.admin.backup.targets.in_memory import BLOCK, Blocks, MemoryStore, back_up

MIB = 1 << 20
TIMEOUT_S = 60
DATA = b"x" * BLOCK


@pytest.fixture
async def repository():
    return Repository(MemoryStore(), Key.generate())


@pytest.fixture
async def cache(nursery):
    return FetchCache(nursery, 64 * MIB, TIMEOUT_S)


async def tree_of(repository, cache):
    listing = await repository.listing()
    disks = await catalogue.disk_names(repository, listing)
    return PointTree(repository, cache, listing.finished, disks)


async def test_any_range_of_any_point_is_that_of_its_disk(repository, cache):
    random, size, base = Random(0), (1 << 40) + 700, None
    borders = (0, index.SEGMENT_BYTES, index.PAGE_BYTES, size)
    image = Blocks(size)

    def near_a_border():
        return max(0, random.choice(borders) + random.randrange(-8 * BLOCK, 8 * BLOCK))

    for _ in range(4):
        written = {near_a_border() // BLOCK: random.randbytes(BLOCK) for _ in range(20)}
        zeroed = {near_a_border() // BLOCK: bytes(BLOCK) for _ in range(5)}
        image = image.changed(written | zeroed)
        base = await back_up(repository, image, base)
        reader = PointReader(repository, cache, base.point)
        for _ in range(60):
            offset, length = near_a_border(), random.randrange(12 * BLOCK)
            start, end = offset - offset % BLOCK, min(offset + length, size)
            expected = (await image.read(start, max(end - start, 0)))[offset - start :]
            assert bytes(await reader.read(offset, length)) == expected


async def test_seeks_find_the_data_and_holes_of_any_point(repository, cache):
    random, size, base = Random(0), (1 << 40) + 700, None
    borders = (0, index.SEGMENT_BYTES, index.PAGE_BYTES, 5 * index.PAGE_BYTES, size)
    near = [at // BLOCK + n for at in borders for n in range(-3, 4) if at + n >= 0]
    image = Blocks(size)
    for share_of_data in (0.5, 1, 0.5, 0.1, 0):
        blocks = {n: DATA if random.random() < share_of_data else bytes(BLOCK) for n in near}
        image = image.changed(blocks)
        base = await back_up(repository, image, base)
        reader = PointReader(repository, cache, base.point)
        for block, within in product(near, (0, 700)):
            offset = block * BLOCK + within
            data = min((max(offset, n * BLOCK) for n in image.blocks if n >= block), default=None)
            hole = next(max(offset, n * BLOCK) for n in count(block) if n not in image.blocks)
            expected = (data, min(hole, size)) if offset < size else (None, None)
            assert (await reader.seek_data(offset), await reader.seek_hole(offset)) == expected


async def test_a_seek_in_a_full_disk_fetches_only_two_pages(repository, cache):
    blocks = {number * index.PAGE_BYTES // BLOCK: DATA for number in range(4)}
    point, _ = await back_up(repository, Blocks(1 << 40, blocks))
    pieces = (await repository.page(point, 0))[0].pieces
    full = index.Segment(pieces, bytearray([1]) * index.SEGMENT_BLOCKS)
    page = index.encode_page(dict.fromkeys(range(index.PAGE_SEGMENTS), full))
    for number in point.pages:
        await repository.put_sealed(page_name(point.id, number), page)
    reader = PointReader(repository, cache, point)
    repository.store.read.clear()
    end = await reader.seek_hole(0)
    assert len(repository.store.read) == 2
    assert await reader.seek_data(end) == end
    assert await reader.seek_hole(end) == 4 * index.PAGE_BYTES


async def test_a_page_that_cannot_be_read_is_no_hole(repository, cache):
    start = index.PAGE_BYTES
    point, _ = await back_up(repository, Blocks(1 << 40, {start // BLOCK + 5: DATA}))
    repository.store.delete([page_name(point.id, 1)])
    reader = PointReader(repository, cache, point)
    assert (await reader.seek_data(0), await reader.seek_hole(start)) == (start, 2 * start)


async def test_a_read_fetches_only_its_page_and_piece_and_only_once(repository, cache):
    first = await back_up(repository, Blocks(1 << 40, {0: DATA, index.SEGMENT_BLOCKS: DATA}))
    second = await back_up(repository, first.image, first)
    readers = [PointReader(repository, cache, each.point) for each in (first, second)]
    repository.store.read.clear()
    assert bytes(await readers[0].read(1 << 39, MIB)) == bytes(MIB)
    assert not repository.store.read
    async with trio.open_nursery() as nursery:
        for reader in readers * 3:
            nursery.start_soon(reader.read, 0, MIB)
    await readers[1].read(0, MIB)
    assert len(repository.store.read) == 2


async def test_a_sequential_read_fetches_ahead_also_beside_other_reads(repository, cache):
    point, _ = await back_up(repository, Blocks(1 << 40, {7 * MIB // BLOCK: DATA}))
    reader = PointReader(repository, cache, point)
    repository.store.read.clear()
    for offset in range(0, 5 * MIB, MIB):
        await reader.read(offset, MIB)
        await reader.read(1 << 39, BLOCK)
    await wait_until(lambda: len(repository.store.read) == 2)


@pytest.mark.parametrize(("block", "owner"), [(0, 1), (2, 1), (1, 2)])
async def test_an_index_that_names_what_is_not_there_gives_no_data(repository, cache, block, owner):
    point, _ = await back_up(repository, Blocks(MIB, {1: DATA, 3: DATA}))
    page = await repository.page(point, 0)
    page[0].owners[block] = owner
    await repository.put_sealed(page_name(point.id, 0), index.encode_page(page))
    with pytest.raises(DamagedError):
        await PointReader(repository, cache, point).read(block * BLOCK, BLOCK)


async def test_the_cache_keeps_to_its_size_and_drops_what_is_not_used(cache):
    requests = []

    async def request(key):
        requests.append(key)
        return 20 * MIB

    for key in "abacadaeab":
        await cache.wait(cache.start(key, partial(request, key), int))
        assert cache.used_bytes <= cache.limit_bytes
    assert "".join(requests) == "abcdeb"


async def test_a_hung_target_fails_all_reads_in_one_timeout_and_may_return(autojump_clock, cache):
    is_back, requests = trio.Event(), []

    async def request():
        requests.append(None)
        await is_back.wait()
        return DATA

    for key in [0, *range(50)]:
        with pytest.raises(UnreachableError, match="not answered within 60 s"):
            await cache.wait(cache.start(key, request, len))
    assert trio.current_time() == TIMEOUT_S
    await trio.sleep(TIMEOUT_S + 2 * RETRY_AFTER_S)
    assert len(requests) == REQUESTS_IN_FLIGHT
    is_back.set()
    await trio.sleep(1)
    for key in range(50):
        assert await cache.wait(cache.start(key, request, len)) == DATA


async def test_one_hung_request_fails_no_other(autojump_clock, cache, nursery):
    async def request():
        await trio.sleep(1)
        return DATA

    nursery.start_soon(cache.uncached, request)
    with pytest.raises(UnreachableError):
        await cache.uncached(trio.sleep_forever)
    assert await cache.uncached(request) == DATA


async def test_an_unexpected_error_fails_only_its_request(cache):
    async def request():
        raise MemoryError

    with pytest.raises(SheepError, match="unexpected MemoryError"):
        await cache.uncached(request)


async def test_a_disk_keeps_its_points_from_before_they_told_its_birth(repository, cache):
    await back_up(repository, Blocks(MIB), name="old.raw")
    await back_up(repository, Blocks(MIB), name="new.raw", born=1.0)
    (folder,) = (await tree_of(repository, cache)).root.folders.values()
    assert (folder.name, folder.count()) == ("new", 2)


async def test_every_point_gets_a_file_whatever_its_names(repository, cache):
    for vdi, name in enumerate(("a.raw", "a.raw", "a/b.raw", "../a.raw", "..raw")):
        await back_up(repository, Blocks(MIB), name=name, vdi=vdi, tag="x/y")
    tree = await tree_of(repository, cache)
    assert {name: each.count() for name, each in tree.root.folders.items()} == {
        "a": 3,
        "unnamed": 2,
    }
    folder = tree.root.folders["a"]
    first, _ = await tree.entries(folder, 1)
    assert first.name == f"{first.point_id}@unnamed.raw"
    assert await tree.find(folder, first.name) == first
    assert await tree.find(tree.root, f"{first.point_id}.raw") == first
    assert not await tree.find(folder, f"{first.point_id}@other.raw")
    assert not await tree.find(folder.folders["b"], first.name)


@pytest.mark.parametrize(
    ("disk", "suffix"), [("a.qcow2", ".qcow2"), ("a.qcow2.raw", ".raw"), ("a.img", ".raw")]
)
async def test_only_its_disks_name_makes_a_point_qcow2(repository, cache, disk, suffix):
    header = b"QFI\xfb\0\0\0\3".ljust(BLOCK, b"\0")
    point, _ = await back_up(repository, Blocks(MIB, {0: header}), name=disk, tag="v1.2")
    tree = await tree_of(repository, cache)
    (folder,) = tree.root.folders.values()
    (file,) = await tree.entries(folder, 0)
    assert file.name == f"{point.id}@v1.2{suffix}"
    for parent, stem in ((folder, f"{point.id}@v1.2"), (tree.root, point.id)):
        found = {end for end in (".raw", ".qcow2", "") if await tree.find(parent, stem + end)}
        assert found == {suffix, ".raw"}


@slow
async def test_of_thousands_of_points_only_the_manifests_in_use_are_read(repository, cache):
    first, _ = await back_up(repository, Blocks(1 << 40, {0: DATA}))
    points = {first.id: 1} | {f"{number:08}-00000000": number for number in range(2, 3001)}
    for point_id, number in list(points.items())[1:]:
        point = replace(first, id=point_id, snapshot=number, identity=f"c/2/{number}")
        repository.store.put(f"backups/{point_id}.start", b"")
        repository.store.put(repository.manifest_name(point_id, point.identity), b"never read")
        if number in (1500, 3000):
            await repository.commit(point)
    entry = catalogue.Entry("c", 2, 0.0, points, "renamed.raw")
    stored = json.dumps({"format": 1, "cluster": "c", "disks": [entry._asdict()]})
    name = f"{catalogue.CATALOGUES}{repository.key.fingerprint('c')}.00000001-00000000"
    await repository.put_sealed(name, stored.encode())
    repository.store.read.clear()
    tree = await tree_of(repository, cache)
    assert tree.root.folders["renamed"].count() == 3000
    reader = await tree.open(await tree.find(tree.root, "00001500-00000000.raw"))
    assert bytes(await reader.read(0, BLOCK)) == DATA
    assert len(repository.store.read) < 10
