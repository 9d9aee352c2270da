"""The record log and the tokens."""

from __future__ import annotations

import errno
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import CorruptError
from storaged.store.disk import DiskHealth, read_file
from storaged.store.recordlog import RecordLog
from storaged.store.token_log import SECOND, TokenLog


@pytest.fixture
def disk() -> FaultyDisk:
    return _disk()


def _disk() -> FaultyDisk:
    disk = FaultyDisk()
    disk.mkdir("tmp")
    disk.fsync_dir("")
    return disk


def _log(disk: FaultyDisk) -> RecordLog:
    return RecordLog(disk, "log", b"TESTTEST", "<Q")


class UncachedDisk(FaultyDisk):
    """Reads a block before it changes part of it, as the kernel does."""

    def pwrite(self, fd, data, offset, /):
        for edge in offset, offset + len(data):
            if edge % 4096:
                self.pread(fd, 1, edge - edge % 4096)
        return super().pwrite(fd, data, offset)


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(("count", "bad"), [(3, 0), (253, 0), (300, 4096)])
def test_an_unreadable_block_fails_no_append(count, bad, is_resumed):
    disk = UncachedDisk()
    disk.mkdir("tmp")
    log, records = _log(disk), [(n,) for n in range(count + 3)]
    log.rewrite(records[:1])
    log.append(records[1:count])
    if is_resumed:
        log = _log(disk)
        disk.fill(0)
        log.start(())
        disk.fill(4096)
    disk.make_unreadable("log", bad)
    log.append(records[count:])
    again = _log(disk)
    assert again.load() == (records, False)
    assert not again.was_torn


def test_records_are_read_back_in_order(disk: FaultyDisk) -> None:
    log = _log(disk)
    log.rewrite([(7,), (8,)])
    log.append([(9,)])
    log.append([(1,), (2,)])
    assert _log(disk).load() == ([(7,), (8,), (9,), (1,), (2,)], False)


def test_a_missing_or_foreign_log_is_damaged(disk: FaultyDisk) -> None:
    assert _log(disk).load() == ([], True)
    disk.close(disk.open("log", create=True))
    assert _log(disk).load() == ([], True)
    RecordLog(disk, "log", b"OTHEROTH", "<Q").rewrite([])
    assert _log(disk).load() == ([], True)


@given(st.lists(st.integers(1, 700), max_size=5), st.integers(0, 1 << 32))
def test_a_power_cut_in_an_append_loses_nothing_appended_before(
    batches: list[int], seed: int
) -> None:
    disk = _disk()
    log = _log(disk)
    log.rewrite([])
    for size in batches:
        log.append([(i,) for i in range(size)])
    durable = [(i,) for size in batches for i in range(size)]
    disk.faults["fdatasync"] = errno.EIO
    with pytest.raises(OSError, match="sync failed"):
        log.append([(i,) for i in range(600)])
    disk.faults.clear()
    disk.power_cut(random.Random(seed))
    records, damaged = _log(disk).load()
    assert not damaged
    assert records[: len(durable)] == durable


@pytest.mark.parametrize("record", [0, 1, 2, 3])
def test_rot_of_a_durable_record_is_damage(disk: FaultyDisk, record: int) -> None:
    log = _log(disk)
    log.rewrite([(1,), (2,)])
    log.append([(3,), (4,)])
    log.append([(5,)])
    disk.rot("log", 32 + 16 * record + 3)
    records, damaged = _log(disk).load()
    assert damaged
    assert len(records) == 4


def test_a_log_cut_short_is_damaged(disk: FaultyDisk) -> None:
    _log(disk).rewrite([(1,), (2,)])
    fd = disk.open("log")
    disk.truncate(fd, 32 + 16)
    assert _log(disk).load() == ([(1,)], True)


def _tokens(disk: FaultyDisk) -> TokenLog:
    log = TokenLog(disk, DiskHealth())
    log.load()
    return log


def test_tokens_only_grow_and_survive_a_power_cut(disk: FaultyDisk) -> None:
    TokenLog(disk, DiskHealth()).create()
    log = _tokens(disk)
    log.set(1, 10)
    log.set(1, 9)
    log.set(2, 3)
    disk.power_cut(random.Random(3))
    assert _tokens(disk).all() == {1: 10, 2: 3}


def test_the_token_log_is_compacted(disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("storaged.store.token_log._SLACK", 10)
    TokenLog(disk, DiskHealth()).create()
    log = _tokens(disk)
    for token in range(1, 100):
        log.set(1, token)
    assert len(read_file(disk, "tokens.log")) < 20 * 24
    assert _tokens(disk).all() == {1: 99}


def _with_tokens(disk: FaultyDisk) -> TokenLog:
    TokenLog(disk, DiskHealth()).create()
    log = _tokens(disk)
    log.set(1, 10)
    log.set(2, 10)
    return log


@pytest.mark.parametrize("path", ["tokens.log", SECOND])
def test_one_damaged_file_costs_no_token(disk: FaultyDisk, path: str) -> None:
    _with_tokens(disk)
    disk.rot(path, 33)
    assert _tokens(disk).all() == {1: 10, 2: 10}
    assert not any(damaged for _, damaged in (log.load() for log in _tokens(disk)._logs))


def test_a_directory_of_a_former_version_has_no_second_file(disk: FaultyDisk) -> None:
    _with_tokens(disk)
    disk.unlink(SECOND)
    assert _tokens(disk).all() == {1: 10, 2: 10}
    disk.rot("tokens.log", 33)
    assert _tokens(disk).all() == {1: 10, 2: 10}


@pytest.mark.parametrize("offset", [33, 32 + 24 + 1])
def test_damage_to_tokens_is_mended_from_memory(disk: FaultyDisk, offset: int) -> None:
    log = _with_tokens(disk)
    disk.calls.clear()
    log.repair()
    assert "pwrite" not in disk.calls
    for path in ("tokens.log", SECOND):
        disk.rot(path, offset)
    log.repair()
    assert _tokens(disk).all() == {1: 10, 2: 10}


def test_damage_to_both_token_logs_is_refused(disk: FaultyDisk) -> None:
    _with_tokens(disk)
    for path in ("tokens.log", SECOND):
        disk.rot(path, 33)
    with pytest.raises(CorruptError):
        _tokens(disk)
