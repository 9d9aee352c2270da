"""A program that applies the pickled rows on its input, and prints how many each flush covered."""

import os
import pickle
import random
import sys
from pathlib import Path

import trio

from e2e.running_store import segment_store
from sheepfs.runtime import poller
from storaged.store.segments import files


async def main(path, sizes, rows, seed):
    rng = random.Random(seed)
    if seed % 2:
        files._SYNC_ALL = 1  # As on a large drive.

    async def flush(count):
        await running.flush()
        os.write(1, b"%d\n" % count)

    async with segment_store(path, sizes) as running, trio.open_nursery() as nursery:
        for at in range(0, len(rows), 2):
            await running.write(rows[at : at + 2])
            if rng.random() < 0.5:
                await flush(at + 2)
            else:
                nursery.start_soon(flush, at + 2)


if __name__ == "__main__":
    poller.run(main, Path(sys.argv[1]), *pickle.load(sys.stdin.buffer))
