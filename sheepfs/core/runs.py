"""Runs of equal values and of consecutive numbers, as half-open ranges [start, end)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from typing import Any, TypeVar, overload

_Value = TypeVar("_Value")
_Key = TypeVar("_Key")


@overload
def runs(values: Iterable[_Value]) -> list[tuple[int, int, _Value]]: ...
@overload
def runs(
    values: Iterable[_Value], key: Callable[[_Value], _Key]
) -> list[tuple[int, int, _Key]]: ...
def runs(
    values: Iterable[Any], key: Callable[[Any], Any] | None = None
) -> list[tuple[int, int, Any]]:
    """Split a sequence into runs of equal values: (start, end, value), in order.

    Args:
        key: maps a value to what is compared and returned.
    """
    found = []
    end = 0
    for value, equal in groupby(values, key):
        start = end
        end += len(list(equal))
        found.append((start, end, value))
    return found


def ranges(numbers: Iterable[int]) -> list[tuple[int, int]]:
    """Return the ranges that cover exactly these numbers, in their order."""
    found = []
    start = end = 0
    for number in numbers:
        if number != end:
            if start < end:
                found.append((start, end))
            start = number
        end = number + 1
    return [*found, (start, end)] if start < end else found


def bits_of(numbers: Iterable[int]) -> int:
    """Return the number in which the bits at these positions are set."""
    bits = 0
    for start, end in ranges(numbers):
        bits |= (1 << end) - (1 << start)
    return bits


def set_bits(bits: int) -> Iterator[int]:
    """Yield the positions of bits that are set, the lowest first."""
    return (position for start, end in bit_ranges(bits) for position in range(start, end))


def bit_ranges(bits: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges of bits that are set, the lowest first. Takes a step for each range."""
    position = 0
    while bits:
        zeros = (bits & -bits).bit_length() - 1
        bits >>= zeros
        ones = (~bits & bits + 1).bit_length() - 1
        bits >>= ones
        yield position + zeros, position + zeros + ones
        position += zeros + ones
