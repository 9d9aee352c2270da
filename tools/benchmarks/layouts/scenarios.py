"""The workloads. A request is a block of 4 KiB, unless a phase's title names something else."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.layouts.dense import Dense
from benchmarks.layouts.drive import extents
from benchmarks.layouts.model import LARGE
from benchmarks.layouts.trial import Trial, reads, writes
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, MAX_OBJECTS

ROUNDS = 8


def objects_of(layer: int, count: int) -> range:
    """Return a layer's first oids."""
    return range(layer * MAX_OBJECTS, layer * MAX_OBJECTS + count)


def blocks_of(oids: range) -> range:
    """Return all blocks of these objects."""
    return range(oids.start * BLOCKS_PER_OBJECT, oids.stop * BLOCKS_PER_OBJECT)


def _one_block_each(trial: Trial, oids: range) -> list[int]:
    index = trial.random.randrange
    return trial.shuffled(oid * BLOCKS_PER_OBJECT + index(BLOCKS_PER_OBJECT) for oid in oids)


def spread(trial: Trial) -> None:
    """Write one block to each object of a disk that grows to 64 GiB, 640 GiB and 4 TB."""
    store = trial.add_store()
    written: list[int] = []
    stages = [(16_384, 10), (163_840, 45), (1_000_000, 45)]
    if isinstance(store, Dense) and store.unit > 1:
        stages.pop()  # It would not fit.
    for objects, cap_s in stages:
        blocks = _one_block_each(trial, range(len(written), trial.scaled(objects)))
        title = f"first writes, to {trial.scaled(objects):,} objects"
        done = trial.phase(title, cap_s, writes(store, blocks))
        trial.phases[title]["extents"] = sum(map(extents, store.root.iterdir()))
        written += blocks[:done]
        title = f"overwrites, of up to {trial.scaled(objects):,} objects"
        trial.phase(title, 2, writes(store, trial.shuffled(written)))
        if done < len(blocks):
            break
    written = trial.shuffled(written)
    trial.phase("reads", 2, reads(store, written))
    store = trial.reopen("open, objects")
    # So few that most find no page which an earlier one has read.
    trial.phase("reads, tables uncached", 2, reads(store, written[:500], 1))


def full(trial: Trial) -> None:
    """Read and overwrite full objects, each once between checkpoints as on a very large disk."""
    oids = objects_of(0, trial.scaled(256))
    store = trial.add_store()

    def overwrites() -> Iterator[int]:
        for _ in range(ROUNDS):
            yield from writes(store, _one_block_each(trial, oids))
            store.flush()

    done = trial.phase("1 MiB first writes", 10, writes(store, blocks_of(oids), LARGE))
    oids = oids[: done * LARGE // BLOCKS_PER_OBJECT]
    store = trial.reopen("open, objects")
    trial.phase("reads, tables uncached", 2, reads(store, _one_block_each(trial, oids), 1))
    trial.phase("1 MiB reads", 2, reads(store, blocks_of(oids), LARGE))
    trial.phase("overwrites", 3, overwrites())
    if isinstance(store, Dense):
        store.appends_deltas = True
        trial.phase("overwrites, as deltas", 3, overwrites())


def aged(trial: Trial) -> None:
    """Fill a disk in random order, mixed with as many writes to layers that are deleted again."""
    oids, others = objects_of(0, trial.scaled(64)), trial.scaled(16)
    store = trial.add_store()
    disk = trial.shuffled(blocks_of(oids))

    def rounds() -> Iterator[int]:
        for number in range(ROUNDS):
            share = disk[number::ROUNDS]
            layer = trial.shuffled(blocks_of(objects_of(number + 2, others)))[: len(share)]
            yield from writes(store, trial.shuffled(share + layer))
            store.delete(objects_of(number + 1, others))
            store.flush()
        store.delete(objects_of(ROUNDS + 1, others))

    def rewrites(dense: Dense) -> Iterator[int]:
        for oid in oids:
            dense.defragment(oid)
            yield 1

    trial.phase("first writes", 40, rounds())
    if "ended_by" in trial.phases["first writes"]:
        return
    store = trial.reopen()
    trial.phase("1 MiB reads", 2, reads(store, blocks_of(oids), LARGE))
    trial.phase("1 MiB overwrites", 2, writes(store, blocks_of(oids), LARGE))
    new = blocks_of(objects_of(ROUNDS + 2, len(oids)))
    trial.phase("1 MiB first writes", 2, writes(store, new, LARGE))
    if isinstance(store, Dense):
        store.seeks_runs = False
        new = blocks_of(objects_of(ROUNDS + 3, others))
        trial.phase("1 MiB first writes, into gaps", 2, writes(store, new, LARGE))
        store.seeks_runs = True
        done = trial.phase("rewrite, objects", 3, rewrites(store))
        store = trial.reopen()
        trial.phase("1 MiB reads, rewritten", 2, reads(store, blocks_of(oids[:done]), LARGE))


def layers(trial: Trial) -> None:
    """Create, open and delete small layers, each with one block in each of two objects."""
    store = trial.add_store()
    made = [objects_of(layer, 2) for layer in range(trial.scaled(100_000))]
    blocks = [block for oids in made for block in _one_block_each(trial, oids)]

    def deletions() -> Iterator[int]:
        for layer in trial.shuffled(range(done)):
            store.delete(made[layer])
            yield 1

    done = trial.phase("create, layers", 30, (1 for _ in writes(store, blocks, 2)))
    store = trial.reopen("open, objects")
    some = trial.shuffled(blocks[: 2 * done])[:500]
    trial.phase("reads, tables uncached", 2, reads(store, some, 1))
    trial.phase("delete, layers", 6, deletions())


def shared(trial: Trial) -> None:
    """Write one block to each object of 640 GiB, in three stores that sync at the same time."""
    stores = [trial.add_store() for _ in range(3)]
    blocks = _one_block_each(trial, range(trial.scaled(163_840)))
    steps = zip(*(writes(store, blocks) for store in stores), strict=True)
    trial.phase("first writes", 20, map(sum, steps))
