"""What an empty store takes of its drive."""

import pytest

from fakes.stores import open_store
from sheepfs.core.errors import UsageError
from storaged.store.segments.sizes import PREALLOCATE, Sizes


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
    assert Sizes.of_drive(8 << 40) == Sizes()


@pytest.mark.parametrize("limit", ["63", "-1", "1G"])
def test_a_bad_limit_is_refused(limit, tmp_path, monkeypatch):
    monkeypatch.setenv(PREALLOCATE, limit)
    with pytest.raises(UsageError, match=PREALLOCATE):
        taken_mib(tmp_path)
    monkeypatch.setenv(PREALLOCATE, "64")
    assert taken_mib(tmp_path)
