"""Arithmetic in GF(256) with the polynomial 0x11d, in plain Python."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache

Matrix = tuple[bytes, ...]
"""Its rows."""
Multiply = Callable[[Matrix, Sequence[bytes]], Sequence[bytes]]
"""The product of two matrices; the rows of the second are shards of equal length."""

_POLYNOMIAL = 0x11D


@cache
def _multiples(factor: int) -> bytes:
    """Return the products of a factor with 0 to 255: a table for `bytes.translate`."""
    products = [0]
    for _ in range(8):
        products += [product ^ factor for product in products]
        factor = (factor << 1) ^ (_POLYNOMIAL if factor & 0x80 else 0)
    return bytes(products)


def reciprocal(number: int) -> int:
    """Return the number whose product with this one is 1. Raises ValueError for 0."""
    return _multiples(number).index(1)


def multiply(matrix: Matrix, shards: Sequence[bytes]) -> Matrix:
    """See `Multiply`."""
    return tuple(_combination(row, shards) for row in matrix)


def _combination(factors: bytes, rows: Sequence[bytes]) -> bytes:
    total = 0
    for factor, row in zip(factors, rows, strict=True):
        total ^= int.from_bytes(row.translate(_multiples(factor)))
    return total.to_bytes(len(rows[0]))


def unit_row(number: int, size: int) -> bytes:
    """Return a row of the identity matrix."""
    return bytes(column == number for column in range(size))


def inverse(matrix: Matrix) -> Matrix:
    """Return the inverse of a regular matrix, by Gauss-Jordan elimination."""
    size = len(matrix)
    rows = [row + unit_row(number, size) for number, row in enumerate(matrix)]
    for column in range(size):
        found = min(number for number in range(column, size) if rows[number][column])
        pivot = rows.pop(found)
        pivot = pivot.translate(_multiples(reciprocal(pivot[column])))
        rows = [_combination(bytes((1, row[column])), (row, pivot)) for row in rows]
        rows.insert(column, pivot)
    return tuple(row[size:] for row in rows)
