"""A disk with many large reads and writes in flight, as in a VM that copies files.

The other workloads think between small requests. So a kill seldom finds the mount in the middle of
a large request, and a drive that begins to hang seldom has one of the mount's reads.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from random import Random

from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from torture.direct_file import OBJECT, DirectFile
from torture.disk_model import SECTOR, Violation
from torture.recorder import Recorder

PIECE = OBJECT // 4
"""In sectors: 1 MiB, the kernel's largest request."""
WRITTEN, READ, HOLES = range(12), range(12, 28), range(28, 32)
"""Numbers of pieces. Each written one has a thread. The read ones never change, so that they stay
in place on the drives."""
READERS = 6
THINK_S = 0.05


class Streams:
    """Checks every byte that it reads. No fault during which it runs may cause an error."""

    name = "streams"

    def __init__(self, mount: Path, recorder: Recorder, rng: Random) -> None:
        self._recorder = recorder
        self._rng = rng
        self._numbers = dict.fromkeys((*WRITTEN, *READ, *HOLES), 0)
        """Piece -> its latest write; 0: it has zeros."""
        self._stopping = threading.Event()
        path = mount / f"{self.name}.raw"
        with path.open("xb") as new:
            new.truncate(HOLES.stop * PIECE * SECTOR)
        with closing(_open_for_writing(path)) as file:
            for piece in (*WRITTEN, *READ):
                self._write(file, piece)
            file.flush()

    @contextmanager
    def running(self, mount: Path) -> Iterator[Callable[[], None]]:
        """Keep the requests coming; yield a function that waits until a write and a flush end."""
        with closing(_open_for_writing(mount / f"{self.name}.raw")) as file:
            self._stopping.clear()
            steps = [partial(self._rewrite, file, piece) for piece in WRITTEN]
            steps += [partial(self._read_any, file)] * READERS
            with ExitStack() as threads:
                for number, step in enumerate(steps):
                    work = partial(self._repeat, step, Random(self._rng.random()))
                    threads.callback(self._recorder.spawn(f"{self.name}.{number}", work).join)
                threads.callback(self._stopping.set)
                try:
                    yield partial(self._commit, file)
                except Exception as error:
                    self._recorder.end(error)  # Report it now: the threads may never return.
                    raise
            file.flush()
            for piece in WRITTEN:
                self._check(file, piece, PIECE)

    def _repeat(self, step: Callable[[Random], None], rng: Random) -> None:
        while not (self._stopping.is_set() or self._recorder.ended.is_set()):
            step(rng)

    def _commit(self, file: DirectFile) -> None:
        file.write_bytes(READ[0] * PIECE, self._content(READ[0]))
        file.flush()

    def _rewrite(self, file: DirectFile, piece: int, rng: Random) -> None:
        self._write(file, piece)
        if rng.random() < 0.25:
            self._check(file, piece, PIECE)
        self._stopping.wait(rng.uniform(0, THINK_S))

    def _read_any(self, file: DirectFile, rng: Random) -> None:
        # A node reads whole pieces for the mount. Smaller reads wait in the mount's own threads.
        self._check(file, rng.choice([*READ, *HOLES]), rng.choice([PIECE, PIECE, PIECE // 8]))

    def _write(self, file: DirectFile, piece: int) -> None:
        self._numbers[piece] = next(self._recorder.write_numbers)
        file.write_bytes(piece * PIECE, self._content(piece))
        self._recorder.note(f"write {self._numbers[piece]} to piece {piece} done", "large writes")

    def _check(self, file: DirectFile, piece: int, sectors: int) -> None:
        found = file.read_bytes(range(piece * PIECE, piece * PIECE + sectors))
        if found != self._content(piece)[: len(found)]:
            raise Violation(f"piece {piece} of {file.path} lacks write {self._numbers[piece]}")
        self._recorder.note(f"read of piece {piece} done", "large reads")

    def _content(self, piece: int) -> bytes:
        number, size = self._numbers[piece], PIECE * SECTOR
        # The period is odd, so that no two blocks of a piece are equal.
        period = Random(number).randbytes(4099) if number else bytes(4099)
        return (period * (size // len(period) + 1))[:size]


def _open_for_writing(path: Path) -> DirectFile:
    """Take the disk. The mount that had it may still be releasing it."""
    wait_for(path.exists, DEADLINE_S, f"{path} to appear")
    file = DirectFile(path)

    def is_taken() -> bool:
        try:
            file.lock()
        except OSError as error:
            if error.errno not in (errno.EBUSY, errno.EAGAIN):
                raise
            return False
        return True

    wait_for(is_taken, DEADLINE_S, f"{path} to be free")
    return file
