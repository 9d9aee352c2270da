"""What reads may give in each phase of a case. It follows from the case alone.

Each exemption is listed in docs/internals/damage-enumeration.md.
"""

from __future__ import annotations

from sim.enumeration.cases import Case
from sim.enumeration.guest import COLD, LOGGED, Allowed, Place
from sim.enumeration.layout import TARGET, Reach


def _anywhere(place: Place) -> bool:
    return True


def _without_witness(case: Case, allowed: Allowed) -> Allowed:
    """Add the exemptions that apply while the damaged node has the only copy."""
    damage = case.harm
    if damage.is_rollback:
        return allowed._replace(outdated=_anywhere)
    if case.damage.endswith("-log") and case.ending != "stop":
        return allowed._replace(outdated=lambda place: place in LOGGED, if_accepted=_anywhere)
    return allowed


def with_all_back(case: Case, *, is_final: bool = True) -> Allowed:
    """All nodes run, but for one that has died. `is_final`: the operator has given that one up."""
    damage = case.harm
    good_copies = case.copies - 1 - (case.order == "peer-dies")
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
    is_gone = case.order.endswith("dies") or case.damage == "empty-drive" or damage.may_be_fatal
    is_needed = reach is not Reach.NOTHING or lacks_shards or case.action.endswith("import")
    allowed = Allowed(is_lost, wait=is_gone and is_needed and not is_final)
    return allowed if good_copies else _without_witness(case, allowed)


def with_victim_alone(case: Case) -> Allowed:
    return _without_witness(case, Allowed(_anywhere, wait=True))


def without_victim(case: Case) -> Allowed:
    lacks_shards = case.harm.second is not None
    return Allowed(lambda place: lacks_shards and place.disk == COLD, wait=lacks_shards)


def after_ok_to_stop(case: Case) -> Allowed:
    """A good node is stopped. The cluster cannot have known of damage that nothing had read."""
    allowed = with_all_back(case)
    if case.harm.is_evident or case.damage == "none":
        return allowed
    return allowed._replace(error=_anywhere, wait=True)
