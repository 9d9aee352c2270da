"""The one record of what a node has found damaged: copies, packs and shards.

Whoever finds damage notes it here. The scrubber saves the record, and
`storaged.scrub.damage_keeper` examines each entry until it ends.

Always holds:
- An entry is a reason to look, and to tell the operator. No data is changed on its word alone.
- The record is bounded: beyond `MAX_PROBLEMS` of a kind, only their groups are remembered.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import trio

from sheepfs.core.clustermap import ClusterMap, Split
from sheepfs.core.geometry import describe_oid
from sheepfs.core.splitting import descendants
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


@dataclass(frozen=True)
class Problem:
    """One entry.

    Attributes:
        oid: of an object, or a pack's id.
        blocks: of `DAMAGED`; empty: header or table.
        group: (copies, pg) of a pack, (cold pool, pg) of a shard; an object's follows from its id.
        is_final: it is confirmed, and a repair has failed.
        seen: how many bad blocks a read has met, before `blocks` are known. Not saved.
    """

    oid: int
    what: str
    detail: str = ""
    blocks: tuple[int, ...] = ()
    group: Group | None = None
    is_final: bool = True
    seen: int = 0

    @cached_property
    def mask(self) -> str:
        """`blocks` as a hexadecimal bit mask."""
        return f"{sum(1 << block for block in self.blocks):x}"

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
        refused: how many those were.
        to_repack: packs that have lost shards for good, but no block that is in use. Not saved.
        on_pack: called with a group that has such a pack, or a lost one.
        changed: set, and replaced by another event, at each change.
    """

    def __init__(self, place_of: Callable[[int], Group]) -> None:
        self.overflow: set[tuple[str, Group]] = set()
        self.refused = 0
        self.to_repack: deque[int] = deque(maxlen=MAX_PROBLEMS)
        self.on_pack: Callable[[Group], None] = lambda group: None
        self.changed = trio.Event()
        self._place_of = place_of
        self._followed: dict[tuple[str, Group], Split | None] = {}
        self._entries: dict[str, dict[int, Problem]] = {kind: {} for kind in KINDS}

    def __iter__(self) -> Iterator[Problem]:
        return iter([problem for kind in KINDS for problem in self.of(kind)])

    def __len__(self) -> int:
        return sum(map(len, self._entries.values()))

    def __contains__(self, oid: int) -> bool:
        """Return whether an object or a pack has a final entry."""
        return any(each[oid].is_final for each in self._entries.values() if oid in each)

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
            self.overflowed(problem.what, self.group_of(problem))
            return False
        if known == problem or (known and known.is_final and not problem.is_final):
            return False
        entries[problem.oid] = problem
        self._note_change()
        if known and (known.is_final, known.blocks) == (problem.is_final, problem.blocks):
            return False
        if problem.what == LOST_PACK and problem.is_final:
            self.on_pack(self.group_of(problem))
        return True

    def overflowed(self, what: str, group: Group) -> None:
        """Remember that a group has damage without an entry."""
        self.refused += 1
        if (what, group) not in self.overflow:
            self.overflow.add((what, group))
            self._note_change()
            if what == LOST_PACK:
                self.on_pack(group)

    def follow_splits(self, cluster_map: ClusterMap, has_group: Callable[[int, int], bool]) -> None:
        """Extend `overflow` to the groups here that may have got the objects which it is about."""
        splits = cluster_map.splits
        for what, group in sorted(self.overflow):
            if self._followed.get((what, group)) != splits.get(group[0]):
                for child in descendants(cluster_map, group)[1:]:
                    if has_group(*child):
                        self.overflowed(what, child)
        self._followed = {mark: splits.get(mark[1][0]) for mark in self.overflow}

    def want_repacked(self, pack: int, group: Group) -> None:
        """Have what is in use of a pack moved to a new one."""
        if pack not in self.to_repack:
            self.to_repack.append(pack)
        self.on_pack(group)

    def examine_soon(self, oid: int, what: str, group: Group | None = None) -> None:
        """Have something examined, unless it has an entry."""
        if oid not in self._entries[what]:
            self.add(Problem(oid, what, group=group, is_final=False))

    def solved(self, oid: int, what: str) -> None:
        """End an entry, if there is one."""
        if self._entries[what].pop(oid, None):
            self._note_change()

    def _note_change(self) -> None:
        self.changed.set()
        self.changed = trio.Event()
