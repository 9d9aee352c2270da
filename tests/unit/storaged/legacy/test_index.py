"""A release's index is never believed where it may be wrong."""

from __future__ import annotations

import errno
import random
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from released.storaged.store import index
from released.storaged.store.index import CHANGES, INDEX, RUNNING
from released.storaged.store.objects import ObjectStore

from e2e.soak import in_soak
from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import data_object, make_layer, map_object
from storaged.store.disk import FileDisk
from unit.storaged.legacy.rig import Converted
from unit.storaged.legacy.serving import serving
from unit.storaged.store.helpers import DyingDisk, Killed, copy, flush, open_store, put

_LAYERS = [make_layer(serial, 5, 3) for serial in (1, 2, 3)]
A, B, C = (data_object(layer, 0) for layer in _LAYERS)
_MANY = [data_object(_LAYERS[0], i) for i in range(1, 12)]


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
    """Convert; a wrong index would make files seem stale or lost."""
    converted = Converted(disk)
    assert not converted.superblock.lost
    return converted


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("path", [RUNNING, CHANGES, "dirty.log"])
def test_without_one_of_its_parts_the_index_is_not_believed(disk, path, is_lost):
    _filled(disk).close()
    put(store := open_store(disk), _MANY[3], 5000, b"later")
    flush(store)
    store.trim_marks()
    disk.kill()
    disk.unlink(path) if is_lost else disk.rot(path, 9)
    converted = _check(disk)
    assert b"later" in converted.content(_MANY[3])[1]
    assert bool(converted.stat(_MANY[0]).lineage) == (path == "dirty.log")


def test_files_that_came_and_went_are_noticed(disk: FaultyDisk) -> None:
    store = _filled(disk)
    put(store, A, 0, b"a", create=True)
    flush(store)
    store.delete(_MANY[0])
    flush(store)
    disk.kill()
    store = _check(disk)
    assert store.content(_MANY[0]) is None
    assert store.content(A) is not None


@in_soak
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
            directory = node.directory
            assert (directory.superblock.node, directory.tokens()) == (2, {3: 44})
            seven, top = data_object(_LAYERS[0], 7), map_object(_LAYERS[0], 0)
            assert [info.oid for info in node.store.list(3, 0)] == [A, seven, B, top]
            assert (await node.get(A, 0, 3))[:12_000] == b"old" * 4000
            assert (await node.get(B, 0, 2))[4095:4100] == b"onewl"
