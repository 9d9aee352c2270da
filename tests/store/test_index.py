"""The index that survives crashes: it is quick, and never believed where it may be wrong."""

from __future__ import annotations

import errno
import random
import shutil
import subprocess
import sys
import tracemalloc
from array import array
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import DiskError
from sheepfs.core.geometry import data_object, make_layer, map_object
from storaged.store import index, object_catalog
from storaged.store.directory import DataDirectory
from storaged.store.disk import DiskHealth, read_file
from storaged.store.entry import OK
from storaged.store.format import META_OFFSET, META_SIZE, cluster_hash, decode_meta
from storaged.store.index import CHANGES, INDEX, RUNNING
from storaged.store.object_catalog import ObjectCatalog
from storaged.store.objects import ObjectStore
from storaged.store.shelves import RECORD
from store.helpers import CLUSTER, DyingDisk, Killed, copy, flush, get, open_store, put, trust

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


def _check(store: ObjectStore, disk: FaultyDisk) -> None:
    """Compare what the store knows of its good objects with their files."""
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
        assert store.sums(oid)


def _headers_read(disk: FaultyDisk) -> int:
    """Start the store that was killed, and count the object files that this opens."""
    disk.kill()
    disk.calls.clear()
    store = open_store(disk)
    count = disk.calls.count("open")
    _check(store, disk)
    disk.kill()
    return count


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
    assert _headers_read(disk) == few, "after the long way there is an index again"


@pytest.mark.parametrize("path", [RUNNING, CHANGES, "dirty.log"])
def test_without_one_of_its_parts_the_index_is_not_believed(disk: FaultyDisk, path: str) -> None:
    damages: list[Callable[[], None]] = [partial(disk.rot, path, 9), partial(disk.unlink, path)]
    for damage in damages:
        store = _filled(disk) if not disk.paths() else open_store(disk, reserve_bytes=0)
        for oid in list(store.suspects):
            trust(store, oid)
        put(store, _MANY[3], 5000, b"later")
        flush(store)
        store.trim_marks()
        disk.kill()
        damage()
        store = open_store(disk, reserve_bytes=0)
        _check(store, disk)
        assert bool(store.suspects) == (path == "dirty.log")
        disk.kill()


def test_files_that_came_and_went_are_noticed(disk: FaultyDisk) -> None:
    store = _filled(disk)
    put(store, A, 0, b"a", create=True)
    flush(store)
    store.delete(_MANY[0])
    flush(store)
    disk.kill()
    store = open_store(disk)
    _check(store, disk)
    assert store.get(_MANY[0]) is None
    assert store.get(A) is not None


def test_a_former_version_that_ran_in_between_leaves_nothing_that_is_believed(
    disk: FaultyDisk,
) -> None:
    store = _filled(disk)
    disk.kill()
    # It removes what is in tmp/, and writes to objects that it marks in the dirty log only.
    for name in disk.listdir("tmp"):
        disk.unlink(f"tmp/{name}")
    store = open_store(disk)
    put(store, _MANY[0], 0, b"later")
    flush(store)
    store._marks.reset(())
    disk.kill()
    for name in disk.listdir("tmp"):
        disk.unlink(f"tmp/{name}")
    _check(open_store(disk), disk)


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
        _check(open_store(disk, reserve_bytes=0), disk)
        # Also the second time, when the first start may have left less than it found.
        disk.power_cut(random.Random(count))
        store = open_store(disk, reserve_bytes=0)
        _check(store, disk)
        # A new object whose header is torn may inherit from any older one.
        assert store.dependents(A) in ([B], [B, C] if C in store.suspects else [B])


def test_a_full_disk_keeps_the_former_index(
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
    _check(open_store(disk), disk)


def test_a_failed_write_of_the_index_is_final(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index, "MAX_CHANGES", 0)
    store = _filled(disk)
    put(store, _MANY[0], 0, b"x")
    flush(store)
    store.trim_marks()
    disk.faults["pwrite"] = errno.EIO
    with pytest.raises(DiskError):
        store.trim_marks()
    assert store.health.failed is not None


def _count_references(monkeypatch: pytest.MonkeyPatch, alone: int) -> None:
    """Have Python count `alone` references of an object that one variable alone has."""
    too_many = 0

    def count(thing: object) -> int:
        return sys.getrefcount(thing) - too_many

    def count_one() -> int:
        thing = object()
        return count(thing)

    too_many = count_one() - alone
    assert count_one() == alone
    monkeypatch.setattr(object_catalog, "sys", SimpleNamespace(getrefcount=count))


@pytest.mark.parametrize("alone", [2, 1], ids=["Python 3.11", "Python 3.14"])
def test_objects_that_nobody_uses_are_put_away_and_others_stay_what_they_are(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch, alone: int
) -> None:
    _count_references(monkeypatch, alone)
    _filled(disk).close()
    store = open_store(disk, reserve_bytes=0, max_open=2)
    held = store.get(_MANY[0])
    for _ in range(3):
        for oid in _MANY:
            assert get(store, oid, 0, 4) == (b"%d" % oid)[:4]
    assert len(store._catalog._in_use) <= 8
    assert store.get(_MANY[0]) is held
    assert held is not None
    store.delete(_MANY[0])
    assert store.get(_MANY[0]) is None
    _check(store, disk)


def test_an_object_at_rest_takes_little_memory() -> None:
    count = 100_000
    oids = array("Q", range(A, A + count))
    records = b"".join(RECORD.pack(oid, 7, 0, 1, oid % 256, 3, 0, oid % 2) for oid in oids)
    catalog = ObjectCatalog(DiskHealth(), 8)
    tracemalloc.start()
    try:
        # Every second one inherits from the one before.
        catalog.load(oids, records, zip(oids[1::2], oids[::2], strict=True))
        taken, _ = tracemalloc.get_traced_memory()
        for oid in oids[::10]:
            assert catalog.get(oid) is not None
        after_use, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(catalog) == count
    assert taken < after_use < 64 * count


def test_golden_bytes_of_the_index(disk: FaultyDisk) -> None:
    store = open_store(disk)
    for oid, version in ((map_object(_LAYERS[0], 0), 7), (A, 5)):
        store.mark([oid])
        store.write(oid, 0, b"x" * 5000, version, create=True, pool=3, pg=258)
    store.mark([B])
    store.write(B, 0, b"y", 6, create=True, pool=3, pg=258, base=A)
    store.close()
    data = read_file(disk, INDEX)
    assert data[:16].hex() == b"SHEEPIDX".hex() + "0300000000000000"
    assert data[24:].hex() == (
        # oid, version, lineage, blocks, group, pool, state, number of bases
        "000000b022000000" "0500000000000000" "00000000" "0200" "0201" "03" "00" "0000"
        "000000b042000000" "0600000000000000" "00000000" "0100" "0201" "03" "00" "0100"
        "000000b022000080" "0700000000000000" "00000000" "0200" "0201" "03" "00" "0000"
        "2b02000000000000"
    )  # fmt: skip


_BREAKS: dict[str, Callable[[Path], None]] = {
    "stopped": lambda path: None,
    "killed": lambda path: (path / INDEX).unlink(),
}


@pytest.mark.parametrize("end", _BREAKS)
def test_a_directory_of_a_former_version_is_taken_over(tmp_path: Path, end: str) -> None:
    archive = Path(__file__).with_name("former_directory.tar.xz")
    subprocess.run(["tar", "-xJf", archive, "-C", tmp_path], check=True)
    path = tmp_path / "former"
    _BREAKS[end](path)
    for _ in range(2):
        store = ObjectStore(DataDirectory.open(path, cluster=CLUSTER, node_uuid="5heep"))
        assert (store.directory.superblock.node, store.directory.tokens()) == (2, {3: 44})
        assert list(store.suspects) == []
        seven, top = data_object(_LAYERS[0], 7), map_object(_LAYERS[0], 0)
        assert [store.get(oid).state for oid in (A, B, seven, top)] == [OK] * 4  # type: ignore[union-attr]
        assert [info.oid for info in store.list(3, 2)] == [seven, top]
        assert get(store, A, 0, 12_000) == b"old" * 4000
        assert get(store, B, 4095, 5) == b"onewl"
        assert store.dependents(A) == [B]
        # The second time as after a crash.
        store.close(clean=False)
    shutil.rmtree(path)
