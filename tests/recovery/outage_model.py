"""A model of the rule after an outage (docs/internals/recovery.md), searched exhaustively.

One group holds one object. A copy is the set of the writes in it, and its version is the highest
of them. Nodes crash and start in any order and any number of times, and the peer wait may end at
any moment. Node 0 has the bad drive: it may lose its log, or go back to an earlier state.

Not modelled: clean stops, fences, full drives, and an operator who accepts a loss.
"""

from __future__ import annotations

from collections import deque
from itertools import combinations
from typing import NamedTuple

from sheepfs.core.outage import may_resume

NONE = frozenset()
VICTIM = 0
GARBAGE = -1
"""In a copy: its blocks do not fit its version, as after the loss of a log."""


class State(NamedTuple):
    copies: tuple[frozenset, ...]
    up: frozenset
    sync: frozenset
    standby: frozenset = NONE
    crashed: frozenset = NONE
    """The `sync` members whose crash the leader has not acted upon yet."""
    is_peering: bool = False
    behind: frozenset = NONE
    image: frozenset | None = None
    """An earlier copy of the victim, to which its drive can go back."""
    is_recorded: bool = False
    """The cluster has recorded a later log position than that of the image."""
    # The rest is known only to the checker.
    writes: int = 0
    faults: int = 0
    flushed: frozenset = NONE
    read: frozenset | None = None
    """What was read since the last write."""
    is_unnoticed: bool = False
    """The victim went back by less than the record lags, and has not resynced since."""

    @property
    def last(self):
        return self.sync | self.standby

    @property
    def is_serving(self):
        return not (self.is_peering or self.crashed)

    def with_copy(self, nodes, copy):
        return self._replace(
            copies=tuple(copy if n in nodes else old for n, old in enumerate(self.copies))
        )


class Violation(AssertionError):
    """A promise is broken. `search` adds the steps that lead there."""


def version(copy):
    return max(copy | {0})


class Rule:
    """The five rules. A test breaks one by overriding a method."""

    def is_behind(self, has_gap, ends_before_record):
        return has_gap or ends_before_record

    def sources(self, state):
        return (state.last & state.up) - state.behind

    def is_equal(self, own, theirs, is_behind):
        return own == theirs if is_behind else version(own) == version(theirs)

    def resumes(self, state, has_waited):
        return may_resume(state.last, state.up, state.behind, has_waited=has_waited)

    def winner(self, own, copies):
        return max(copies, key=version)

    def standbys_after_read(self, state):
        return NONE

    def quarantines(self, own, theirs):
        return version(own) > version(theirs)

    def records_at_rejoin(self, own, theirs):
        return self.quarantines(own, theirs)


class Model:
    def __init__(self, rule, nodes, writes, faults):
        self.rule, self.nodes = rule, frozenset(range(nodes))
        self.most_writes, self.most_faults = writes, faults

    def search(self):
        """Visit every state, and return their number. Raises Violation, with a shortest story."""
        first = State((NONE,) * len(self.nodes), self.nodes, self.nodes)
        came_from, queue = {first: None}, deque([first])
        while queue:
            state = queue.popleft()
            try:
                self._check_progress(state)
                for kind in (self._clients, self._faults, self._leader, self._peer, self._join):
                    for step, following in kind(state):
                        if following not in came_from:
                            came_from[following] = state, step
                            queue.append(following)
            except Violation as violation:
                steps = []
                while came_from[state]:
                    state, step = came_from[state]
                    steps.insert(0, step)
                raise Violation(f"{violation}, after: {'; '.join(steps)}") from None
        return len(came_from)

    def _check_progress(self, state):
        current = (state.last & state.up) - state.behind
        is_due = current and (state.last <= state.up or 2 * len(current) >= len(state.last))
        if is_due and not (state.is_serving or [*self._leader(state), *self._peer(state)]):
            raise Violation("the group waits needlessly")

    def _clients(self, state):
        if not state.is_serving:
            return
        copy, *others = {state.copies[n] for n in state.sync}
        if others or GARBAGE in copy:
            raise Violation("a member serves a bad copy")
        if not state.flushed <= copy:
            raise Violation("a flushed write is undone")
        if state.read not in (None, copy):
            raise Violation("bytes change after they were read")
        yield "read", state._replace(read=copy, standby=self.rule.standbys_after_read(state))
        if state.writes < self.most_writes and 2 * len(state.sync) >= len(self.nodes):
            state = state._replace(writes=state.writes + 1, standby=NONE, read=None)
            copy |= {state.writes}
            yield "write and flush", state.with_copy(state.sync, copy)._replace(flushed=copy)
            dark = state._replace(up=state.up - state.sync, crashed=state.sync)
            for count in range(1, len(state.sync) + 1):
                for some in combinations(state.sync, count):
                    yield f"blackout while {some} log a write", dark.with_copy(some, copy)

    def _faults(self, state):
        for n in state.up:
            crashed = state.crashed | (state.sync & {n})
            yield f"{n} crashes", state._replace(up=state.up - {n}, crashed=crashed)
        for n in self.nodes - state.up:
            yield f"{n} starts", state._replace(up=state.up | {n})
        if state.faults == self.most_faults:
            return
        own = state.copies[VICTIM]
        if state.image is None:
            if not (state.behind or state.is_unnoticed):
                yield "an image of 0 is taken", state._replace(image=own)
        elif VICTIM in state.up:
            if state.image != own:
                yield "positions are recorded", state._replace(is_recorded=True)
        else:
            yield "0 loses its log", self._harmed(state, state.image | {GARBAGE}, has_gap=True)
            yield "0 goes back to its image", self._harmed(state, state.image, has_gap=False)

    def _harmed(self, state, copy, has_gap):
        is_behind = self.rule.is_behind(has_gap, state.is_recorded)
        return state.with_copy({VICTIM}, copy)._replace(
            behind=frozenset({VICTIM}) if is_behind else NONE,
            is_unnoticed=not (has_gap or state.is_recorded),
            faults=state.faults + 1,
            image=None,
            is_recorded=False,
        )

    def _leader(self, state):
        if state.crashed and (stayed := state.sync - state.crashed):
            standby = state.standby and state.last - stayed
            yield "vote out", state._replace(sync=stayed, standby=standby, crashed=NONE)
            return
        chosen = state.crashed & state.up
        is_stuck = not state.is_serving and not state.sync & self.rule.sources(state)
        if is_stuck and self.rule.resumes(state, True):
            chosen |= self.rule.sources(state)
        for n in chosen:
            roles = {"sync": frozenset({n}), "standby": state.last - {n}, "crashed": NONE}
            yield f"{n} is to peer", state._replace(**roles, is_peering=True)

    def _peer(self, state):
        sources = self.rule.sources(state)
        if not state.is_peering or state.crashed or not state.sync <= sources:
            return
        for has_waited in (False, True):
            if self.rule.resumes(state, has_waited):
                (n,) = state.sync
                copy = self.rule.winner(state.copies[n], [state.copies[s] for s in sources])
                after = state.with_copy({n}, copy)._replace(is_peering=False)
                is_alone = len(state.last) == 1 or (len(state.last) == 2 and has_waited)
                if state.is_unnoticed and is_alone and state.last & state.up == {VICTIM}:
                    # The known gap: nobody is there to show that the last seconds are missing.
                    after = after._replace(flushed=state.flushed & copy, read=None)
                yield f"{n} resumes with {sorted(sources)}", after

    def _join(self, state):
        for n in state.up - state.sync if state.is_serving else ():
            own, theirs = state.copies[n], state.copies[min(state.sync)]
            if version(own) > version(theirs) and not self.rule.quarantines(own, theirs):
                raise Violation("a newer copy is destroyed")
            copy = own if self.rule.is_equal(own, theirs, n in state.behind) else theirs
            after = state.with_copy({n}, copy)._replace(
                sync=state.sync | {n},
                standby=state.standby - {n},
                behind=state.behind - {n},
                is_unnoticed=state.is_unnoticed and n != VICTIM,
            )
            if n == VICTIM and state.image is not None and self.rule.records_at_rejoin(own, theirs):
                after = after._replace(is_recorded=True)
            yield f"{n} rejoins", after
