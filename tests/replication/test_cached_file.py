"""Reading a file where it is cached never starts its disk, which may hang."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.replication.cached_file import CachedFile

DATA = b"a" * BLOCK_SIZE
OFFSETS = range(0, OBJECT_SIZE, BLOCK_SIZE)


def bytes_from_disk() -> int:
    """Return how much this thread has asked of disks, readahead included."""
    counters = Path("/proc/thread-self/io")
    if not counters.exists():
        pytest.skip("the kernel does not count I/O")
    return int(counters.read_text().split("read_bytes:")[1].split()[0])


def evict(path: Path) -> None:
    """Drop a file from the page cache."""
    with path.open("rb", 0) as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    with closing(CachedFile(str(path))) as probe:
        probe._scan()
        if any(probe._cached):
            pytest.skip("this file system keeps its files in memory")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "object").write_bytes(DATA * len(OFFSETS))
    return tmp_path / "object"


@pytest.fixture
def file(path: Path) -> Iterator[CachedFile]:
    with closing(CachedFile(str(path))) as opened:
        yield opened


def test_all_of_a_cached_file_is_read_and_nothing_beyond(file: CachedFile) -> None:
    assert all(file.read(offset, BLOCK_SIZE) == DATA for offset in OFFSETS)
    assert file.read(0, OBJECT_SIZE) == DATA * len(OFFSETS)
    assert file.read(OBJECT_SIZE - BLOCK_SIZE, 2 * BLOCK_SIZE) is None


@pytest.mark.parametrize("size", [BLOCK_SIZE, 64 * BLOCK_SIZE])
def test_a_stream_leaves_all_readahead_to_the_daemon(
    path: Path, file: CachedFile, size: int
) -> None:
    """Readahead marks a cached page, and whoever reads that one starts the next readahead."""
    for _ in range(2):  # The second time, every page has been read before.
        evict(path)
        with path.open("rb", 0) as daemon:
            for offset in range(0, OBJECT_SIZE, size):
                before = bytes_from_disk()
                data = file.read(offset, size)
                assert bytes_from_disk() == before
                assert (data or os.pread(daemon.fileno(), size, offset)) == b"a" * size


def test_a_block_among_missing_ones_is_read_once_the_daemon_has_read_it(
    path: Path, file: CachedFile
) -> None:
    evict(path)
    with path.open("rb", 0) as daemon:
        os.posix_fadvise(daemon.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        assert daemon.read(BLOCK_SIZE) == DATA
    assert file.read(0, BLOCK_SIZE) is None
    assert file.read(0, BLOCK_SIZE) == DATA


def test_an_empty_file_is_refused_and_closed(path: Path) -> None:
    path.write_bytes(b"")
    with pytest.raises(OSError, match="Invalid argument"):
        CachedFile(str(path))
    assert path not in [link.resolve() for link in Path("/proc/self/fd").iterdir()]


def test_the_mounts_service_may_ask_what_is_cached() -> None:
    """None of systemd's groups of system calls has mincore."""
    unit = (Path(__file__).parents[2] / "systemd/sheepfs-mount@.service").read_text()
    assert "mincore" in unit.split("\nSystemCallFilter=")[1].splitlines()[0].split()
