"""Segment stores so small that a seed's few writes meet all their limits, and proof of that."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from unittest.mock import patch

from fakes.small_store import SMALL_STORE
from storaged.replica.edge_reads import EdgeReads
from storaged.replica.preloading import Preloader
from storaged.store.segments import bulk_compare, draft, planning, relocation, startup
from storaged.store.segments.cache import ColdError
from storaged.store.segments.checkpoints import Checkpoints
from storaged.store.segments.edges import Edges
from storaged.store.segments.journal import Journal
from storaged.store.segments.sizes import Sizes
from storaged.store.segments.staging import Staging

_SIZES = {
    # Only family seeds have objects of over 64 blocks.
    "log": (176, 176, 512, SMALL_STORE.log),
    "pool": (96, 256, SMALL_STORE.pool),
    "segment": (64, 512, 4096),
    "large": (4, 8, 64),
    "append": (8, 256),
    "unplaced": (16, 1 << 14),
    "cache": (1, 4, 1 << 13),
    "delta": (0, 4, 24),
    "breaks": (1, 2, 16),
}
_EVENTS = {
    "cold pages": (ColdError, "__init__"),
    "waits for the log": (Journal, "relief"),
    "waits for room": (Checkpoints, "make_room"),
    "spills": (draft.Draft, "_spill"),
    "large writes": (Journal, "_write_durably"),
    "staged writes": (Staging, "take"),
    "misaligned writes": (Edges, "widened"),
    "loads of edges": (EdgeReads, "load"),
    "loads of pages": (Preloader, "load_pages"),
    "checkpoints": (Checkpoints, "_checkpoint"),
    "moves": (relocation, "plan"),
    "replayed appends": (startup, "_redo"),
    "batches of a rejoin": (bulk_compare, "changes"),
    "rows of a rejoin": (planning, "_start_of"),
}
EXPECTED = tuple(_EVENTS)


def drawn(seed: int) -> tuple[Sizes, float]:
    """Return a seed's sizes, and the share of reads that the page cache cannot answer."""
    rng = Random(f"sizes {seed}")
    sizes = SMALL_STORE._replace(**{name: rng.choice(values) for name, values in _SIZES.items()})
    return sizes, rng.choice((0.0, 0.2, 0.9))


def fit_whole_objects(world):
    """Undo the drawn sizes that are too small for a row with a whole object."""
    fitting = {name: getattr(SMALL_STORE, name) for name in ("log", "pool", "segment")}
    world.sizes = world.sizes._replace(**fitting)


@contextmanager
def counting(seen: Counter[str]) -> Iterator[None]:
    """Count each of `EXPECTED` in the block."""

    def counted(event, function):
        def call(*arguments):
            seen[event] += 1
            return function(*arguments)

        return call

    with ExitStack() as stack:
        for event, (owner, name) in _EVENTS.items():
            stack.enter_context(patch.object(owner, name, counted(event, getattr(owner, name))))
        yield
