"""What a node checks next, how fast, and what it means when copies differ. Pure.

A *deep* pass reads every byte of this node's copies; a *light* pass compares versions and tables
of checksums with the other members of the groups that this node is the first `sync` member of.

Always holds:
- A pass goes through groups and objects in order; an interrupted one resumes after the last object
  that it finished. A light pass has priority over a deep one, which may take days.
- The read rate stays within an operator's limit. It drops while clients are busy, but not below
  what the interval needs.
- A copy that fails its own checksums is never a source, and no copy is rolled back.
- Copies that each pass their checksums, but differ at the same version and lineage, are left alone:
  nothing tells which is right.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from sheepfs.core.majority import majority

DAY_S = 86_400.0
MIN_INTERVAL_S = 1.0
MAX_DAYS = 3650.0
MIN_RATE = 1 << 16
"""Bytes per second; less would never end."""
PLANNED = 0.5
"""A pass is paced to take this share of its interval. The rest is for outages and recovery."""
CATCH_UP = 4.0
"""A pass that is behind runs at most so many times as fast as planned."""
GRACE = 0.75
"""Of the interval: how much longer it may be from the end of one pass to that of the next."""
LEAST_LATE_S = 60.0
"""Shorter intervals count as this long for lateness."""
_GOLDEN = 0.6180339887498949


class Kind(StrEnum):
    """What a pass looks at."""

    LIGHT = "light"
    DEEP = "deep"


class Position(NamedTuple):
    """The last object that a pass has done; `oid` -1: none of the group yet."""

    pool: int
    pg: int
    oid: int


START = Position(0, 0, -1)
END_OF_GROUP = 1 << 64
"""As `oid`: the whole group is done."""

Groups = Sequence[tuple[int, int]]
"""(pool, pg), in order."""


@dataclass(frozen=True, slots=True)
class Policy:
    """What operators have set. `intervals_s`: how often each kind of pass runs."""

    enabled: bool
    rate: float
    """Bytes per second."""
    intervals_s: Mapping[Kind, float]


def policy_of(enabled: bool, rate: float, light_days: float, deep_days: float) -> Policy:
    """Make a policy from numbers that may be hand-written, clamped to sane values."""
    days = {Kind.LIGHT: light_days, Kind.DEEP: deep_days}
    # Not `max`: it lets NaN through.
    intervals = {
        kind: min(n, MAX_DAYS) * DAY_S if n * DAY_S >= MIN_INTERVAL_S else MIN_INTERVAL_S
        for kind, n in days.items()
    }
    return Policy(enabled, rate if rate >= MIN_RATE else MIN_RATE, intervals)


@dataclass(slots=True)
class Pass:
    """One kind's passes. Times are monotonic seconds.

    Attributes:
        finished: when the last one ended.
        position: how far the current one is; None if none is running.
        completed: how many there were.
        number: grows when one begins, so that work for a superseded pass can be ignored.
        began: when the current or last one did; None if unknown.
    """

    finished: float
    position: Position | None = None
    completed: int = 0
    number: int = 0
    began: float | None = None

    def begin(self, now: float | None = None) -> None:
        """Start a new pass, even if one is running."""
        self.position, self.began = START, now
        self.number += 1

    def advance(self, number: int, position: Position) -> None:
        """Record the position of pass `number`."""
        if self.number == number and self.position is not None:
            self.position = position

    def finish(self, number: int, now: float) -> bool:
        """End pass `number`; return whether it was the current one."""
        if self.number != number or self.position is None:
            return False
        self.position = None
        self.finished = now
        self.completed += 1
        return True

    def left_of(self, groups: Groups) -> list[tuple[int, int]]:
        """Return the groups that the current pass has not finished, in order."""
        if self.position is None:
            return []
        here = self.position[:2]
        if self.position.oid >= END_OF_GROUP:
            return [group for group in groups if group > here]
        return [group for group in groups if group >= here]

    def group_budget_s(self, now: float, interval_s: float, left: int, groups: int) -> float:
        """Return the time for each of the groups that are `left`, to end as planned."""
        due = self.finished + interval_s
        began = due if self.began is None else min(self.began, due)
        planned_s = PLANNED * interval_s
        return max((began + planned_s - now) / left, planned_s / groups / CATCH_UP)

    def late_s(self, now: float, interval_s: float) -> float:
        """Return how overdue it is, if it outlasts its interval or none ends in time; else 0."""
        interval_s, age_s = max(interval_s, LEAST_LATE_S), now - self.finished
        running_s = 0.0 if self.position is None or self.began is None else now - self.began
        is_late = running_s > interval_s or age_s > (1 + GRACE) * interval_s
        return age_s - interval_s if is_late else 0.0

    def progress(self, groups: Groups) -> float:
        """Return the share of groups that are done, 0 to 1."""
        if self.position is None or not groups:
            return 0.0
        return 1 - len(self.left_of(groups)) / len(groups)


@dataclass(slots=True)
class Schedule:
    """All passes of one node."""

    passes: dict[Kind, Pass] = field(default_factory=dict)

    @classmethod
    def fresh(cls, node: int, now: float, policy: Policy) -> Schedule:
        """Return the schedule of a node that has not checked anything yet.

        Nodes that started together do not check together: each waits half an interval at least,
        and up to a whole one.
        """
        waited = node * _GOLDEN % 1 / 2
        return cls({kind: Pass(now - policy.intervals_s[kind] * waited) for kind in Kind})

    def due_in_s(self, kind: Kind, now: float, policy: Policy) -> float:
        """Return the seconds until a pass is to be worked on; 0: now."""
        work = self.passes[kind]
        if work.position is not None:
            return 0.0
        interval_s = policy.intervals_s[kind]
        due = (work.finished if work.began is None else work.began) + interval_s
        if kind is Kind.LIGHT and not self.due_in_s(Kind.DEEP, now, policy):
            # Light passes that outlast their interval would otherwise starve the deep one.
            due = max(due, work.finished + (1 - PLANNED) * interval_s)
        return max(0.0, due - now)

    def next(self, now: float, policy: Policy) -> Kind | None:
        """Return what to work on now, begun if need be; None: nothing."""
        if not policy.enabled:
            return None
        for kind in (Kind.LIGHT, Kind.DEEP):
            if self.due_in_s(kind, now, policy) <= 0:
                if self.passes[kind].position is None:
                    self.passes[kind].begin(now)
                return kind
        return None


# -- comparing ------------------------------------------------------------------------------


class CopyState(NamedTuple):
    """What a member says of its copy.

    `table` is the digest of its table of checksums; `is_good`: its data was not seen to differ.
    """

    version: int
    lineage: int
    table: bytes
    is_good: bool = True

    @property
    def age(self) -> tuple[int, int]:
        """Sort key that orders copies from old to new."""
        return self.version, self.lineage


MISSING = "missing"
BAD = "bad"
"""Header or table do not match their checksums."""
Copy = CopyState | str
"""`CopyState`, `MISSING` or `BAD`."""
Copies = Mapping[int, Copy]
"""Node -> its copy, of all `sync` members."""


def are_equal(copies: Copies) -> bool:
    """Return whether all members have the same good copy (or none has any)."""
    first, *others = set(copies.values())
    return not others and first != BAD and not (isinstance(first, CopyState) and not first.is_good)


def hold_the_same(copies: Copies) -> bool:
    """Return whether all members have the same good data of one version, whatever its lineages.

    Lineages can differ after a power cut: one member accepted its copy as it was, and another
    received the last change again.
    """
    found = set(copies.values())
    return len({(c.version, c.table) for c in found if isinstance(c, CopyState)}) == 1 and all(
        isinstance(copy, CopyState) and copy.is_good for copy in found
    )


def ages_differ(copies: Copies) -> bool:
    """Return whether members that have the object have it at different versions or lineages."""
    return len({copy.age for copy in copies.values() if isinstance(copy, CopyState)}) > 1


def must_read(copies: Copies) -> bool:
    """Return whether the data has to be read to know which of the copies are good."""
    return len({copy for copy in copies.values() if isinstance(copy, CopyState)}) > 1


class Resync(NamedTuple):
    """Make the copies of nodes `behind` equal to that of node `source`."""

    source: int
    behind: tuple[int, ...]


class Alarm(NamedTuple):
    """Nobody but the operator can tell what is right."""

    why: str


def judge(copies: Copies) -> Resync | Alarm | None:
    """Return what to do about an object's copies; None: they are equal."""
    if are_equal(copies):
        return None
    known = {node: copy for node, copy in copies.items() if isinstance(copy, CopyState)}
    if not any(copy.is_good for copy in known.values()):
        return Alarm("no member has a good copy")
    newest = max(copy.age for copy in known.values())
    rivals = {node: copy for node, copy in known.items() if copy.version == newest[0]}
    if agreed := majority(copy.table for copy in rivals.values()):
        known = {node: copy for node, copy in rivals.items() if copy.table == agreed}
        if not any(copy.is_good for copy in known.values()) and len(known) < len(rivals):
            return Alarm("the copies that agree are damaged, and another differs from them")
        newest = max(copy.age for copy in known.values())
    sources = [node for node, copy in known.items() if copy.age == newest and copy.is_good]
    if not sources:
        return Alarm("the newest copy is damaged, and the others are older")
    if len({known[node].table for node in sources}) > 1:
        nodes = ", ".join(map(str, sources))
        return Alarm(
            f"nodes {nodes} have different bytes for the same version, and each copy matches its"
            " checksums"
        )
    return Resync(sources[0], tuple(node for node in copies if node not in sources))
