"""The light load that `tools/bench neighbours` times: a request of 4 KiB, then a pause.

It runs in a process of its own, so that nothing else that the benchmark does can delay it.
"""

from __future__ import annotations

import json
import mmap
import os
import random
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path

PROBES = ("commits", "reads")
PAUSE_S = 0.005
BLOCK_BYTES = 4096
Span = tuple[float, float]
"""When something began and ended, by the monotonic clock, which all processes share."""


@contextmanager
def probing(path: Path, probe: str) -> Iterator[list[Span]]:
    """Run the load while the block runs. Afterwards, the list has all its requests."""
    line, pipe = [sys.executable, "-I", __file__, str(path), probe], subprocess.PIPE
    requests: list[Span] = []
    with subprocess.Popen(line, stdin=pipe, stdout=pipe, start_new_session=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        try:
            yield requests
            output, _ = process.communicate()
        finally:
            process.kill()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, line)
    requests += json.loads(output)


def _main(path: str, probe: str) -> None:
    """Print an empty line when ready, and the requests when standard input ends."""
    file, block = os.open(path, os.O_RDWR | os.O_DIRECT), mmap.mmap(-1, BLOCK_BYTES)
    block[:] = os.urandom(BLOCK_BYTES)
    # Each block has one turn, because a second read would find it in a cache.
    offsets = list(range(0, os.fstat(file).st_size, BLOCK_BYTES))
    random.shuffle(offsets)
    os.pwrite(file, block, 0)  # The mount now holds the disk, as it does for a VM.
    os.fdatasync(file)
    print(flush=True)
    requests = []
    for offset in cycle(offsets):
        began = time.monotonic()
        if probe == "commits":
            os.pwrite(file, block, offset)
            os.fdatasync(file)
        else:
            os.preadv(file, [block], offset)
        requests.append((began, time.monotonic()))
        if select.select([sys.stdin], [], [], PAUSE_S)[0]:
            break
    print(json.dumps(requests))


if __name__ == "__main__":
    _main(*sys.argv[1:])
