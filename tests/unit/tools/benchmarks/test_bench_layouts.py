"""The models of `tools/bench layouts` store what they are given."""

import random
from contextlib import closing

import pytest

from benchmarks.bench_layouts import LAYOUTS
from benchmarks.layouts import model
from benchmarks.layouts.dense import Dense
from benchmarks.layouts.scenarios import blocks_of, objects_of
from benchmarks.layouts.trial import reads, writes
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(Dense, "file_blocks", 1024)
    monkeypatch.setattr(model, "LOG_BLOCKS", 64)
    monkeypatch.setattr(model, "CACHED_TABLES", 1)


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_model_reads_back_what_it_wrote(tmp_path, name):
    rng, expected = random.Random(0), {}
    disk = blocks_of(objects_of(0, 2))
    for turn in range(4):
        with closing(LAYOUTS[name](tmp_path)) as store:
            assert sum(store.scan()) == (3 if turn else 0)
            if isinstance(store, Dense):
                store.appends_deltas = turn % 2 == 1
            store.delete(objects_of(turn + 1, 1))
            store.flush()
            sum(writes(store, blocks_of(objects_of(turn + 2, 1))[:40]))
            large = disk[turn * 200 :][: model.LARGE]
            for blocks in (large, *(rng.sample(disk, 32) for _ in range(4))):
                new = {block: rng.randbytes(BLOCK_SIZE) for block in blocks}
                store.write(blocks, memoryview(b"".join(new.values())))
                expected |= new
            store.flush()
            for start in range(0, len(expected), 500):
                some = sorted(expected)[start : start + 500]
                assert bytes(store.read(some)) == b"".join(map(expected.get, some))


def test_a_rewritten_object_is_contiguous_and_its_reads_are_verified(tmp_path):
    blocks = blocks_of(objects_of(0, 1))
    with closing(Dense(tmp_path)) as store:
        sum(writes(store, blocks[::-1]))
        store.defragment(0)
        store.flush()
        assert sum(reads(store, blocks)) == len(blocks)
        assert bytes(store.read(blocks)) == (tmp_path / "1").read_bytes()
        (tmp_path / "1").write_bytes(bytes(OBJECT_SIZE))
        with pytest.raises(CorruptError):
            store.read(blocks)
