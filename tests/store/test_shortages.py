"""Without inodes or file descriptors the store refuses what needs them, and goes on (I14)."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import data_object
from storaged.headroom import headroom
from storaged.store.disk import FileDisk, NoDescriptorsError
from storaged.store.format import META_OFFSET
from store import packs
from store.helpers import flush, get, open_store, put

FIRST, LAST = data_object(7, 0), data_object(8, 0)


def test_a_reserve_of_inodes_is_kept_and_a_delete_makes_room() -> None:
    disk = FaultyDisk()
    disk.most_files = 100
    store = open_store(disk)
    for index in range(store.directory.space.inodes().free):
        put(store, data_object(7, index), 0, b"x", create=True)
    with pytest.raises(NoSpaceError, match="inodes"):
        put(store, LAST, 0, b"x", create=True)
    assert disk.inodes().free == 5
    assert store.room().free == 0
    assert headroom(store.directory) == {"inodes": {"total": 100, "free": 0}}
    put(store, FIRST, 8192, b"what is there can grow")
    flush(store)
    store.delete(FIRST)
    put(store, LAST, 0, b"x", create=True)
    flush(store)


@pytest.mark.parametrize("number", [errno.EMFILE, errno.ENFILE])
def test_without_descriptors_the_disk_is_not_failed(number: int) -> None:
    disk = FaultyDisk()
    store = open_store(disk)
    put(store, FIRST, 0, b"x", create=True)
    disk.faults["open"] = number
    with pytest.raises(NoDescriptorsError, match="file descriptors"):
        put(store, LAST, 0, b"y", create=True)
    disk.faults.clear()
    assert store.health.failed is None
    put(store, LAST, 0, b"y", create=True)
    flush(store)
    assert get(store, LAST, 0, 1) == b"y"


NEED_THE_BASE = {
    "delete": lambda store: store.delete(packs.BASE),
    "unshare": lambda store: store.unshare(packs.HEIR, packs.BASE),
    "quarantine": lambda store: store.quarantine(packs.HEIR),
    "read": lambda store: packs.content(store, packs.HEIR),
}


@pytest.mark.parametrize("name", NEED_THE_BASE)
def test_a_base_that_finds_no_descriptor_is_not_taken_for_lost(name: str) -> None:
    store = packs.family(disk := FaultyDisk())
    store.mark([packs.BASE, packs.HEIR])
    before = packs.content(store, packs.HEIR)
    store.directory.files.drop(store.get(packs.BASE))
    disk.faults["open"] = errno.EMFILE
    with pytest.raises(NoDescriptorsError):
        NEED_THE_BASE[name](store)
    disk.faults.clear()
    store.delete(packs.BASE)
    assert packs.content(store, packs.HEIR) == before


@pytest.mark.parametrize("has_header", [True, False])
def test_an_heir_waits_for_a_descriptor_for_its_base(monkeypatch, has_header) -> None:
    store = packs.family(disk := FaultyDisk())
    store.mark([packs.BASE, packs.HEIR])
    if has_header:
        put(store, packs.HEIR, 2 * 4096, b"unflushed".ljust(4096))
    else:
        disk.rot(store.get(packs.HEIR).path, META_OFFSET + 20)
    before, base, real = packs.content(store, packs.HEIR), store.get(packs.BASE), disk.open
    store.directory.files.drop(base)
    if not has_header:
        store.directory.files.drop(store.get(packs.HEIR))

    def all_but_the_base(path, **options):
        if path == base.path:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return real(path, **options)

    with monkeypatch.context() as patched:
        patched.setattr(disk, "open", all_but_the_base)
        work, argument = (store.accept_unverified, 7) if has_header else (store.unshare, packs.BASE)
        with pytest.raises(NoDescriptorsError):
            work(packs.HEIR, argument)
    store.accept_unverified(packs.HEIR, 7)
    assert packs.content(store, packs.HEIR) == before


def test_a_quarantine_without_descriptors_does_not_fail_the_disk() -> None:
    store = packs.plain(disk := FaultyDisk())
    disk.faults["open"] = errno.EMFILE
    with pytest.raises(NoDescriptorsError):
        store.quarantine(packs.BASE)
    disk.faults.clear()
    store.quarantine(packs.BASE)
    assert store.get(packs.BASE) is None


def test_a_directory_is_synced_without_a_new_descriptor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def none_left(*args: object, **kwargs: object) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    synced = []
    disk = FileDisk(tmp_path)
    # The real call would wait for all that other tests have written.
    disk._libc.syncfs = lambda fd: synced.append(fd) or 0
    with monkeypatch.context() as patched:
        patched.setattr(os, "open", none_left)
        disk.has_reliable_syncfs = True
        disk.fsync_dir("")
        assert len(synced) == 1
        disk.has_reliable_syncfs = False
        with pytest.raises(OSError, match="Too many"):
            disk.fsync_dir("")


def test_a_daemon_reports_its_descriptors(tmp_path: Path) -> None:
    store = open_store(FileDisk(tmp_path))
    found = headroom(store.directory)["descriptors"]
    store.close()
    assert 3 < found["open"] <= found["limit"]
