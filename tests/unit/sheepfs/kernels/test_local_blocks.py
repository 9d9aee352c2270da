"""Both forms of the kernel return what the store would, or nothing."""

import fcntl
import os
import random
import threading
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from xxhash import xxh3_64_intdigest

from fakes.drive import Drive, Spot, answer
from fakes.small_store import SMALL_STORE
from fakes.waiting import BLOCKED_S, wait_until
from sheepfs import kernels
from sheepfs.core import segment_view as layout
from sheepfs.core.geometry import BLOCK_SIZE as BLOCK
from sheepfs.core.geometry import OBJECT_SIZE, data_object, make_layer
from sheepfs.core.withheld import withheld_sum
from sheepfs.kernels import local_blocks
from sheepfs.replication import local_segments
from sheepfs.replication.local_segments import LocalNode
from sheepfs.runtime import buffers, poller
from storaged.store.disk import DiskHealth, FileDisk
from storaged.store.rows import NOTHING, Block, Delete, Patch, Write
from storaged.store.segments.keys import record_key
from storaged.store.segments.store import SegmentStore, create
from storaged.store.workers import Inline
from unit.sheepfs.replication.page_cache import bytes_from_disk, evict

OID, HEIR, OTHER = (data_object(make_layer(n, 1, 3), 0) for n in (1, 2, 3))
EPOCH = 7


def crafted(n):
    """Return one of many blocks with the same checksum: xxh3 only adds what meets its secret."""
    first = bytes.fromhex("b8fe6c39") + bytes([n])
    return (first.ljust(64) + bytes.fromhex("7c01812c") + bytes([255 - n])).ljust(BLOCK)


class Rig:
    def __init__(self, path, module):
        self.path, self.module, self.versions = path, module, {}
        create(disk := FileDisk(path), SMALL_STORE)
        self.store = SegmentStore(disk, DiskHealth(), Inline(), SMALL_STORE._replace(reserve=0))
        self.view = self.store.open_view()
        self.node = LocalNode(SimpleNamespace(view=self.view.address, directory=path))

    def kernel(self, node, epoch, ranges, served, wait, meanwhile=lambda: None):
        if not wait:
            return self.module.read_ranges(node, epoch, ranges, served)
        reader = self.module.Reader(node, self.node.bell)
        reader.start(1, epoch, ranges)
        meanwhile()
        assert reader.collect() is None
        reader.close()
        reader.work()
        assert os.eventfd_read(self.node.bell) == 1
        served |= reader.collect()[1]
        return {}

    def apply(self, row):
        assert answer(self.store.apply, [row]) == [None]

    def write(self, oid, offset, data, parent=0):
        prev, version = (
            self.versions.get(parent or oid, 0),
            max(self.versions.values(), default=0) + 1,
        )
        self.apply(Write(oid, offset, data, prev, version, parent if prev else NOTHING))
        self.versions[oid] = version

    def show(self, oid=OID, data=b""):
        if data:
            self.write(oid, 0, data)
        answer(self.store.settle)
        self.view.show(EPOCH, [(oid, 0, 1)])

    def read(self, oid=OID, offset=0, length=BLOCK, wait=True, epoch=EPOCH):
        ranges, served, wanted = {5: (oid, offset, length)}, {}, self.node.open.wanted
        cold = self.kernel(self.node.open, epoch, ranges, served, wait)
        assert len(ranges) + len(served) + len(cold) == 1
        if wanted:
            self.node._open_files([wanted.pop()])
            return self.read(oid, offset, length, wait, epoch)
        return "cold" if cold else served.get(5)


@pytest.fixture(params=["compiled", "twin"])
def rig(request, tmp_path):
    module = local_blocks if request.param == "twin" else kernels.compiled("local_blocks")
    yield (rig := Rig(tmp_path, module))
    rig.node.close()
    rig.store.close()


def test_reads_follow_random_rows(rig):
    rng, model, served = random.Random(1), {OID: bytearray(OBJECT_SIZE)}, 0
    rig.show(data=bytes(1))

    def some_range():
        length = rng.choice([1, 700, BLOCK, BLOCK, 9 * BLOCK, 200 * BLOCK])
        return rng.randrange(0, OBJECT_SIZE - length + 1, rng.choice([1, BLOCK])), length

    for step in range(120):
        if step % 40 == 20:
            rig.write(HEIR, 0, b"h", OID)
            model[HEIR] = bytearray(b"h" + model[OID][1:])
            rig.show(HEIR)
        oid, (offset, length) = rng.choice(list(model)), some_range()
        data = rng.randbytes(length) if step % 5 else bytes(length)
        rig.write(oid, offset, data)
        model[oid][offset : offset + length] = data
        if is_placed := step % 8 == 0:
            rig.view.clear()
            rig.show(oid)
        for at, size in (offset, length), some_range(), some_range():
            expected = bytes(model[oid][at : at + size])
            assert answer(rig.store.read, [(oid, at, size)]) == [expected]
            for wait in True, False:
                found = rig.read(oid, at, size, wait)
                served += found is not None
                assert bytes(found) == expected if found else not is_placed
    assert served > 200


@pytest.mark.usefixtures("free_buffers")
@pytest.mark.parametrize("offset", [0, 512])
def test_a_direct_read_returns_the_same_and_fills_no_cache(rig, offset):
    rig.show(data=(data := os.urandom(200 * BLOCK)))
    size = 190 * BLOCK
    assert rig.read(length=size)
    evict(rig.path / "segments/0")
    reader = rig.module.Reader(rig.node.open, rig.node.bell)
    reader.start(1, EPOCH, {5: (OID, offset, size)}, buffers.take(size))
    reader.close()
    reader.work()
    assert bytes(reader.collect()[1][5]) == data[offset : offset + size]
    is_direct = rig.module is not local_blocks and not offset
    assert (rig.read(length=size, wait=False) == "cold") == is_direct


def test_a_block_that_is_not_in_place_is_not_taken_for_its_former_content(rig):
    assert xxh3_64_intdigest(crafted(1)) == xxh3_64_intdigest(crafted(2))
    rig.show(data=crafted(1) + crafted(3))
    rig.write(OID, 0, crafted(2))
    for _ in range(2):
        assert (rig.read(), rig.read(offset=BLOCK)) == (None, crafted(3))
        rig.view.clear()
        rig.view.show(EPOCH, [(OID, 0, 1)])
    rig.show()
    assert rig.read() == crafted(2)


def test_a_reused_block_is_not_taken_for_its_former_content(rig):
    rig.show(data=crafted(1) * 1000)
    address = answer(rig.store.table, OID).addresses[500]
    rig.apply(Delete(OID, 1))
    for other in range(OTHER, OTHER + 20):
        rig.show(other, crafted(2) * 1000)
        if address in answer(rig.store.table, other).addresses:
            break
    else:
        pytest.fail("the block was not reused")
    assert (rig.read(offset=500 * BLOCK), rig.read(other)) == (None, crafted(2))


@pytest.mark.parametrize("change", ["row", "map"])
def test_a_change_during_a_read_voids_it(rig, change):
    rig.show(data=b"a" * OBJECT_SIZE)
    assert rig.read(length=OBJECT_SIZE)
    puts = {record_key(OID): rig.store._state.index.get(record_key(OID))}
    ranges, served = dict.fromkeys(range(4), (OID, 0, OBJECT_SIZE)), {}
    meanwhile = (lambda: rig.view.follow(puts, {})) if change == "row" else rig.view.clear
    rig.kernel(rig.node.open, EPOCH, ranges, served, True, meanwhile)
    assert (len(ranges), len(served)) == (4, 0)


def test_each_batch_ends_once_while_more_are_started(rig):
    blocks = [bytes([n + 1]) * BLOCK for n in range(200)]
    rig.show(data=b"".join(blocks))
    assert rig.read(length=OBJECT_SIZE)
    evict(rig.path / "segments/0")
    reader, found = rig.module.Reader(rig.node.open, rig.node.bell), []
    threads = [threading.Thread(target=reader.work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for n in range(2000):
        reader.start(n, EPOCH, {n: (OID, n % 200 * BLOCK, BLOCK), -1: (OTHER, 0, 1)})
        found += iter(reader.collect, None)
    reader.close()
    for thread in threads:
        thread.join()
    found += iter(reader.collect, None)
    assert sorted(found) == [(n, {n: blocks[n % 200]}) for n in range(2000)]
    assert os.eventfd_read(rig.node.bell) == 2000
    reader.start(0, EPOCH, {0: (OID, 0, BLOCK)})  # It goes with the reader.


@pytest.mark.parametrize("rig", ["twin"], indirect=True)
def test_the_drive_gets_all_pages_at_once_and_then_all_data(rig, monkeypatch):
    rig.show(data=(b"a" * 99 * BLOCK + bytes(BLOCK)) * 6)
    assert rig.read(length=OBJECT_SIZE)
    calls = Mock(wraps=os, POSIX_FADV_WILLNEED=os.POSIX_FADV_WILLNEED)
    monkeypatch.setattr(local_blocks, "os", calls)
    hint, wait = "posix_fadvise", "pread"
    assert rig.read(offset=290 * BLOCK, length=60 * BLOCK)  # It has two pages, and two runs.
    assert [name for name, *_ in calls.mock_calls[:-1]] == [hint, hint, wait, wait] * 2
    evict(rig.path / "segments/0")
    assert rig.read(offset=290 * BLOCK, wait=False) == "cold"
    calls.reset_mock()
    assert rig.read(offset=290 * BLOCK)
    assert [name for name, *_ in calls.mock_calls[:-1]] == [wait], "its slot is known"


def test_a_cold_read_counts_its_runs_and_reuses_only_current_slots(rig):
    for block in 2, 1, 0:
        rig.write(OID, block * BLOCK, b"a" * BLOCK)
    rig.show()
    assert rig.read()
    evict(rig.path / "segments/0")
    assert rig.read(length=4 * BLOCK, wait=False) == "cold"
    reader = rig.module.Reader(rig.node.open, rig.node.bell)
    assert reader.start(1, EPOCH, {0: (OID, 0, 4 * BLOCK)}) == 3
    rig.write(OID, 3 * BLOCK, b"b" * BLOCK)
    rig.show()
    assert rig.read(length=4 * BLOCK) == b"a" * 3 * BLOCK + b"b" * BLOCK


@pytest.mark.parametrize("rig", ["twin"], indirect=True)
def test_a_small_read_passes_large_ones_which_count_by_their_size(rig, monkeypatch):
    rig.show(data=b"a" * OBJECT_SIZE)
    gets_on, answered = threading.Event(), []

    def pread(fd, size, offset):
        assert size == BLOCK or gets_on.wait(BLOCKED_S)
        return os.pread(fd, size, offset)

    def start(node, key, length):
        return node.start(EPOCH, {key: (OID, 0, length)}, lambda data, _: answered.extend(data))

    async def main():
        with closing(LocalNode(SimpleNamespace(view=rig.view.address, directory=rig.path))) as node:
            node._sample_at = float("inf")
            node._open_files([0, 1])
            assert not start(node, 1, OBJECT_SIZE)
            assert not start(node, 2, BLOCK)
            await wait_until(lambda: answered == [2])
            assert node.unreported == 342 + 1
            assert not start(node, 3, OBJECT_SIZE)
            assert start(node, 4, BLOCK), "the queue is full"
            gets_on.set()
            await wait_until(lambda: sorted(answered) == [1, 2, 3])
            assert not start(node, 4, BLOCK)
            assert len(node._readers) == 2

    monkeypatch.setattr(local_blocks, "os", SimpleNamespace(**vars(os) | {"pread": pread}))
    monkeypatch.setattr(local_segments, "_Reader", local_blocks.Reader)
    monkeypatch.setattr(local_segments, "PATIENCE_S", BLOCKED_S)
    poller.run(main)


def test_a_scattered_range_is_left_to_the_node_unless_it_is_cached(rig):
    most = local_blocks.MOST_RUNS * BLOCK
    for offset in range(most, -1, -BLOCK):
        rig.write(OID, offset, b"a" * BLOCK)
    rig.show()
    assert rig.read(offset=BLOCK, length=2 * most) == b"a" * most + bytes(most)
    assert rig.read(length=most + 1) is None
    assert rig.read(length=most + 1, wait=False) == b"a" * (most + 1)
    evict(rig.path / "segments/0")
    assert rig.read(length=most, wait=False) == "cold"
    assert rig.read(length=most + 1, wait=False) is None, "no thread has to find that out"


def test_only_a_running_node_of_the_same_epoch_is_read(rig):
    rig.show(data=crafted(1))
    assert [rig.read(epoch=EPOCH + n) for n in (-1, 0, 1)] == [None, crafted(1), None]
    fcntl.flock(rig.view.address["fd"], fcntl.LOCK_UN)  # All that a kill does to its view.
    assert (rig.read(), rig.read(offset=BLOCK)) == (None, None)


def test_only_a_read_that_may_wait_starts_the_disk(rig):
    rig.show(data=b"a" * OBJECT_SIZE)
    assert rig.read(length=OBJECT_SIZE)
    for name in "segments/0", "tables/0":
        evict(rig.path / name)
        before = bytes_from_disk()
        assert rig.read(offset=900 * BLOCK, wait=False) == "cold"
        assert bytes_from_disk() == before
        assert rig.read(offset=900 * BLOCK) == b"a" * BLOCK


def test_what_is_damaged_withheld_or_elsewhere_is_left_to_the_node(rig):
    rig.show(data=crafted(1) * 400)
    held = Block(crafted(1), withheld_sum(xxh3_64_intdigest(crafted(1))))
    blocks = {1: held, 2: Block(None, 99)}
    rig.apply(Patch(name=OID, prev=1, prev_lineage=0, version=2, lineage=0, blocks=blocks))
    rig.show()
    Drive(rig.path).flip(Spot("segments/0", answer(rig.store.table, OID).addresses[0] * BLOCK))
    os.truncate(rig.path / "tables/0", 0)
    found = [rig.read(offset=block * BLOCK) for block in (0, 1, 2, 300, 1024, 3)]
    assert found == [None] * 5 + [crafted(1)]


def test_the_oldest_records_make_room(rig):
    rig.show(data=crafted(1))
    for keys in [OTHER] * (layout.RECORDS.size // 4000), range(OID % 100_003, 500_000, 100_003):
        for key in keys:
            rig.view._records.put(key, bytes(4000))
        assert rig.read() is None
        rig.show()
        assert rig.read() == crafted(1)


def test_a_view_of_garbage_does_no_harm(rig):
    rig.show(data=b"a" * 30 * BLOCK + bytes(BLOCK) + b"a" * 150 * BLOCK)
    assert rig.read(length=OBJECT_SIZE)
    rng, words, shelf = random.Random(2), rig.view._words, layout.RECORDS
    bucket = shelf.table + OID % shelf.buckets * 8
    for at in (
        1,
        bucket + 4,
        *range(shelf.ring // 8, shelf.ring // 8 + 40),
        layout.PAGES.ring // 8 + 1,
    ):
        good = words[at]
        for words[at] in 0, 1, 4096, 2 * shelf.size - 1, 2**64 - 1, rng.getrandbits(64):
            rig.kernel(rig.node.open, EPOCH, {0: (OID, 0, 200 * BLOCK)}, {}, False)
        words[at] = good
    with pytest.raises(ValueError, match="not a view"):
        rig.kernel(rig.node.open._replace(words=memoryview(bytes(8))), EPOCH, {}, {}, False)
