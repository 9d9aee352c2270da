"""Cold pools as the cluster map has them: a code, and a stripe of nodes for each placement group.

Always holds: a cold pool's number is above 128, so that it is never that of a replicated pool. It
is also the first byte of its packs' ids.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import pool_of

COLD_POOLS = range(129, 256)
POOL_SHIFT = 56
COPIES_SHIFT = 53
AFTER_SPLIT = 6
"""In a pack's id in place of the copies, which follow in 3 bits, and the doublings less 1 in 4."""
WITH_CLASS = 7
"""Likewise, for a pool with a device class. The pool follows in 5 bits, and the doublings in 5."""
MAX_DATA = 8
MAX_PARITY = 3
_LIMITS = f"a code is k+m, like 4+2: 1 to {MAX_DATA} data and 1 to {MAX_PARITY} parity shards"


def is_pack(number: int) -> bool:
    """Return whether a number is the id of a pack, and so of no layer and no object."""
    return number >> POOL_SHIFT in COLD_POOLS and not pool_of(number)


def copies_of_pack(pack: int) -> int:
    """Return the replicated pool of the objects that may name a pack."""
    copies = pack >> COPIES_SHIFT & 7
    if copies == WITH_CLASS:
        return pack >> COPIES_SHIFT - 5 & 31
    return pack >> COPIES_SHIFT - 3 & 7 if copies == AFTER_SPLIT else copies


def doublings_of_pack(pack: int) -> int:
    """Return how often the groups of that pool had doubled when a pack was made."""
    if pack >> COPIES_SHIFT & 7 == WITH_CLASS:
        return pack >> COPIES_SHIFT - 10 & 31
    return 1 + (pack >> COPIES_SHIFT - 7 & 15) if pack >> COPIES_SHIFT & 7 == AFTER_SPLIT else 0


@dataclass(frozen=True, slots=True)
class Code:
    """How many data and parity shards a pack has. Their slots count from 0, data first."""

    data: int
    parity: int

    def __post_init__(self) -> None:
        if not (1 <= self.data <= MAX_DATA and 1 <= self.parity <= MAX_PARITY):
            raise UsageError(_LIMITS)

    def __str__(self) -> str:
        return f"{self.data}+{self.parity}"

    @classmethod
    def parse(cls, text: str) -> Code:
        """Parse `4+2`. Raises UsageError."""
        if found := re.fullmatch(r"\s*([0-9]{1,3})\s*\+\s*([0-9]{1,3})\s*", text):
            return cls(int(found[1]), int(found[2]))
        raise UsageError(_LIMITS)

    @property
    def shards(self) -> int:
        """Data and parity together."""
        return self.data + self.parity


@dataclass(frozen=True, slots=True)
class Slot:
    """The place of one shard of each pack of a stripe.

    Attributes:
        node: where the shards belong; None: the slot is empty.
        former: while it is not filled, the last node that had them all, even if that was given up.
        is_filled: `node` has them all.
    """

    node: int | None = None
    former: int | None = None
    is_filled: bool = False

    @property
    def holder(self) -> int | None:
        """The node that has all the slot's shards, and must keep them."""
        return self.node if self.is_filled else self.former


@dataclass(frozen=True, slots=True)
class Stripe:
    """The slots of one placement group, data first. `changed` is 0 until it first gets nodes."""

    changed: int
    slots: tuple[Slot, ...]

    @classmethod
    def new(cls, code: Code) -> Stripe:
        """Return a stripe of a new pool; `next_stripes` gives it all its nodes at once."""
        return cls(0, (Slot(),) * code.shards)

    @property
    def nodes(self) -> set[int]:
        """The nodes of all slots, former ones included."""
        return {n for slot in self.slots for n in (slot.node, slot.former) if n is not None}


@dataclass(frozen=True, slots=True)
class ColdPool:
    """One cold pool. `unknown`: fields of a newer version, as they were read (I17)."""

    code: Code
    stripes: tuple[Stripe, ...]
    unknown: Mapping[str, Any] = field(default_factory=dict)
    closed: int = 0
    """Not 0: it takes no new packs (`ColdPoolRecord.closed`)."""

    def as_json(self) -> dict[str, Any]:
        """Return its part of the encoded map. A filled slot is just its node."""
        rows = [
            [stripe.changed, *(s.node if s.is_filled else [s.node, s.former] for s in stripe.slots)]
            for stripe in self.stripes
        ]
        closed = {"closed": self.closed} if self.closed else {}
        return {**self.unknown, "code": str(self.code), "stripes": rows, **closed}

    @classmethod
    def from_json(cls, raw: Mapping[str, Any]) -> ColdPool:
        """Parse `as_json`. Raises one of `MALFORMED`, or UsageError."""
        code = Code.parse(raw["code"])
        stripes = tuple(Stripe(int(row[0]), tuple(map(_slot, row[1:]))) for row in raw["stripes"])
        if any(len(stripe.slots) != code.shards for stripe in stripes):
            raise ValueError(f"a stripe of {code} does not have {code.shards} slots")
        unknown = {name: raw[name] for name in raw.keys() - {"code", "stripes", "closed"}}
        return cls(code, stripes, unknown, int(raw.get("closed", 0)))


def _slot(raw: Any) -> Slot:
    if isinstance(raw, int):
        return Slot(raw, is_filled=True)
    node, former = (None if each is None else int(each) for each in raw)
    return Slot(node, former)
