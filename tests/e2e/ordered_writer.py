"""A writer that logs its writes, and a check that a disk holds a prefix of them."""

from __future__ import annotations

import mmap
import os
import struct
import threading
import time
from pathlib import Path
from random import Random

from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for

BLOCK = 4096
STAMP = struct.Struct("<QQ")
"""Number of the write, number of the block."""


class StampedWriter:
    """Writes numbered blocks one after the other, with O_DIRECT and now and then an fsync."""

    def __init__(self, path: Path, blocks: int, seed: int) -> None:
        self.log: list[int] = []
        """Block of each write, in order; entry i is write number i + 1."""
        self.completed = 0
        self.longest_s = 0.0
        self.problem: BaseException | None = None
        self._path = path
        self._blocks = blocks
        self._random = Random(seed)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> StampedWriter:
        self._thread.start()
        # Until then the disk is free, and a snapshot would hold it against the writer.
        wait_for(lambda: self.completed or self.problem, DEADLINE_S, "the first write")
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        try:
            with mmap.mmap(-1, BLOCK) as buffer:
                fd = os.open(self._path, os.O_RDWR | os.O_DIRECT)
                try:
                    while not self._stop.is_set():
                        self._write(fd, buffer)
                finally:
                    os.close(fd)
        except BaseException as error:
            self.problem = error

    def _write(self, fd: int, buffer: mmap.mmap) -> None:
        block = self._random.randrange(self._blocks)
        self.log.append(block)
        number = len(self.log)
        buffer[:] = STAMP.pack(number, block) * (BLOCK // STAMP.size)
        start = time.monotonic()
        assert os.pwrite(fd, buffer, block * BLOCK) == BLOCK
        self.longest_s = max(self.longest_s, time.monotonic() - start)
        self.completed = number
        if number % 50 == 0:
            os.fsync(fd)


def assert_is_a_prefix(content: bytes, log: list[int], at_least: int, at_most: int) -> None:
    """Check that a disk holds exactly the writes 1..n, for some n between the two."""
    found: dict[int, int] = {}
    for block in range(len(content) // BLOCK):
        piece = content[block * BLOCK : (block + 1) * BLOCK]
        number, place = STAMP.unpack_from(piece)
        assert piece == STAMP.pack(number, place) * (BLOCK // STAMP.size), f"block {block} is torn"
        if number:
            assert place == block
            found[block] = number
    last = max(found.values(), default=0)
    assert at_least <= last <= at_most
    expected = {block: number for number, block in enumerate(log[:last], 1)}
    assert found == expected, f"it is no state between writes (newest write: {last})"
