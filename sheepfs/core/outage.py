"""When a placement group may resume after all its members were down. Pure.

The leader, the storage daemons and health all judge by this module.
Source: docs/internals/recovery.md; tests/recovery/outage_model.py checks the rule exhaustively.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet


def may_resume(
    last: AbstractSet[int], back: AbstractSet[int], behind: AbstractSet[int], *, has_waited: bool
) -> bool:
    """Return whether a group may resume without an operator.

    Every last member had every flush, so one that is current would do. Half of them are needed
    because a node that has lost only its last few seconds passes for current.

    Args:
        last: the group's last members.
        back: the nodes that are running.
        behind: the nodes whose data directories have less than they acknowledged.
        has_waited: the peer wait is over.
    """
    current = (last & back) - behind
    return bool(current) and (last <= back or (has_waited and 2 * len(current) >= len(last)))
