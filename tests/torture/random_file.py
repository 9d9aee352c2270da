"""Random requests of any alignment to one file, each of them checked against the model.

`python -m torture.random_file FILE SEED` goes on until its standard input ends, and prints a line
now and then.
"""

from __future__ import annotations

import errno
import mmap
import os
import select
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from random import Random

from sheepfs.runtime.syscalls import copy_file_range
from torture.byte_model import ByteModel, check_bytes
from torture.direct_file import PUNCH_HOLE, ZERO_RANGE, fallocate
from torture.disk_model import Violation

OBJECT_BYTES = 4 << 20
MAX_LENGTH = 256 << 10
EDGES = (0, 1, 511, 512, 513, 4095, 4096, 4097, 65536)
"""Distances from the borders between objects, where off-by-one errors live."""
IO_REQUESTS = {"write": 30, "read": 30, "punch": 8, "zero": 6, "seek": 6, "flush": 3}
ALL_REQUESTS = IO_REQUESTS | {"truncate": 4, "close": 2}
"""With their weights. A fault may refuse a truncation, and the open that follows a close."""


class RandomFile:
    """Opens the file when it needs it. Its methods raise Violation and OSError.

    Args:
        content: what the file holds, durably.
        direct: use O_DIRECT, and align requests to 4 KiB.
        note: gets a line before each request.
    """

    def __init__(
        self,
        path: Path,
        rng: Random,
        content: bytes = b"",
        *,
        direct: bool = False,
        max_size: int = 6 * OBJECT_BYTES,
        note: Callable[[str], None] = lambda _line: None,
    ) -> None:
        self.path = path
        self.model = ByteModel(content)
        self._rng = rng
        self._flags, self._unit = (os.O_DIRECT, 4096) if direct else (0, 1)
        self._max_size = max_size
        self._note = note
        self._fd: int | None = None

    @property
    def fd(self) -> int:
        if self._fd is None:
            self._fd = os.open(self.path, os.O_RDWR | self._flags)
        return self._fd

    def run(self, count: int, requests: Mapping[str, int] = ALL_REQUESTS) -> None:
        for name in self._rng.choices([*requests], [*requests.values()], k=count):
            getattr(self, name)()

    def _offset(self, limit: int) -> int:
        rng = self._rng
        border = rng.randrange(0, limit + 1, OBJECT_BYTES)
        near = max(0, min(border + rng.choice([-1, 1]) * rng.choice(EDGES), limit))
        return rng.choice([near, rng.randint(0, limit)]) // self._unit * self._unit

    def _length(self) -> int:
        longest = self._rng.choice([512, 4096, 65536, MAX_LENGTH])
        return self._rng.randint(1, max(1, longest // self._unit)) * self._unit

    def _begin(self, request: str, *numbers: int) -> None:
        self._note(" ".join([request, self.path.name, *map(str, numbers)]))

    def write(self) -> None:
        """Write anywhere, also beyond the end."""
        offset = self._offset(min(self.model.size + MAX_LENGTH, self._max_size - MAX_LENGTH))
        length = self._length()
        data = self._rng.randbytes(length) if self._rng.random() < 0.8 else bytes(length)
        self._begin("write", offset, length)
        self.model.write(offset, data)
        with mmap.mmap(-1, length) as buffer:
            buffer[:] = data
            if os.pwrite(self.fd, buffer, offset) != length:
                raise OSError(errno.EIO, "short write")

    def read(self) -> None:
        """Read anywhere, also across the end."""
        self._compare(self._offset(self.model.size), self._length())

    def _compare(self, offset: int, length: int) -> None:
        self._begin("read", offset, length)
        with mmap.mmap(-1, length) as buffer:
            found = buffer[: os.preadv(self.fd, [buffer], offset)]
        check_bytes(found, self.model.content[offset : offset + length], self.path.name, offset)

    def verify(self) -> None:
        """Check the size and all data."""
        self._check_size()
        self._compare(0, (self.model.size // 4096 + 1) * 4096)

    def _check_size(self) -> None:
        if (size := os.fstat(self.fd).st_size) != self.model.size:
            raise Violation(f"{self.path.name}: size {size} instead of {self.model.size}")

    def truncate(self) -> None:
        size = self._offset(self._max_size)
        self._begin("truncate", size)
        self.model.resize(size)
        os.ftruncate(self.fd, size)
        self._check_size()

    def punch(self) -> None:
        self._clear("punch", PUNCH_HOLE)

    def zero(self) -> None:
        self._clear("zero", ZERO_RANGE)

    def _clear(self, request: str, mode: int) -> None:
        offset = self._offset(self.model.size)
        length = self._length() * self._rng.choice([1, 1, 40])
        self._begin(request, offset, length)
        self.model.clear(offset, length)
        fallocate(self.fd, mode, offset, length)

    def seek(self) -> None:
        """Holes may be smaller than they could be, but hold only zeros."""
        size = self.model.size
        offset = self._rng.randint(0, size)
        self._begin("seek", offset)
        try:
            data = os.lseek(self.fd, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            data = size
        hole = os.lseek(self.fd, offset, os.SEEK_HOLE) if offset < size else size
        what = f"{self.path.name}: from {offset}, data begins at {data} and a hole at {hole}"
        if not (offset <= data <= size and offset <= hole <= size):
            raise Violation(what)
        check_bytes(bytes(data - offset), self.model.content[offset:data], what, offset)

    def copy_from(self, source: RandomFile) -> None:
        """Copy all or part of another file to the same place, with copy_file_range(2)."""
        size = source.model.size
        start = self._rng.choice([0, self._offset(size)])
        end = self._rng.choice([size, self._rng.randint(start, size)])
        self._begin(f"copy {source.path.name} to", start, end - start)
        while start < end:
            done = copy_file_range(source.fd, self.fd, end - start, start, start)
            if not 0 < done <= end - start:
                raise Violation(f"{self.path.name}: copied {done} bytes of {end - start}")
            self.model.write(start, bytes(source.model.content[start : start + done]))
            start += done

    def flush(self) -> None:
        if self._fd is not None:
            self._begin("flush")
            os.fsync(self._fd)
            self.model.flushed()

    def close(self) -> None:
        """Close the file if it is open, which flushes it."""
        fd, self._fd = self._fd, None
        if fd is not None:
            self._begin("close")
            os.close(fd)
            self.model.flushed()

    def abandon(self) -> None:
        """Close the file after an error. Nothing relies on the result."""
        fd, self._fd = self._fd, None
        if fd is not None:
            with suppress(OSError):
                os.close(fd)

    def recover(self) -> None:
        """Check what a crash has left, which must not change from now on."""
        found = self.path.read_bytes()
        self.model.check_crashed(found, self.path.name)
        self.model = ByteModel(found)


def command_line(path: Path, seed: int) -> list[str]:
    """Return how to run this module as a program."""
    python = "env", f"--chdir={Path(__file__).parents[1]}", sys.executable
    return [*python, "-m", "torture.random_file", str(path), str(seed)]


if __name__ == "__main__":
    file = RandomFile(Path(sys.argv[1]), Random(int(sys.argv[2])))
    os.ftruncate(file.fd, 0)
    while not select.select([sys.stdin], [], [], 0)[0]:
        file.run(20)
        file.verify()
        print("good", flush=True)
