"""Which retired bases of one index are merged into their heirs. Pure.

Each deleted snapshot leaves a retired base. As in a log-structured merge tree, small ones are
merged and large ones stay, so that there are few and no block is copied often.

Always holds: a block moves to its oldest heir only, and the others inherit it from there. So that
heir must take no writes, unless nobody else needs the block.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Mapping
from typing import TypeAlias

SMALL_BLOCKS = 16
"""A base with fewer is always worth merging."""
LARGE_BLOCKS = 256
"""A base with as many is never worth it, if it has several heirs."""
LEAST_MERGED = 4
HEIRS_PER_MERGED = 4
"""A merge rewrites the header of each heir, so with many heirs it waits for more bases."""

Blocks: TypeAlias = Mapping[int, set[int]]
"""Object -> numbers of blocks."""


def least_to_merge(heirs: set[int], frozen: Container[int]) -> int:
    """Return how many bases make a merge worth it."""
    return 1 if _is_alone(heirs, frozen) else max(LEAST_MERGED, len(heirs) // HEIRS_PER_MERGED)


def _is_alone(heirs: set[int], frozen: Container[int]) -> bool:
    """An object that takes writes is faster without bases, and overwrites in place."""
    return len(heirs) == 1 and min(heirs) not in frozen


def plan_merge(uses: Mapping[int, Blocks], frozen: Container[int]) -> dict[int, dict[int, int]]:
    """Return heir -> block -> the base from which it takes it over.

    Args:
        uses: retired base -> what each heir inherits of it.
        frozen: the heirs that take no writes.
    """
    heirs = set[int]().union(*uses.values())
    shares = {base: found for base in uses if (found := _shares(uses[base], frozen))}
    merged = list(shares) if _is_alone(heirs, frozen) else _small(shares)
    moves: dict[int, dict[int, int]] = defaultdict(dict)
    for base in merged if len(merged) >= least_to_merge(heirs, frozen) else ():
        for heir, blocks in shares[base].items():
            moves[heir] |= dict.fromkeys(sorted(blocks), base)
    return dict(moves)


def _shares(uses: Blocks, frozen: Container[int]) -> Blocks:
    """Divide a base's blocks among its heirs; empty if some would have to be stored twice."""
    shares: dict[int, set[int]] = {}
    taken: set[int] = set()
    private: set[int] = set()
    for heir in sorted(uses):
        if not private.isdisjoint(uses[heir]):
            return {}
        if rest := uses[heir] - taken:
            shares[heir] = rest
            taken |= rest
            if heir not in frozen:
                private |= rest
    return shares


def _small(shares: Mapping[int, Blocks]) -> list[int]:
    """Of each oldest heir's bases, keep those that are larger than all smaller ones together."""
    sizes = {base: sum(map(len, each.values())) for base, each in shares.items()}
    by_heir: dict[int, list[int]] = defaultdict(list)
    for base in sorted(sizes, key=sizes.__getitem__):
        if sizes[base] < LARGE_BLOCKS:
            by_heir[min(shares[base])].append(base)
    for bases in by_heir.values():
        while bases and sizes[bases[-1]] >= max(SMALL_BLOCKS, sum(sizes[b] for b in bases[:-1])):
            bases.pop()
    return [base for bases in by_heir.values() for base in bases]
