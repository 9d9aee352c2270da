"""The compiled read of cached blocks returns what its twin returns."""

import os
import random
from array import array
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from sheepfs import kernels
from sheepfs.core.checksums import block_digests
from sheepfs.core.geometry import BLOCK_SIZE, BLOCKS_PER_OBJECT, OBJECT_SIZE
from sheepfs.kernels import cached_blocks as twin
from sheepfs.replication.cached_file import CachedFile


def result(module: Any, *arguments: Any) -> Any:
    try:
        data = module.read_checked(*arguments)
    except (OSError, ValueError) as error:
        return type(error), error.args
    return data if data is None else hash(bytes(data))


@pytest.mark.parametrize("seed", range(5))
def test_the_kernel_agrees_with_its_twin(tmp_path: Path, seed: int) -> None:
    rng, fast = random.Random(seed), kernels.compiled("cached_blocks")
    content = rng.randbytes(OBJECT_SIZE)
    sums = array("Q", block_digests(memoryview(content)))
    for _ in range(seed * 10):
        sums[rng.randrange(len(sums))] ^= 1 << rng.randrange(64)
    with (tmp_path / "object").open("wb", 0) as writer:
        # Dirty pages stay cached between the two calls; a hole is never cached.
        for at in range(0, OBJECT_SIZE, BLOCK_SIZE):
            if not seed or rng.random() < 0.98 or at + BLOCK_SIZE == OBJECT_SIZE:
                os.pwrite(writer.fileno(), content[at : at + BLOCK_SIZE], at)
        with closing(CachedFile(writer.name)) as file:
            writer.truncate(OBJECT_SIZE - seed * 1000)
            seen = set()
            for _ in range(400):
                count = rng.choice([1, 1, 2, 16, 0, -1, 1024, 1025, rng.randrange(1024)])
                first = rng.choice([0, -1, 1024 - count, *rng.sample(range(BLOCKS_PER_OBJECT), 5)])
                fd = rng.choice([file.fd] * 9 + [writer.fileno()])
                arguments = fd, file.address, sums, first, count
                found = result(fast, *arguments)
                assert found == result(twin, *arguments)
                seen.add(found)
    assert len(seen) > 20
