"""Runs of equal values and of consecutive numbers, as half-open ranges [start, end)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby, starmap
from typing import Any, TypeVar, overload

_Value = TypeVar("_Value")
_Key = TypeVar("_Key")
_DIGITS = bytes.maketrans(b"\0\1", b"01")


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


def bits_where(flags: Iterable[int]) -> int:
    """Return the number whose bit n is flag n. Each flag is a bool, 0 or 1."""
    return int(bytes(flags).translate(_DIGITS)[::-1] or b"0", 2)


def bits_equal(values: Sequence[int], wanted: int) -> int:
    """Return the number whose bit n says whether value n is the wanted one."""
    if (count := values.count(wanted)) in (0, len(values)):
        return (1 << count) - 1
    return bits_where([value == wanted for value in values])


def set_bits(bits: int) -> Iterator[int]:
    """Yield the positions of bits that are set, the lowest first."""
    return chain.from_iterable(starmap(range, bit_ranges(bits)))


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
