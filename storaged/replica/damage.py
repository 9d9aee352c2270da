"""The one record of what a node has found damaged: copies, packs and shards.

Whoever finds damage notes it here. `storaged.scrub.damage_keeper` saves the record, and examines
each entry until it ends.

Always holds:
- An entry is a reason to look, and to tell the operator. No data is changed on its word alone.
- The record is bounded: beyond `MAX_PROBLEMS` of a kind, only their groups are remembered.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any

import trio

from sheepfs.core.geometry import describe_oid
from sheepfs.core.stripes import is_pack

MAX_PROBLEMS = 1000

DAMAGED = "damaged"
"""This node's copy of an object is bad."""
UNEQUAL = "unequal"
"""Copies of one group differ, and nothing tells which one is right."""
MISSING = "missing"
"""A map names an object that no member has."""
LOST_PACK = "lost-pack"
"""Objects here need blocks of a pack that cannot be decoded."""
SHARD = "shard"
"""This node's shard of a pack is bad."""
OF_OBJECTS = DAMAGED, UNEQUAL, MISSING
KINDS = (*OF_OBJECTS, LOST_PACK, SHARD)

Group = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Problem:
    """One entry.

    Attributes:
        oid: of an object, or a pack's id.
        blocks: of `DAMAGED`; empty: header or table.
        group: (copies, pg) of a pack, (cold pool, pg) of a shard; an object's follows from its id.
        is_final: it is confirmed, and a repair has failed.
    """

    oid: int
    what: str
    detail: str = ""
    blocks: tuple[int, ...] = ()
    group: Group | None = None
    is_final: bool = True

    def as_json(self) -> dict[str, Any]:
        """Return the JSON form, for operators."""
        return {
            "oid": self.oid,
            "object": f"pack {self.oid:016x}" if is_pack(self.oid) else describe_oid(self.oid),
            "what": self.what,
            "detail": self.detail,
            "blocks": list(self.blocks),
        }


class DamageRecord:
    """One node's entries. Loop only.

    Attributes:
        overflow: (kind, group) that had more entries than there was room for.
        changed: set at each change; the keeper replaces it.
    """

    def __init__(self, place_of: Callable[[int], Group]) -> None:
        self.overflow: set[tuple[str, Group]] = set()
        self.changed = trio.Event()
        self._place_of = place_of
        self._entries: dict[str, dict[int, Problem]] = {kind: {} for kind in KINDS}

    def __iter__(self) -> Iterator[Problem]:
        return iter([problem for kind in KINDS for problem in self.of(kind)])

    def of(self, what: str) -> Collection[Problem]:
        """Return the entries of one kind."""
        return self._entries[what].values()

    def final(self, *kinds: str) -> list[Problem]:
        """Return the entries of some kinds that could not be repaired."""
        return [problem for kind in kinds for problem in self.of(kind) if problem.is_final]

    def get(self, oid: int, what: str) -> Problem | None:
        """Return one entry, if it exists."""
        return self._entries[what].get(oid)

    def group_of(self, problem: Problem) -> Group:
        """Return the group or stripe that an entry belongs to."""
        return problem.group or self._place_of(problem.oid)

    def add(self, problem: Problem) -> bool:
        """Keep an entry; return whether it is news. Only a final one replaces a final one."""
        entries = self._entries[problem.what]
        known = entries.get(problem.oid)
        if known is None and len(entries) >= MAX_PROBLEMS:
            self.overflow.add((problem.what, self.group_of(problem)))
            self.changed.set()
            return False
        if known == problem or (known and known.is_final and not problem.is_final):
            return False
        entries[problem.oid] = problem
        self.changed.set()
        return known is None or (known.is_final, known.blocks) != (problem.is_final, problem.blocks)

    def suspect(self, oid: int, what: str, group: Group | None = None) -> None:
        """Have something examined, unless it has an entry."""
        if oid not in self._entries[what]:
            self.add(Problem(oid, what, group=group, is_final=False))

    def solved(self, oid: int, what: str) -> None:
        """End an entry, if there is one."""
        if self._entries[what].pop(oid, None):
            self.changed.set()
