"""What a leader remembers between decisions, so that it decides only when there is news (I16).

Always holds: all of it may be forgotten at any time. Nodes repeat their reports, and plans are
made again from the map.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.group_counts import due_splits
from sheepfs.core.splitting import can_split, split_pool
from storaged.leader.decision import next_map
from storaged.leader.flapping import is_held
from storaged.leader.observation import EtcdState
from storaged.leader.planner import Planner
from storaged.leader.promotions import Promotions
from storaged.leader.view import Inputs


class Decision(NamedTuple):
    """The next map, if any, and what it was made from."""

    following: ClusterMap | None
    inputs: Inputs
    facts: object
    """The inputs without the reports, and with the effects of the time instead of the time."""
    basis: ClusterMap


class Decider:
    """One term's decisions. `wake` asks for another one; `planner.run` must be running."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.promotions = Promotions()
        self.planner = Planner(wake)
        self._last: Decision | None = None

    def decide(self, seen: EtcdState, inputs: Inputs, now: float) -> Decision | None:
        """Decide, unless nothing is new since the last decision that was `done`.

        Args:
            inputs: without reports, which are added here.
            now: monotonic seconds.
        """
        current, last, promotions = seen.map, self._last, self.promotions
        promotions.follow(current, now)
        held = [n.id for n in current.nodes.values() if is_held(n, inputs.now, inputs.patience)]
        facts = replace(inputs, now=0.0), held, seen.accepted_revision, self.planner.made
        if last is None or facts != last.facts or inputs.empty or promotions.is_due(now):
            inputs = replace(inputs, joined=promotions.reports, speed=promotions.speed(now))
        elif last.basis is current or last.basis == current:
            return None
        following = next_map(current, inputs, self.planner) or self._split(current, inputs)
        return Decision(following, inputs, facts, current)

    def done(self, decision: Decision, now: float) -> None:
        """Note that a decision is committed, or changed nothing."""
        self._last = decision
        self.promotions.done(decision.inputs.joined, decision.inputs.speed)
        if decision.following is not None:
            self.promotions.follow(decision.following, now)

    def _split(self, current: ClusterMap, inputs: Inputs) -> ClusterMap | None:
        setting = inputs.groups
        if self.promotions.expects_any:
            # A split restarts resyncs, and multiplies the moves that are still to come.
            setting = replace(setting, auto=False)
        wishes = (inputs.wishes or {}).values()
        for pool, count in due_splits(current, setting, wishes, inputs.alive.values()).items():
            if can_split(current, pool):
                return split_pool(current, pool, count)
        return None
