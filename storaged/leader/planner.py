"""Placement of large pools: computed between decisions, in time slices, and kept (I16).

Always holds:
- A plan is kept while its pool has the same candidates and size. A node that is merely down stays
  a candidate, so neither its death nor its return computes anything.
- No decision waits for a plan. Until it is ready, groups lose and regain members as ever, but get
  no other nodes.
- Joins restart a plan only a few times. Then it is finished, and serves one decision.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from functools import partial

import trio

from sheepfs.core.placement import AnyCandidate, Plan, Rows, placing, plan_now
from sheepfs.runtime.turns import Turn

AT_ONCE = 1536
"""A pool with at most so many copies or shards of groups is placed within the decision."""
RESTARTS = 3


Plans = Callable[[Hashable], Plan]
"""Gives the source of a pool's targets."""


@dataclass(slots=True)
class _Plan:
    question: tuple[Mapping[int, AnyCandidate], int, int]
    previous: Rows
    targets: Rows | None = None
    attempt: int = 1
    """Counts the plans since one was last used; 0 once this one is."""

    def is_valid(self, nodes: Mapping[int, AnyCandidate], copies: int, count: int) -> bool:
        """Return whether its targets are allowed, though other ones may be more even."""
        return self.question[1:] == (copies, count) and all(
            (new := nodes.get(n))
            and (new.zone, new.rack, new.weight > 0) == (old.zone, old.rack, old.weight > 0)
            for n, old in self.question[0].items()
        )


class Planner:
    """One term's plans. `on_ready` is called when there is a new one."""

    def __init__(self, on_ready: Callable[[], None]) -> None:
        self.made = 0
        """Grows with each plan, and whenever else a decision is due."""
        self._on_ready = on_ready
        self._plans: dict[Hashable, _Plan] = {}
        self._asked = trio.Event()

    def __call__(self, name: Hashable) -> Plan:
        """Return the source of a pool's targets."""
        return partial(self._plan, name)

    def _plan(
        self,
        name: Hashable,
        nodes: Mapping[int, AnyCandidate],
        copies: int,
        count: int,
        previous: Callable[[], Rows],
    ) -> Rows | None:
        """Return a pool's targets, as `plan_now` does; None while they are being computed."""
        if copies * count <= AT_ONCE:
            self._plans.pop(name, None)
            return plan_now(nodes, copies, count, previous)
        known = self._plans.get(name)
        if known is None or known.question != (nodes, copies, count):
            if not (known and known.attempt > RESTARTS and known.is_valid(nodes, copies, count)):
                attempt = known.attempt + 1 if known else 1
                known = self._plans[name] = _Plan((nodes, copies, count), previous(), None, attempt)
                self._asked.set()
            elif known.targets is not None:
                self._announce()  # The next decision asks anew, and counts what this one begins.
        if known.targets is not None:
            known.attempt = 0
        return known.targets

    async def run(self) -> None:
        """Compute the plans that are asked for, until cancelled."""
        while True:
            await self._asked.wait()
            self._asked = trio.Event()
            for name, plan in list(self._plans.items()):
                if plan.targets is None:
                    await self._compute(name, plan)

    async def _compute(self, name: Hashable, plan: _Plan) -> None:
        turn = Turn()
        for targets in placing(*plan.question, plan.previous):
            await turn.give_way()
            if self._plans.get(name) is not plan:
                return
            plan.targets = targets
        plan.previous = ()
        self._announce()

    def _announce(self) -> None:
        self.made += 1
        self._on_ready()
