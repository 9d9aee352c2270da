"""A writer of stamped blocks, and the check of what it has flushed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from e2e import stamping
from e2e.stamping import BLOCK, STAMP
from sheepctl.quickstart.processes import wait_for


class Writer:
    """A process that writes stamped blocks and fsyncs (stamping.py)."""

    def __init__(self, path: Path, log: Path, seed: int, first: int) -> None:
        self._log = log
        argv = [sys.executable, stamping.__file__, path, log, str(seed), str(first)]
        self._process = subprocess.Popen([str(word) for word in argv])

    def fsyncs(self) -> int:
        """Return how many succeeded so far."""
        return self._log.read_text().count("f") if self._log.exists() else 0

    def errors(self) -> list[int]:
        """Return the errno that ended it, if one did."""
        lines = self._log.read_text().splitlines()
        return [int(line.split()[1]) for line in lines if line.startswith("e")]

    def end(self) -> tuple[dict[int, set[int]], int]:
        """End it.

        Returns:
            block -> the numbers that it may hold, for each block written (0: whatever it held
            before); and the last number.
        """
        self._process.kill()
        self._process.wait(60)
        legal: dict[int, set[int]] = {}
        number = 0
        for line in self._log.read_text().splitlines():
            what, *numbers = line.split()
            if what == "w":
                block, number = map(int, numbers[:2])
                legal.setdefault(block, {0}).add(number)
            elif what == "f":
                # What came before it is durable: only the last one of each block counts.
                legal = {block: {max(values)} for block, values in legal.items()}
        return legal, number


def check(path: Path, durable: dict[int, set[int]]) -> None:
    """Each block is what it may be; from then on it is what it was seen to be."""
    fd = os.open(path, os.O_RDONLY)
    try:
        for block, legal in durable.items():
            data = os.pread(fd, BLOCK, block * BLOCK)
            found = {
                0 if not any(stamp) else stamp[1]
                for stamp in STAMP.iter_unpack(data)
                if stamp[0] == block or not any(stamp)
            }
            assert found <= legal, f"block {block} has {found}, and may have {legal}"
            assert found, f"block {block} has another one's bytes"
            if len(found) == 1:
                durable[block] = found
    finally:
        os.close(fd)


def until_fsyncs(writer: Writer, count: int) -> None:
    before = writer.fsyncs()
    wait_for(lambda: writer.fsyncs() >= before + count, 30, f"{count} more fsyncs")
