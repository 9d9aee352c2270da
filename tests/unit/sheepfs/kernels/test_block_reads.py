"""The ring finds the same good blocks as its twin, cached or cold."""

import os
import random
import select
import sys
import threading
from array import array
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from xxhash import xxh3_64_intdigest

from fakes.waiting import becomes_readable
from sheepfs import kernels
from sheepfs.core.checksums import block_digests
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.kernels import block_reads
from sheepfs.kernels.block_reads import MOST_ROWS, ROW, read_blocks
from unit.sheepfs.replication.page_cache import bytes_from_disk, evict

CONTENT = random.Random(0).randbytes(200 * BLOCK_SIZE + 100)


def new_ring(remembered_reads: int = 0) -> Any:
    try:
        return kernels.compiled("block_reads").Ring(remembered_reads)
    except OSError as error:
        pytest.skip(f"not applicable: io_uring is not available: {error}")


@pytest.fixture
def fd(tmp_path: Path) -> Iterator[int]:
    with (tmp_path / "object").open("w+b", 0) as file:
        file.write(CONTENT)
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        yield file.fileno()


def pread(fd: int, buffer: bytearray, offset: int) -> int:
    return os.preadv(fd, (buffer,), offset)


def random_row(rng: random.Random, fd: int) -> bytes:
    offset = rng.choice([rng.randrange(203) * BLOCK_SIZE] * 9 + [rng.getrandbits(32), 7])
    checksum = xxh3_64_intdigest(CONTENT[offset : offset + BLOCK_SIZE])
    wrong = (rng.random() < 0.1) << rng.randrange(64)
    return ROW.pack(rng.choice([fd] * 18 + [-1, 1 << 30]), offset, checksum ^ wrong)


def run_of(fd: int, first: int, count: int) -> bytes:
    offsets = range(first * BLOCK_SIZE, (first + count) * BLOCK_SIZE, BLOCK_SIZE)
    return b"".join(
        ROW.pack(fd, at, xxh3_64_intdigest(CONTENT[at : at + BLOCK_SIZE])) for at in offsets
    )


def random_rows(rng: random.Random, fd: int, count: int) -> bytes:
    """Return single rows, and runs that may pass the end of the file."""
    rows = b""
    while len(rows) < count * ROW.size:
        is_run = rng.random() < 0.2
        rows += run_of(fd, rng.randrange(200), rng.randrange(40)) if is_run else random_row(rng, fd)
    return rows[: count * ROW.size]


def good_blocks(out: bytearray, mask: int) -> dict[int, bytearray]:
    return {i: out[i * BLOCK_SIZE : (i + 1) * BLOCK_SIZE] for i in range(64) if mask >> i & 1}


def wait_for(ring: Any, ended: dict[Any, int], count: int) -> None:
    with select.epoll() as poll:
        poll.register(ring.fileno(), select.EPOLLIN)
        while len(ended) < count:
            assert poll.poll(30)
            ended.update(ring.collect())


@pytest.mark.parametrize("seed", range(10))
def test_the_ring_agrees_with_its_twin(fd: int, seed: int) -> None:
    rng, ring = random.Random(seed), new_ring([0, 1, 1000][seed % 3])
    started: list[tuple[bytes, bytearray, dict[int, bytearray]]] = []
    ended: dict[int, int] = {}
    for _ in range(40):
        if rng.random() < 0.5:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        count = rng.choice([0, 1, MOST_ROWS, rng.randrange(MOST_ROWS)])
        rows = random_rows(rng, fd, count)
        out = bytearray(count * BLOCK_SIZE)
        if (early := ring.start(rows, out, len(started))) is not None:
            started.append((rows, out, good_blocks(out, early)))
        ended.update(ring.collect())
    wait_for(ring, ended, len(started))
    assert any(ended.values())
    for key, (rows, out, early) in enumerate(started):
        expected = bytearray(len(out))
        assert ended[key] == read_blocks(pread, rows, expected)
        assert good_blocks(out, ended[key]) == good_blocks(expected, ended[key])
        assert early.items() <= good_blocks(expected, ended[key]).items()
        out.clear()  # Only a buffer that was released can be resized.


@pytest.mark.parametrize("remembered_reads", [0, 1000])
def test_each_block_of_a_run_is_judged_alone(fd: int, remembered_reads: int) -> None:
    """The run has a damaged block and a skipped one, and passes the end of the file."""
    offsets = range(140 * BLOCK_SIZE, 204 * BLOCK_SIZE, BLOCK_SIZE)
    rows = [ROW.pack(fd, at, xxh3_64_intdigest(CONTENT[at : at + BLOCK_SIZE])) for at in offsets]
    rows[3], rows[40] = ROW.pack(fd, offsets[3], 1), ROW.pack(-1, offsets[40], 0)
    ring, out = new_ring(remembered_reads), bytearray(MOST_ROWS * BLOCK_SIZE)
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    ring.start(b"".join(rows), out, "run")
    wait_for(ring, ended := dict(ring.collect()), 1)
    assert ended == {"run": 2**60 - 1 - 2**3 - 2**40}


def blocks_from_drive(ring: Any, fd: int, first: int, count: int) -> int:
    """Read a run, check its bytes, and return how many of its blocks the drive had to give."""
    before, out = bytes_from_disk(), bytearray(count * BLOCK_SIZE)
    ring.start(run_of(fd, first, count), out, "run")
    wait_for(ring, ended := dict(ring.collect()), 1)
    assert ended == {"run": 2**count - 1}
    assert out == CONTENT[first * BLOCK_SIZE : (first + count) * BLOCK_SIZE]
    return (bytes_from_disk() - before) // BLOCK_SIZE


@pytest.mark.parametrize(
    ("remembered_reads", "count", "expected"),
    [(1000, 16, [16, 16, 0]), (1000, 64, [64, 64, 0]), (1000, 1, [1, 0, 0]), (0, 16, [16, 0, 0])],
)
def test_a_cold_run_enters_the_page_cache_at_its_second_read(
    fd, tmp_path, remembered_reads, count, expected
):
    ring = new_ring(remembered_reads)
    evict(tmp_path / "object")
    assert [blocks_from_drive(ring, fd, 5, count) for _ in expected] == expected


def test_a_cached_run_comes_from_memory_at_its_first_read(fd):
    assert blocks_from_drive(new_ring(1000), fd, 5, 16) == 0


def test_a_cold_run_has_the_writes_that_are_only_in_the_page_cache(fd, tmp_path):
    offset = 7 * BLOCK_SIZE
    os.pwrite(fd, bytes(BLOCK_SIZE), offset)
    os.fsync(fd)
    evict(tmp_path / "object")
    os.pwrite(fd, CONTENT[offset : offset + BLOCK_SIZE], offset)
    blocks_from_drive(new_ring(1000), fd, 5, 16)


def test_cold_runs_keep_no_buffer_and_no_descriptor(fd, tmp_path):
    ring = new_ring(100_000)
    descriptors = len(os.listdir("/proc/self/fd"))
    evict(tmp_path / "object")
    # Were the buffers used up, a run would fill the cache for the next one, which overlaps it.
    assert {blocks_from_drive(ring, fd, first, 16) for first in range(150)} == {16}
    assert len(os.listdir("/proc/self/fd")) == descriptors


def test_more_cold_runs_than_buffers_are_read_at_once(fd, tmp_path):
    ring, ended = new_ring(100_000), {}
    evict(tmp_path / "object")
    for first in range(8):
        rows = b"".join(run_of(fd, first + 12 * number, 4) for number in range(16))
        assert ring.start(rows, bytearray(MOST_ROWS * BLOCK_SIZE), first) is not None
    ended.update(ring.collect())
    wait_for(ring, ended, 8)
    assert set(ended.values()) == {2**MOST_ROWS - 1}


@pytest.mark.timeout(10)
def test_other_threads_run_while_opening_a_cold_file_blocks(tmp_path):
    """The watchdog is such a thread (I12). Opening a FIFO blocks until it has a writer."""
    ring, path, is_done = new_ring(1000), tmp_path / "fifo", threading.Event()
    os.mkfifo(path)

    def unblock():
        while not is_done.wait(0.001):
            with suppress(OSError):  # There is no reader yet.
                os.close(os.open(path, os.O_WRONLY | os.O_NONBLOCK))

    fd, thread = os.open(path, os.O_PATH), threading.Thread(target=unblock)
    thread.start()
    try:
        assert ring.start(run_of(fd, 0, 16), bytearray(16 * BLOCK_SIZE), "run") == 0
    finally:
        is_done.set()
        thread.join()
        os.close(fd)


def test_adjacent_blocks_take_one_place_in_the_ring() -> None:
    ring, (source, sink) = new_ring(), os.pipe()
    rows = b"".join(ROW.pack(source, n * BLOCK_SIZE, 0) for n in range(16))
    out = bytearray(16 * BLOCK_SIZE)
    assert [ring.start(rows, out, key) for key in range(32)] == [0] * 32
    os.close(sink)
    wait_for(ring, {}, 32)
    os.close(source)


@pytest.mark.parametrize(("size", "blocks"), [(15, 0), (17, 1), (16, 0), (16, 2), (65 * 16, 65)])
def test_rows_that_do_not_fit_the_buffer_are_refused(size: int, blocks: int) -> None:
    rows, out = bytes(size), bytearray(blocks * BLOCK_SIZE)
    with pytest.raises(ValueError, match="do not fit"):
        read_blocks(pread, rows, out)
    with pytest.raises(ValueError, match="do not fit"):
        new_ring().start(rows, out, None)


def test_reads_that_hang_fill_the_ring_and_keep_their_buffers() -> None:
    ring, (source, sink), key = new_ring(), os.pipe(), object()
    rows, out = ROW.pack(source, 0, 0) * MOST_ROWS, bytearray(MOST_ROWS * BLOCK_SIZE)
    references = sys.getrefcount(key)
    assert [ring.start(rows, out, key) for _ in range(3)] == [0, 0, None]
    assert ring.collect() == []
    with pytest.raises(BufferError):
        out.clear()
    os.close(sink)
    ended: list[Any] = []
    while len(ended) < 2:
        assert becomes_readable(ring, 30)
        ended += [mask for _, mask in ring.collect()]
    assert ended == [0, 0]
    assert sys.getrefcount(key) == references
    os.close(source)


@pytest.mark.parametrize("is_compiled", [False, True])
def test_a_run_is_good_only_as_a_whole(is_compiled):
    are_good = (kernels.compiled("block_reads") if is_compiled else block_reads).are_good
    data = memoryview(bytearray(os.urandom(3 * BLOCK_SIZE)))
    sums = array("Q", block_digests(data))
    assert are_good(data, sums)
    assert not are_good(data, sums[:2])
    assert not are_good(data[:-1], sums)
    data[-1] ^= 1
    assert not are_good(data, sums)
