"""Systematic Reed-Solomon codes: any k of k+m shards give all others.

Always holds: parity shard i is the sum of each data shard j times 1/(i xor j). This is part of the
stored format.
Source: a Cauchy matrix, every square part of which is regular; Blömer and others, "An XOR-based
erasure-resilient coding scheme" (1995).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache

from sheepfs.core.stripes import Code
from storaged.cold import galois
from storaged.cold.galois import Matrix, Multiply


def derive(
    code: Code, known: Mapping[int, bytes], wanted: Sequence[int], multiply: Multiply
) -> Sequence[bytes]:
    """Return the wanted shards from k known ones: this encodes, decodes and repairs.

    It works on any byte range, if that is the same in all shards. Those that end early count as
    padded with zeros, and the results are as long as the longest.
    """
    if len(known) != code.data:
        raise ValueError(f"{code} needs {code.data} shards, not {len(known)}")
    slots = tuple(sorted(known))
    length = max(map(len, known.values()))
    padded = [known[slot].ljust(length, b"\0") for slot in slots]
    return multiply(_matrix(code, slots, tuple(wanted)), padded)


@lru_cache(maxsize=1024)
def _matrix(code: Code, known: tuple[int, ...], wanted: tuple[int, ...]) -> Matrix:
    return galois.multiply(_generator(code, wanted), galois.inverse(_generator(code, known)))


def _generator(code: Code, slots: tuple[int, ...]) -> Matrix:
    """Return the factors by which these shards follow from the data shards."""
    if not all(0 <= slot < code.shards for slot in slots):
        raise ValueError(f"{code} does not have all the slots {slots}")
    return tuple(
        galois.unit_row(slot, code.data)
        if slot < code.data
        else bytes(galois.reciprocal(slot ^ column) for column in range(code.data))
        for slot in slots
    )
