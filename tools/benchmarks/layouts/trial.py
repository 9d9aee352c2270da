"""One layout on one fresh file system: stamped requests, and phases that are timed and counted."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.layouts.dense import Dense
from benchmarks.layouts.drive import MIB, Drive
from benchmarks.layouts.model import LARGE, Model
from benchmarks.own_directory import say
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCK_SIZE

BATCH = 32
SAMPLE_S = 0.5
_WORDS = BLOCK_SIZE // 8
_data = memoryview(bytearray(random.randbytes(LARGE * BLOCK_SIZE)))


def writes(store: Model[Any], blocks: Sequence[int], batch: int = BATCH) -> Iterator[int]:
    """Write blocks that hold their own number; yield how many requests each batch was."""
    words = _data.cast("Q")
    for start in range(0, len(blocks), batch):
        some = blocks[start : start + batch]
        for number, block in enumerate(some):
            words[number * _WORDS] = block
            words[number * _WORDS + 1] = time.monotonic_ns()  # An overwrite must differ.
        store.write(some, _data[: len(some) * BLOCK_SIZE])
        yield 1 if batch == LARGE else len(some)


def reads(store: Model[Any], blocks: Sequence[int], batch: int = BATCH) -> Iterator[int]:
    """Read and check what `writes` wrote."""
    for start in range(0, len(blocks), batch):
        some = list(blocks[start : start + batch])
        if store.read(some).cast("Q")[::_WORDS].tolist() != some:
            raise CorruptError("a read returned another block")
        yield 1 if batch == LARGE else len(some)


class Trial:
    """Runs a scenario's phases.

    Args:
        scale: multiplies sizes and time caps.

    Attributes:
        phases: the figures of each. Device counts and processor time are per request.
    """

    def __init__(self, drive: Drive, layout: Callable[[Path], Model[Any]], scale: float) -> None:
        self.drive, self._layout, self._scale = drive, layout, scale
        self.random = random.Random(0)
        self.stores: list[Model[Any]] = []
        self.phases: dict[str, dict[str, Any]] = {}

    def scaled(self, count: int) -> int:
        """Return a size at this trial's scale."""
        return max(1, round(count * self._scale))

    def shuffled(self, numbers: Iterable[int]) -> list[int]:
        """Return the numbers in random order."""
        self.random.shuffle(result := list(numbers))
        return result

    def add_store(self) -> Model[Any]:
        """Return one more store on the drive."""
        self.stores.append(self._layout(self.drive.path / str(len(self.stores))))
        return self.stores[-1]

    def reopen(self, title: str = "") -> Model[Any]:
        """Return the first store with empty caches; with a title, opening it is a phase."""

        def steps() -> Iterator[int]:
            yield from self.add_store().scan()

        self.close()
        self.drive.remount()
        if title:
            self.phase(title, 6, steps())
        else:
            sum(steps())
        return self.stores[0]

    def close(self) -> None:
        """Close all stores."""
        while self.stores:
            self.stores.pop().close()

    def phase(self, title: str, cap_s: float, steps: Iterable[int]) -> int:
        """Take steps until the cap, then a checkpoint; return how many requests were done.

        Raises:
            OSError: it is among the phase's figures, and ends the trial.
        """
        figures = self.phases[title] = {}
        for store in self.stores:
            store.longest_write_s = store.longest_sync_s = store.table_bytes = 0
        samples = [self.drive.space()]
        before, began, done = self._counters(), time.monotonic(), 0
        sampled_s = 0.0
        try:
            for count in steps:
                done += count
                if (elapsed_s := time.monotonic() - began) > max(1, cap_s * self._scale):
                    figures["ended_by"] = "time cap"
                    break
                if elapsed_s > sampled_s + SAMPLE_S:
                    samples.append(self.drive.space())
                    sampled_s = elapsed_s
            for store in self.stores:
                store.flush()
        except OSError as error:
            figures["ended_by"] = error.strerror or str(error)
            raise
        finally:
            seconds = time.monotonic() - began
            figures |= {"done": done, "seconds": seconds, "per_s": done / seconds}
            figures |= {k: (v - before[k]) / max(done, 1) for k, v in self._counters().items()}
            if figures["table_bytes"] or figures["written_kib"] > 1:
                figures |= self._after_writes([*samples, self.drive.space()])
            say(f"  {title}: {done:,} in {seconds:.1f} s {figures.get('ended_by', '')}")
        return done

    def _counters(self) -> dict[str, float]:
        tables = sum(store.table_bytes for store in self.stores)
        return self.drive.counters() | {"cpu_us": time.process_time() * 1e6, "table_bytes": tables}

    def _after_writes(self, samples: list[dict[str, float]]) -> dict[str, float]:
        figures = samples[-1] | {f"peak_{key}": max(s[key] for s in samples) for key in samples[0]}
        figures["longest_write_ms"] = 1000 * max(store.longest_write_s for store in self.stores)
        figures["longest_sync_ms"] = 1000 * max(store.longest_sync_s for store in self.stores)
        if dense := [store for store in self.stores if isinstance(store, Dense)]:
            figures["allocated_mib"] = sum(store.allocated_bytes for store in dense) / MIB
        return figures
