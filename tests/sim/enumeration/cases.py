"""The dimensions of the enumeration, the names of its cases, and which of them are run."""

from __future__ import annotations

from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import cache
from itertools import combinations, product
from random import Random
from typing import NamedTuple

from sim.enumeration.layout import Damage, Reach
from sim.enumeration.segment_layout import DAMAGES

COPIES = (3, 2, 1)
VICTIMS = ("head", "tail")
"""The damaged node's place among its group's members: the first one decides much."""
ORDERS = ("together", "first", "last", "alone", "late", "dies", "peer-dies", "only")
ORDERS += ("left", "peer-left")
"""In these two, a member was voted out earlier, and has missed the last flushes."""
OUTAGES = (*product(("stop", "kill", "power"), ORDERS), ("live", "stays"), ("live", "cut-off"))
ACTIONS = (
    "none", "scrub", "repair", "drain", "drain-peer", "stop-peer", "accept-loss", "import",
    "move-import",
)  # fmt: skip
_COSTLY = {"alone", "late", "dies", "peer-dies", "cut-off", "stop-peer", "import", "move-import"}
FINDERS = {
    "resume_with_one_of_three": "3.head.stale-unpolled.kill.alone.none",
    "wait_for_the_first_node_back": "3.head.none.kill.dies.none",
    "read_without_a_lease": "3.head.none.live.cut-off.none",
    "collect_after_an_import": "3.head.none.live.stays.move-import",
    "repair_only_from_whole_shards": "3.head.flip-two-shards.live.stays.drain",
    # Back first, the victim has the replicas. So only the shards speak against stopping its peer.
    "count_shards_by_the_map": "2.tail.missing-shards.kill.first.stop-peer",
    "serve_although_behind": "2.head.missing-log.kill.peer-left.none",
    "record_no_damage": "1.head.flip-data.stop.together.none",
    "end_the_log_at_any_damage": "1.head.flip-log-confirmed.power.together.none",
    "take_lost_slots_for_holes": "1.head.flip-slots.stop.together.none",
}
"""A planted bug -> a case that finds it. These are always run."""


class Case(NamedTuple):
    """One run. Its name is its fields, joined by dots."""

    copies: int
    victim: str
    damage: str
    ending: str
    order: str
    action: str

    def __str__(self) -> str:
        return ".".join(map(str, self))

    @property
    def harm(self) -> Damage:
        return DAMAGES[self.damage]

    @property
    def is_possible(self) -> bool:
        damage = self.harm
        if self.ending == "live" and not damage.while_running:
            return False
        if damage.needs_crash and (self.ending == "stop" or self.order == "left"):
            return False
        return self.copies > 1 or (
            self.victim == "head"
            and self.order in ("together", "dies", "only", "stays")
            and self.action not in ("drain-peer", "stop-peer")
            # A single copy cannot be packed.
            and not (damage.hits_shards and damage.reach is Reach.NOTHING)
        )


@cache
def every_case() -> list[Case]:
    rows = product(COPIES, VICTIMS, DAMAGES, OUTAGES, ACTIONS)
    cases = (Case(*first, *outage, action) for *first, outage, action in rows)
    return [case for case in cases if case.is_possible]


def _covering(*groups: tuple[str, ...], cheap_first: bool = False) -> list[Case]:
    """Choose few cases in which each group of fields takes all its combinations of values."""
    left = Random(0).sample(every_case(), len(every_case()))
    if cheap_first:
        left.sort(key=lambda case: len(_COSTLY.intersection(case)))
    keys = {c: {(g, *(getattr(c, field) for field in g)) for g in groups} for c in left}
    chosen = {_by_name()[name] for name in FINDERS.values()}
    covered = {key for case in chosen for key in keys[case]}
    for least in range(len(groups), 0, -1):
        for case in left:
            if len(keys[case] - covered) >= least:
                covered |= keys[case]
                chosen.add(case)
    return [case for case in every_case() if case in chosen]


@cache
def whole() -> list[Case]:
    """Every pair of values, and the triples that decide which copy counts."""
    return _covering(
        *combinations(Case._fields, 2),
        ("damage", "copies", "ending"),
        ("copies", "ending", "order"),
    )


def sample() -> list[Case]:
    """Every value."""
    return _covering(*combinations(Case._fields, 1), cheap_first=True)


def matching(pattern: str, cases: Callable[[], list[Case]]) -> list[Case]:
    """Return the case of a name, even if it is not among `cases`; or those that match a glob."""
    if named := _by_name().get(pattern):
        return [named]
    return [case for case in cases() if fnmatchcase(str(case), pattern)]


@cache
def _by_name() -> dict[str, Case]:
    return {str(case): case for case in every_case()}
