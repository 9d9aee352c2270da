"""The ring finds the same good blocks as its twin, cached or cold."""

import os
import random
import select
import sys
from array import array
from collections.abc import Iterator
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

CONTENT = random.Random(0).randbytes(200 * BLOCK_SIZE + 100)


def new_ring() -> Any:
    try:
        return kernels.compiled("block_reads").Ring()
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
    rng, ring = random.Random(seed), new_ring()
    started: list[tuple[bytes, bytearray, dict[int, bytearray]]] = []
    ended: dict[int, int] = {}
    for _ in range(40):
        if rng.random() < 0.5:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        count = rng.choice([0, 1, MOST_ROWS, rng.randrange(MOST_ROWS)])
        rows = b"".join(random_row(rng, fd) for _ in range(count))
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


def test_each_block_of_a_run_is_judged_alone(fd: int) -> None:
    """The run has a damaged block and a skipped one, and passes the end of the file."""
    offsets = range(140 * BLOCK_SIZE, 204 * BLOCK_SIZE, BLOCK_SIZE)
    rows = [ROW.pack(fd, at, xxh3_64_intdigest(CONTENT[at : at + BLOCK_SIZE])) for at in offsets]
    rows[3], rows[40] = ROW.pack(fd, offsets[3], 1), ROW.pack(-1, offsets[40], 0)
    ring, out = new_ring(), bytearray(MOST_ROWS * BLOCK_SIZE)
    ring.start(b"".join(rows), out, "run")
    wait_for(ring, ended := dict(ring.collect()), 1)
    assert ended == {"run": 2**60 - 1 - 2**3 - 2**40}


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
