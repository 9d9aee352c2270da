"""Both forms of the kernel find a block where the store's own lookup does, or not at all."""

import random

import pytest

from e2e.soak import slow
from fakes.drive import answer
from fakes.small_store import SMALL_STORE
from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE, data_object, make_layer
from sheepfs.core.wire import READS_ROW
from sheepfs.kernels import block_places
from storaged.store.disk import DiskHealth, FileDisk
from storaged.store.rows import NOTHING, Delete, Write
from storaged.store.segments.store import SegmentStore, create
from storaged.store.workers import Inline

pytestmark = slow

OIDS = [data_object(make_layer(1, 1, 3), index) for index in range(120)]
SERVING = {(3, 300)}


@pytest.fixture
def store(tmp_path):
    """Its index has two levels, and its first records have pages."""
    create(disk := FileDisk(tmp_path), SMALL_STORE)
    store = SegmentStore(disk, DiskHealth(), Inline(), SMALL_STORE._replace(reserve=0))
    for oid in OIDS:
        data = random.Random(oid).randbytes((200 if oid in OIDS[:3] else 2) * BLOCK_SIZE)
        assert answer(store.apply, [Write(oid, 0, data, 0, 1, NOTHING)]) == [None]
    answer(store.settle)
    assert store._state.index.root.height
    yield store
    store.close()


def some_blocks(rng):
    return {
        row: (rng.choice(OIDS[: rng.choice([3, 120])]), rng.choice([0, 1, 169, 170, 1023]) << 12)
        for row in range(rng.choice([1, 64]))
    }


def find(store, blocks, tables=None, is_frozen=False, pg=300):
    index = store._state.index
    rows = b"".join(READS_ROW.pack(oid, 3, pg, offset) for oid, offset in blocks.values())
    changes = ({}, index.changes) if is_frozen else (index.changes, dict.fromkeys(index.changes))
    arguments = SERVING, tables or store._tables, *changes, index.root, rows
    places, skipped = kernels.compiled("block_places").find_places(*arguments)
    assert (places, skipped) == block_places.find_places(*arguments)
    return {row: places[16 * row :][:16] for row in blocks if not skipped >> row & 1}


def test_places_follow_writes_and_deletions(store):
    rng, versions, found = random.Random(1), dict.fromkeys(OIDS, 1), 0
    for step in range(2, 150):
        oid, offset = (blocks := some_blocks(rng))[0]
        prev = versions.pop(oid, 0)
        if step % 9 == 0 and prev and oid not in OIDS[:2]:
            row = Delete(oid, prev)
        else:
            data, versions[oid] = rng.choice([bytes, rng.randbytes])(BLOCK_SIZE), step
            row = Write(oid, offset, data, prev, step, 0 if prev else NOTHING)
        assert answer(store.apply, [row]) == [None]
        if step % 30 == 0:
            answer(store.settle)
        answer(store.read, [(*block, 1) for block in blocks.values()])  # Caches their pages.
        expected = store.locate(blocks)[0]
        assert find(store, blocks, is_frozen=step % 2) == expected
        found += len(expected)
    assert found > 1000


def test_rows_that_the_gate_must_judge_are_skipped(store):
    answer(store.read, [(OIDS[0], 0, 1)])
    assert find(store, {0: (OIDS[0], 0)})
    assert not find(store, {0: (OIDS[0], 0)}, pg=44)
    assert not find(store, {0: (OIDS[0], 1), 1: (OIDS[0], OBJECT_SIZE), 2: (2**64 - 1, 0)})


def test_the_blocks_of_a_large_read_share_their_lookups(store):
    answer(store.read, [(OIDS[0], 0, 200 * BLOCK_SIZE)])
    pages, loaded, root = store._tables.pages, [], store._state.index.root
    tables = store._tables._replace(pages={}, load=lambda _, key: loaded.append(key) or pages[key])
    rows = b"".join(READS_ROW.pack(OIDS[0], 3, 300, n * BLOCK_SIZE) for n in range(160, 180))
    arguments = SERVING, tables, {}, {}, root, rows + READS_ROW.pack(OIDS[0], 3, 44, 0)
    places, skipped = kernels.compiled("block_places").find_places(*arguments)
    assert len(loaded) == len(set(loaded))
    assert skipped == 1 << 20
    assert (places, skipped) == block_places.find_places(*arguments)


def test_pages_may_hold_anything(store):
    answer(store.read, [(oid, 0, 200 * BLOCK_SIZE) for oid in OIDS])
    rng, pages = random.Random(2), store._tables.pages
    inner = {key: page for key, page in pages.items() if isinstance(page, tuple)}
    for _ in range(300):
        damaged = {}
        for key in sorted(pages.keys() - inner.keys()):
            page = bytearray(pages[key])
            for _ in range(rng.choice([0, 1, 20])):
                page[rng.randrange(rng.choice([300, len(page)]))] = rng.randrange(256)
            damaged[key] = bytes(page[: rng.choice([None, None, 3, rng.randrange(BLOCK_SIZE)])])
        tables = store._tables._replace(pages=inner, load=lambda _, key, has=damaged: has.get(key))
        find(store, some_blocks(rng), tables)
