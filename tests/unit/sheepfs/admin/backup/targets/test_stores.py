"""What every kind of store promises: a directory, and a prefix on a real S3 server."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random

import pytest

from e2e.soak import slow
from sheepfs.admin.backup.targets.directory import DirectoryStore
from sheepfs.admin.backup.targets.s3 import S3Store
from sheepfs.admin.backup.targets.store import MissingError

pytestmark = slow


@pytest.fixture(params=["directory", "s3"])
def open_store(request, tmp_path):
    """Return a function that opens a new target, or with a suffix its neighbour."""

    def open_directory(suffix=""):
        (path := tmp_path / f"target{suffix}").mkdir(exist_ok=True)
        return closing(DirectoryStore(str(path)))

    if request.param == "directory":
        return open_directory
    server = request.getfixturevalue("s3_server")
    url = server.new_url()
    return lambda suffix="": closing(S3Store(url + suffix, server.admin))


@pytest.fixture
def store(open_store):
    with open_store() as store:
        yield store


def names(store, folder=""):
    return [entry.name for entry in store.list(folder)]


def test_what_is_put_is_read_and_listed_also_by_another_store(store, open_store):
    assert names(store) == []
    objects = {
        "a/b/c/deep": b"deep",
        "empty": b"",
        "large": Random(0).randbytes(16 << 20),
        "odd/a b+c%20&<ü>@=.raw": b"odd",
    }
    for name, data in objects.items():
        store.put(name, data)
    with open_store() as other:
        assert all(other.get(name) == data for name, data in objects.items())
        listed = list(other.list(""))
    assert [entry[:2] for entry in listed] == [(name, len(data)) for name, data in objects.items()]
    assert all(abs(entry.modified - time.time()) < 1500 for entry in listed)
    store.delete(list(objects))
    assert names(store) == []


def test_a_range_is_short_only_where_the_object_ends(store):
    for data in (b"", b"0123456789"):
        name = f"of{len(data)}"
        store.put(name, data)
        for offset in (0, 3, 9, 10, 11, 1 << 40):
            assert store.get(name, offset) == data[offset:]
            for length in (0, 1, 7, 100):
                assert store.get(name, offset, length) == data[offset : offset + length]


def test_a_missing_object_is_an_error_to_read_but_not_to_delete(store):
    store.put("folder/kept", b"kept")
    store.put("folder/gone", b"gone")
    store.delete([])
    store.delete(["never", "no/such/folder", "folder/gone", "folder/gone"])
    for name in ("never", "no/such/folder", "folder/gone"):
        for where in ((), (5,), (0, 0), (2, 2)):
            with pytest.raises(MissingError, match=name):
                store.get(name, *where)
    assert names(store) == ["folder/kept"]


def test_a_listing_is_ordered_by_name_and_keeps_to_its_folder(store, open_store):
    written = ["a-b", "a.b", "a/b", "a/c-d", "a/c/d", "a0", "ab/c", "B"]
    for name in written[::-1]:
        store.put(name, b"x")
    with open_store("-neighbour") as neighbour:
        neighbour.put("a/other", b"x")
    assert names(store) == sorted(written)
    assert names(store, "a/") == ["a/b", "a/c-d", "a/c/d"]
    assert names(store, "a/c/") == ["a/c/d"]
    assert names(store, "none/") == []


def test_to_put_an_object_again_is_harmless(store):
    store.put("twice", b"same")
    store.put("twice", b"same")
    assert (names(store), store.get("twice")) == (["twice"], b"same")


def test_more_than_a_thousand_objects_from_many_threads(store):
    written = sorted(f"many/{number % 7}/{number}" for number in range(1030))
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda name: store.put(name, name.encode()), written))
        assert list(pool.map(store.get, written[:48])) == [name.encode() for name in written[:48]]
    assert names(store) == names(store, "many/") == written
    store.delete(written[1:])
    assert names(store) == written[:1]
