"""What reads may give in each phase of a case. It follows from the case alone.

Each exemption is listed in docs/internals/damage-enumeration.md.
"""

from __future__ import annotations

from sim.enumeration.cases import Case
from sim.enumeration.guest import COLD, LOGGED, Allowed, Place
from sim.enumeration.layout import TARGET, UNPOLLED, Reach


def _anywhere(place: Place) -> bool:
    return True


def _is_unnoticed(case: Case) -> bool:
    """Return whether the damaged node has lost flushes, and yet passes for current."""
    return case.damage == UNPOLLED and case.ending != "stop"


def _may_be_behind(case: Case) -> bool:
    has_lost_log = case.damage.endswith("-log") and case.ending != "stop"
    return has_lost_log or (case.harm.is_rollback and not _is_unnoticed(case))


def _as_last_copy(case: Case, allowed: Allowed) -> Allowed:
    """Add the exemptions that apply if no other last member has a copy."""
    if _is_unnoticed(case):
        return allowed._replace(outdated=_anywhere)
    if case.harm.is_rollback:
        return allowed._replace(outdated=_anywhere, if_accepted=_anywhere)
    if _may_be_behind(case) or case.order == "peer-left":
        return allowed._replace(outdated=lambda place: place in LOGGED, if_accepted=_anywhere)
    return allowed


def with_all_back(case: Case, *, is_final: bool = True) -> Allowed:
    """All nodes run, but for one that has died. `is_final`: the operator has given that one up."""
    damage = case.harm
    is_peer_too_late = case.copies == 2 and case.order == "alone" and _is_unnoticed(case)
    good_copies = case.copies - 1 - (case.order.startswith("peer-") or is_peer_too_late)
    reach = Reach.NOTHING if good_copies else Reach.ALL if case.order == "dies" else damage.reach
    lacks_shards = damage.hits_shards and (
        case.order == "peer-dies" or (case.order == "dies" and damage.second is not None)
    )

    def is_lost(place: Place) -> bool:
        return (
            reach is Reach.ALL
            or (reach is Reach.TARGET and place.block == TARGET)
            or (place.disk == COLD and lacks_shards)
        )

    # Only the operator knows that a node is gone for good.
    is_emptied = case.damage == "empty-drive" or damage.may_be_fatal
    is_gone = case.order.endswith("dies") or is_emptied
    is_short = (_may_be_behind(case) or is_emptied) and (
        not good_copies or case.order == "peer-dies"
    )
    is_needed = reach is not Reach.NOTHING or lacks_shards or case.action.endswith("import")
    allowed = Allowed(is_lost, wait=(is_short or (is_gone and is_needed)) and not is_final)
    return allowed if good_copies else _as_last_copy(case, allowed)


def with_victim_alone(case: Case) -> Allowed:
    allowed = Allowed(_anywhere, wait=True)
    return _as_last_copy(case, allowed) if case.copies < 3 else allowed


def without_victim(case: Case) -> Allowed:
    lacks_shards = case.harm.second is not None
    return Allowed(lambda place: lacks_shards and place.disk == COLD, wait=lacks_shards)


def after_ok_to_stop(case: Case) -> Allowed:
    """A good node is stopped. The cluster cannot have known of damage that nothing had read."""
    allowed = with_all_back(case)
    if case.harm.is_evident or case.damage == "none":
        return allowed
    return allowed._replace(error=_anywhere, wait=True)
