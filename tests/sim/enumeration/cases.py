"""The dimensions of the enumeration, the names of its cases, and which of them are run."""

from __future__ import annotations

from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import cache
from itertools import combinations, product
from random import Random
from typing import NamedTuple

from sim.enumeration import layout, segment_layout
from sim.enumeration.layout import Damage, Reach
from storaged.engine.opening import FILES, SEGMENTS

DAMAGES = {FILES: layout.DAMAGES, SEGMENTS: segment_layout.DAMAGES}
COPIES = (3, 2, 1)
VICTIMS = ("head", "tail")
"""The damaged node's place among its group's members: the first one decides much."""
ORDERS = ("together", "first", "last", "alone", "late", "dies", "peer-dies", "only")
OUTAGES = (*product(("stop", "kill", "power"), ORDERS), ("live", "stays"), ("live", "cut-off"))
ACTIONS = (
    "none", "scrub", "repair", "drain", "drain-peer", "stop-peer", "accept-loss", "import",
    "move-import",
)  # fmt: skip
_COSTLY = {"alone", "late", "dies", "peer-dies", "cut-off", "stop-peer", "import", "move-import"}
FINDERS = {
    "replay_onto_any_version": "2.head.stale-objects.kill.first.none",
    "accept_rot_in_zeros": "3.head.flip-data.kill.first.none",
    "keep_idle_objects_marked": "1.head.flip-data.kill.together.none",
    "let_a_read_make_history": "3.head.stale-directory.kill.alone.none",
    "wait_for_the_first_node_back": "3.head.none.kill.dies.none",
    "read_without_a_lease": "3.head.none.live.cut-off.none",
    "collect_after_an_import": "3.head.none.live.stays.move-import",
    "repair_only_from_whole_shards": "3.head.flip-two-shards.live.stays.drain",
    "count_shards_by_the_map": "3.tail.missing-shards.stop.together.stop-peer",
    "serve_an_outdated_copy": "1.head.stale-objects.stop.together.none",
    "record_no_damage": "1.head.missing-objects.stop.together.none",
    "take_a_truncated_file_for_holes": "1.head.truncated-objects.kill.together.none",
}
"""A planted bug -> a case that finds it. These are always run."""
SEGMENT_FINDERS = {
    "take_the_first_manifest": "1.head.stale-manifest.kill.together.none",
    "end_the_log_at_any_damage": "1.head.flip-log-confirmed.power.together.none",
    "take_lost_slots_for_holes": "1.head.flip-slots.stop.together.none",
}


class Case(NamedTuple):
    """One run. Its name is its fields but the engine, joined by dots."""

    copies: int
    victim: str
    damage: str
    ending: str
    order: str
    action: str
    engine: str

    def __str__(self) -> str:
        return ".".join(map(str, self[:-1]))

    @property
    def harm(self) -> Damage:
        return DAMAGES[self.engine][self.damage]

    @property
    def is_possible(self) -> bool:
        damage = self.harm
        if self.ending == "live" and not damage.while_running:
            return False
        if self.ending == "stop" and damage.needs_crash:
            return False
        return self.copies > 1 or (
            self.victim == "head"
            and self.order in ("together", "dies", "only", "stays")
            and self.action not in ("drain-peer", "stop-peer")
            # A single copy cannot be packed.
            and not (damage.hits_shards and damage.reach is Reach.NOTHING)
        )


@cache
def every_case(engine: str) -> list[Case]:
    rows = product(COPIES, VICTIMS, DAMAGES[engine], OUTAGES, ACTIONS)
    cases = (Case(*first, *outage, action, engine) for *first, outage, action in rows)
    return [case for case in cases if case.is_possible]


def _covering(engine: str, *groups: tuple[str, ...], cheap_first: bool = False) -> list[Case]:
    """Choose few cases in which each group of fields takes all its combinations of values."""
    left = Random(0).sample(every_case(engine), len(every_case(engine)))
    if cheap_first:
        left.sort(key=lambda case: len(_COSTLY.intersection(case)))
    keys = {c: {(g, *(getattr(c, field) for field in g)) for g in groups} for c in left}
    finders = FINDERS if engine == FILES else SEGMENT_FINDERS
    chosen = {_by_name(engine)[name] for name in finders.values()}
    covered = {key for case in chosen for key in keys[case]}
    for least in range(len(groups), 0, -1):
        for case in left:
            if len(keys[case] - covered) >= least:
                covered |= keys[case]
                chosen.add(case)
    return [case for case in every_case(engine) if case in chosen]


@cache
def whole(engine: str) -> list[Case]:
    """Every pair of values, and the triples that decide which copy counts."""
    return _covering(
        engine,
        *combinations(Case._fields[:-1], 2),
        ("damage", "copies", "ending"),
        ("copies", "ending", "order"),
    )


def sample(engine: str) -> list[Case]:
    """Every value."""
    return _covering(engine, *combinations(Case._fields[:-1], 1), cheap_first=True)


def matching(pattern: str, cases: Callable[[str], list[Case]], engine: str) -> list[Case]:
    """Return the case of a name, even if it is not among `cases`; or those that match a glob."""
    if named := _by_name(engine).get(pattern):
        return [named]
    return [case for case in cases(engine) if fnmatchcase(str(case), pattern)]


@cache
def _by_name(engine: str) -> dict[str, Case]:
    return {str(case): case for case in every_case(engine)}
