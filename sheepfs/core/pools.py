"""The numbers of replicated pools. Pure.

Disks with the same number of copies and the same device class share a pool. The last decimal digit
of a pool's number is its copies, and the digit before is its class: 3 is three copies without a
class, 13 is three copies on SSDs, and 23 is three copies on hard disks.
"""

from __future__ import annotations

MAX_COPIES = 5
SSD = "ssd"
HDD = "hdd"
DEVICE_CLASSES = (SSD, HDD)
ANY = "any"
"""What users call the absence of a class. Pools and disks store it as the empty string."""
_CLASSES = ("", *DEVICE_CLASSES)


def make_pool(copies: int, device_class: str = "") -> int:
    """Return the number of a pool. Raises ValueError: there is no such class."""
    return 10 * _CLASSES.index(device_class) + copies


_CLASS_OF = {make_pool(n + 1, name): name for name in _CLASSES for n in range(MAX_COPIES)}
POOLS = frozenset(_CLASS_OF)


def copies_in(pool: int) -> int:
    """Return how many copies a pool keeps of each object."""
    return pool % 10


def class_of_pool(pool: int) -> str:
    """Return the device class that a pool's disks have chosen; empty if they have none."""
    return _CLASS_OF.get(pool, "")


def changed_pool(pool: int, copies: int | None = None, device_class: str | None = None) -> int:
    """Return the pool that has these copies and this class; None: as `pool` has."""
    chosen = class_of_pool(pool) if device_class is None else device_class
    return make_pool(copies or copies_in(pool), chosen)


def describe_pool(pool: int) -> str:
    """Return a pool as people read it: `3 copies`, or `3 copies on ssd`."""
    device_class = class_of_pool(pool)
    return f"{copies_in(pool)} copies on {device_class}" if device_class else f"{pool} copies"
