"""What an empty store takes of its drive, and what its cache takes of the memory."""

import os
from contextlib import closing

import pytest

from fakes.drive import answer
from fakes.small_store import SMALL_STORE
from fakes.stores import open_store
from sheepfs.core.errors import UsageError
from storaged.store.disk import DiskHealth, FileDisk
from storaged.store.memory import INDEX_CACHE, most_cache_bytes
from storaged.store.rows import NOTHING, Delete, Write
from storaged.store.segments.sizes import PREALLOCATE, Sizes
from storaged.store.segments.store import SegmentStore, create
from storaged.store.workers import Inline
from unit.storaged.store.segments.rig import block, oid


def taken_mib(path):
    open_store(path, "c", 4).close()
    return sum(file.stat().st_blocks for file in path.rglob("*")) >> 11


def test_the_limit_bounds_an_empty_store_and_may_be_raised(tmp_path, monkeypatch):
    monkeypatch.setenv(PREALLOCATE, "64")
    assert 64 <= taken_mib(tmp_path) < 72
    monkeypatch.setenv(PREALLOCATE, "80")
    assert 64 <= taken_mib(tmp_path) < 84


@pytest.mark.parametrize("limit", ["", "100000"])
def test_a_large_drive_gets_the_full_sizes(limit, monkeypatch):
    monkeypatch.setenv(PREALLOCATE, limit)
    assert Sizes.of_drive(8 << 40)._replace(most_cache=0) == Sizes()


@pytest.mark.parametrize("limit", ["63", "-1", "1G"])
def test_a_bad_limit_is_refused(limit, tmp_path, monkeypatch):
    monkeypatch.setenv(PREALLOCATE, limit)
    with pytest.raises(UsageError, match=PREALLOCATE):
        taken_mib(tmp_path)
    monkeypatch.setenv(PREALLOCATE, "64")
    assert taken_mib(tmp_path)


@pytest.mark.parametrize(
    ("host_gib", "group", "limits", "cache_mib"),
    [
        (16, "", {}, 128),
        (1024, "0::/a/b", {"a/b/memory.max": "max"}, 512),
        (64, "0::/a/b", {"a/b/memory.high": 1 << 30, "a/memory.max": 8 << 30}, 128),
        (64, "0::/a/b", {"a/b/memory.max": 1 << 30, "a/memory.max": 2 << 30}, 64),
        (64, "0::/", {"memory.max": 1 << 30}, 128),
        (64, "5:cpu:/\n4:memory:/a", {"memory/a/memory.limit_in_bytes": 1 << 30}, 128),
    ],
)
def test_the_cache_gets_a_share_of_memory(
    tmp_path, monkeypatch, host_gib, group, limits, cache_mib
):
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": host_gib << 18, "SC_PAGE_SIZE": 4096}.get)
    files = {f"sys/fs/cgroup/{name}": limit for name, limit in limits.items()}
    for name, content in (files | {"proc/self/cgroup": group}).items():
        if content:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{content}\n")
    assert most_cache_bytes(tmp_path) == cache_mib << 20


def test_a_setting_replaces_that_share(monkeypatch):
    monkeypatch.setenv(INDEX_CACHE, "2048")
    assert Sizes.of_drive(1 << 40).most_cache == 2048 * 256
    for bad in "31", "1G":
        monkeypatch.setenv(INDEX_CACHE, bad)
        with pytest.raises(UsageError, match=INDEX_CACHE):
            Sizes.of_drive(1 << 40)


def test_the_cache_grows_and_shrinks_with_the_data(tmp_path):
    sizes = SMALL_STORE._replace(reserve=0, delta=0, cache=2, most_cache=30)
    create(disk := FileDisk(tmp_path), sizes)
    names = [oid(1, index) for index in range(40)]
    with closing(SegmentStore(disk, DiskHealth(), Inline(), sizes)) as store:

        def cached_after(rows):
            assert not any(answer(store.apply, rows))
            answer(store.settle)
            answer(store.read, [(name, 0, 1) for name in names])
            return len(store._state.cache.pages)

        assert cached_after([Write(name, 0, block(1) * 8, 0, 1, NOTHING) for name in names]) == 30
        assert cached_after([Delete(name, 1) for name in names[2:]]) < 30
