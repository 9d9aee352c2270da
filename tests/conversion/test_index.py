"""A release's index makes a start quick, and is never believed where it may be wrong."""

from __future__ import annotations

import errno
import random
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from released.storaged.store import index
from released.storaged.store.format import META_OFFSET, META_SIZE, cluster_hash, decode_meta
from released.storaged.store.index import CHANGES, INDEX, RUNNING
from released.storaged.store.objects import ObjectStore
from store.helpers import CLUSTER, DyingDisk, Killed, copy, flush, open_store, put

from conversion.serving import serving, started
from e2e.soak import slow
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import data_object, make_layer, map_object
from sim.directories import copy_of
from storaged.store.disk import FileDisk

_LAYERS = [make_layer(serial, 5, 3) for serial in (1, 2, 3)]
A, B, C = (data_object(layer, 0) for layer in _LAYERS)
_MANY = [data_object(_LAYERS[0], i) for i in range(1, 60)]


@pytest.fixture
def disk() -> FaultyDisk:
    return FaultyDisk()


def _filled(disk: FaultyDisk, **options: int) -> ObjectStore:
    """Make a store with objects at rest, none of which is marked."""
    store = open_store(disk, reserve_bytes=0, **options)
    for oid in _MANY:
        put(store, oid, 0, b"%d" % oid, create=True)
    flush(store)
    store.trim_marks()
    store.trim_marks()
    return store


def _check(disk: FaultyDisk):
    """Start, and compare what the store knows of its good objects with their files."""
    store = started(disk).store
    paths = {int(path[-16:], 16): path for path in disk.paths("objects")}
    known = {info.oid: info for pg in range(4) for info in store.list(3, pg)}
    assert known.keys() == paths.keys()
    assert len(known) == store.usage().objects
    for oid, path in paths.items():
        if known[oid].suspect:
            continue
        fd = disk.open(path)
        header, _, _ = decode_meta(
            oid, cluster_hash(CLUSTER), disk.pread(fd, META_SIZE, META_OFFSET)
        )
        disk.close(fd)
        assert (known[oid].version, known[oid].lineage) == (header.version, header.lineage)
        assert known[oid].allocated == header.blocks * 4096
    return store


def _headers_read(disk: FaultyDisk) -> int:
    """Start the store that was killed, and count the object files that this opens."""
    started(other := copy_of(disk))
    _check(copy_of(disk))
    return other.calls.count("open")


def test_a_start_after_a_crash_reads_only_the_headers_that_may_have_changed(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index, "MAX_CHANGES", 10)
    store = _filled(disk)
    put(store, _MANY[0], 0, b"x")
    flush(store)
    few = _headers_read(disk)
    disk.unlink(RUNNING)
    assert _headers_read(disk) >= few + len(_MANY) - 2


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("path", [RUNNING, CHANGES, "dirty.log"])
def test_without_one_of_its_parts_the_index_is_not_believed(disk, path, is_lost):
    _filled(disk).close()
    put(store := open_store(disk), _MANY[3], 5000, b"later")
    flush(store)
    store.trim_marks()
    disk.kill()
    disk.unlink(path) if is_lost else disk.rot(path, 9)
    assert bool(_check(disk).suspects) == (path == "dirty.log")


def test_files_that_came_and_went_are_noticed(disk: FaultyDisk) -> None:
    store = _filled(disk)
    put(store, A, 0, b"a", create=True)
    flush(store)
    store.delete(_MANY[0])
    flush(store)
    disk.kill()
    store = _check(disk)
    assert store.get(_MANY[0]) is None
    assert store.get(A) is not None


@slow
def test_wherever_the_power_fails_the_index_is_right(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index, "MAX_CHANGES", 2)

    def work(disk: FaultyDisk) -> None:
        store = open_store(disk, reserve_bytes=0, max_open=2)
        for oid in list(store.suspects):
            store.accept_unverified(oid, 1)
        for oid in (_MANY[0], _MANY[1], B):
            put(store, oid, 0, b"new")
        flush(store)
        store.trim_marks()
        put(store, C, 0, b"c", create=True)
        store.delete(_MANY[2])
        flush(store)
        store.trim_marks()
        store.trim_marks()
        put(store, _MANY[3], 0, b"last")
        store.close()
        store = open_store(disk, reserve_bytes=0)
        put(store, _MANY[1], 0, b"newer")
        flush(store)
        store.trim_marks()

    def prepared() -> DyingDisk:
        disk = DyingDisk()
        store = open_store(disk, reserve_bytes=0)
        put(store, A, 0, b"a" * 9000, create=True)
        copy(store, A, B, 5000, b"b")
        for oid in _MANY[:5]:
            put(store, oid, 0, b"x", create=True)
        flush(store)
        store.trim_marks()
        disk.kill()
        return disk

    disk = prepared()
    disk.calls_left = 1 << 20
    work(disk)
    total = (1 << 20) - disk.calls_left
    assert total > 60
    for count in range(total + 1):
        disk = prepared()
        disk.calls_left = count
        with suppress(Killed):
            work(disk)
        disk.calls_left = 1 << 40
        disk.power_cut(random.Random(count))
        _check(disk)
        # Also the second time, when the first start may have left less than it found.
        disk.power_cut(random.Random(count))
        _check(disk)


def test_an_index_that_a_full_disk_kept_from_being_renewed_is_right(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index, "MAX_CHANGES", 0)
    store = _filled(disk)
    put(store, _MANY[0], 0, b"x")
    flush(store)
    store.trim_marks()
    disk.faults["pwrite"] = errno.ENOSPC
    store.trim_marks()
    disk.faults.clear()
    disk.kill()
    _check(disk)


_BREAKS: dict[str, Callable[[Path], None]] = {
    "stopped": lambda path: None,
    "killed": lambda path: (path / INDEX).unlink(),
}


@pytest.mark.parametrize("end", _BREAKS)
async def test_a_directory_of_a_former_version_is_taken_over(tmp_path: Path, end: str) -> None:
    archive = Path(__file__).parents[1] / "store/former_directory.tar.xz"
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    path = tmp_path / "former"
    _BREAKS[end](path)
    for _ in range(2):
        async with serving(FileDisk(path)) as node:
            directory = node.store.directory
            assert (directory.superblock.node, directory.tokens()) == (2, {3: 44})
            assert not node.store.suspects
            seven, top = data_object(_LAYERS[0], 7), map_object(_LAYERS[0], 0)
            assert [info.oid for info in node.store.list(3, 0)] == [A, seven, B, top]
            assert (await node.get(A, 0, 3))[:12_000] == b"old" * 4000
            assert (await node.get(B, 0, 2))[4095:4100] == b"onewl"
