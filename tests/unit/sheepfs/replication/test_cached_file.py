"""Reading a file where it is cached never starts its disk, which may hang."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from harness.paths import REPOSITORY
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.kernels.local_blocks import read_cached
from sheepfs.replication.cached_file import CachedFile
from storaged.store.disk import FileDisk
from unit.sheepfs.replication.page_cache import bytes_from_disk, evict

DATA = b"a" * BLOCK_SIZE
OFFSETS = range(0, OBJECT_SIZE, BLOCK_SIZE)


def read(file, offset, size):
    return read_cached(file.fd, file.address, offset, size)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "object").write_bytes(DATA * len(OFFSETS))
    return tmp_path / "object"


@pytest.fixture
def file(path: Path) -> Iterator[CachedFile]:
    with closing(CachedFile(str(path))) as opened:
        yield opened


def test_all_of_a_cached_file_is_read_and_nothing_beyond(file: CachedFile) -> None:
    assert all(read(file, offset, BLOCK_SIZE) == DATA for offset in OFFSETS)
    assert read(file, 0, OBJECT_SIZE) == DATA * len(OFFSETS)
    assert read(file, OBJECT_SIZE - BLOCK_SIZE, 2 * BLOCK_SIZE) is None


@pytest.mark.parametrize("size", [BLOCK_SIZE, 64 * BLOCK_SIZE])
@pytest.mark.parametrize("ahead", [0, 80 * BLOCK_SIZE])
def test_a_stream_leaves_all_readahead_to_the_daemon(
    path: Path, file: CachedFile, size: int, ahead: int
) -> None:
    """The kernel's readahead would mark a page, and whoever reads that starts the next one."""
    evict(path)
    disk = FileDisk(path.parent)
    fd = disk.open(path.name)
    for offset in range(0, OBJECT_SIZE, size):
        before = bytes_from_disk()
        data = read(file, offset, size)
        assert bytes_from_disk() == before
        if data is None:
            disk.prefetch(fd, ahead, offset)
            data = disk.pread(fd, size, offset)
        assert data == b"a" * size
    disk.close(fd)


def test_a_block_among_missing_ones_is_read_at_the_first_try(path: Path, file: CachedFile) -> None:
    evict(path)
    disk = FileDisk(path.parent)
    fd = disk.open(path.name)
    assert disk.pread(fd, BLOCK_SIZE, 0) == DATA
    disk.close(fd)
    assert read(file, 0, BLOCK_SIZE) == DATA
    assert read(file, BLOCK_SIZE, BLOCK_SIZE) is None
    assert read(file, 0, 2 * BLOCK_SIZE) is None


def test_an_empty_file_is_refused_and_closed(path: Path) -> None:
    path.write_bytes(b"")
    with pytest.raises(OSError, match="Invalid argument"):
        CachedFile(str(path))
    assert path not in [link.resolve() for link in Path("/proc/self/fd").iterdir()]


@pytest.mark.parametrize("program", ["mount", "storaged"])
def test_the_service_may_ask_what_is_cached(program: str) -> None:
    """None of systemd's groups of system calls has mincore."""
    unit = (REPOSITORY / f"systemd/sheepfs-{program}@.service").read_text()
    assert "mincore" in unit.split("\nSystemCallFilter=")[1].splitlines()[0].split()
