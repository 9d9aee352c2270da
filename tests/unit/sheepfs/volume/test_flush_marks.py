"""The journal tells the next process whether any write was unflushed, without a record for it."""

import os

import pytest

from sheepfs.runtime.journal import Journal, create_file
from sheepfs.volume.unstored import Unstored


@pytest.fixture
def file():
    file = create_file()
    yield file
    os.close(file)


def held(journal, vdi, *, is_unflushed):
    unstored = Unstored(journal, vdi)
    unstored.intact(9)
    unstored.mark(is_unflushed)
    return unstored


def test_a_commit_adds_no_record_and_each_disk_has_its_own_mark(file):
    journal = Journal(file)
    flushed, _ = held(journal, 1, is_unflushed=False), held(journal, 2, is_unflushed=True)
    size = os.fstat(file).st_size
    flushed.mark(True)
    flushed.mark(False)
    assert os.fstat(file).st_size == size
    assert os.pread(file, 8, 40) == size.to_bytes(8, "little")
    assert os.pread(file, 8, 64) == bytes.fromhex("01000000 00000000")
    following = Journal(file)
    assert [Unstored(following, vdi).epoch for vdi in (1, 2)] == [0, 9]


def test_no_mark_counts_after_an_older_version_has_served(file):
    held(Journal(file), 1, is_unflushed=False)
    end = os.fstat(file).st_size
    end += os.pwrite(file, b'{"held":{"1":{"epoch":9}}}\n', end)
    for place in 8, 24:  # The ends that 0.4 knows.
        os.pwrite(file, end.to_bytes(8, "little"), place)
    for _ in range(2):
        assert Unstored(Journal(file), 1).epoch == 9


def test_a_released_disk_leaves_its_mark_to_another(file):
    journal = Journal(file)
    released = held(journal, 1, is_unflushed=False)
    released.end()
    journal.forget_held(1)
    held(journal, 2, is_unflushed=False)
    released.mark(True)
    assert journal.document["held"]["2"]["mark"] == 0
    assert Unstored(Journal(file), 2).epoch == 0


def test_a_disk_that_finds_no_free_mark_counts_as_unflushed(file):
    journal = Journal(file)
    journal.change({"held": {str(100 + n): {"mark": n} for n in range(1008)}})
    held(journal, 1, is_unflushed=False)
    assert Unstored(Journal(file), 1).epoch == 9
