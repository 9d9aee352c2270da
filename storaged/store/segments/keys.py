"""The keys of the index: a kind and three numbers, big-endian so that they sort.

| kind    | numbers                  | value                                         |
| RECORD  | 0, shelf, oid            | the record                                    |
| FAMILY  | place, shelf, oid        | none: finds all that can share blocks with it |
| GROUP   | pool, bucket, oid        | none; obsolete, see `obsolete_keys`           |
| RETIRED | place, serial number, 0  | shared blocks that their owner has dropped    |

A *name* is `shelf << 64 | oid`. Objects are on shelf 0, and copies in quarantine on others, below
`HIDDEN`.

Always holds: no key depends on the number of groups, so a group splits without a write.
"""

from __future__ import annotations

import struct

from sheepfs.core.geometry import pg_of, place_of, pool_of
from storaged.store.rows import HIDDEN, SHELF

KEY = struct.Struct(">BQQQ")
RECORD, FAMILY, GROUP, RETIRED = range(4)
HIDDEN_NAMES = range(HIDDEN, 5 * HIDDEN)
"""For the records of an unfinished conversion. A store that serves has none."""
_BUCKETS = 256
PRESENT = b"\1"


def record_key(name: int) -> bytes:
    """Return the key of a record."""
    return KEY.pack(RECORD, 0, *divmod(name, SHELF))


def name_in(key: bytes) -> int:
    """Return the name in a key of kind RECORD or FAMILY."""
    return int.from_bytes(key[-16:])


def family_key(name: int) -> bytes:
    """Return the key that lists a record in its family."""
    shelf, oid = divmod(name, SHELF)
    return KEY.pack(FAMILY, place_of(oid), shelf, oid)


def obsolete_keys(name: int) -> list[bytes]:
    """Return the keys that release 64228979 wrote beside a record, and that no release reads."""
    return [KEY.pack(GROUP, pool_of(name), pg_of(name, _BUCKETS), name)] if name < SHELF else []


def family_range(place: int) -> tuple[bytes, bytes]:
    """Return the range of a family's keys: its oldest object first, the quarantine last."""
    return KEY.pack(FAMILY, place, 0, 0), KEY.pack(FAMILY, place + 1, 0, 0)
