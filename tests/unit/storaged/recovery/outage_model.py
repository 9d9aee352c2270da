"""A model of the rule after an outage (docs/internals/recovery.md), searched exhaustively.

One group holds one object. A copy is the set of the writes in it, and its version is the highest
of them. Nodes crash, stop cleanly and start in any order and any number of times, and the peer wait
may end at any moment. A crash may lose a write that is not flushed. Node 0 has the bad drive: it
may lose its log, or go back to an earlier state.

Not modelled: fences, full drives, older programs, and an operator who accepts a loss.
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
    earlier: frozenset = NONE
    is_resumed: bool = False
    ended: frozenset = NONE
    """The `sync` members whose crash or stop the leader has not acted upon yet."""
    stopped: frozenset = NONE
    """Those of them that stopped cleanly."""
    rested: frozenset = NONE
    """Those that left earlier, by a clean stop, and have not crashed since."""
    is_peering: bool = False
    behind: frozenset = NONE
    unflushed: frozenset = NONE
    """The acknowledged write that the holder has yet to flush, unless it was told of a loss."""
    unlogged: frozenset = NONE
    """The nodes that have their newest write only in memory."""
    is_uneven: bool = False
    """The holder died during a write, and its successor has yet to compare the copies."""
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
    complete: frozenset = NONE
    """The nodes without which the group has not been used since they were members."""
    is_unnoticed: bool = False
    """The victim went back by less than the record lags, and has not resynced since."""

    @property
    def last(self):
        return self.sync | self.standby | self.earlier

    @property
    def is_serving(self):
        return not (self.is_peering or self.ended)

    def with_copy(self, nodes, copy):
        return self._replace(
            copies=tuple(copy if n in nodes else old for n, old in enumerate(self.copies))
        )

    def without_mark(self):
        unmarked = self._replace(standby=NONE, earlier=NONE, rested=NONE, is_resumed=False)
        return unmarked._replace(complete=self.sync)


class Violation(AssertionError):
    """A promise is broken. `search` adds the steps that lead there."""


def version(copy):
    return max(copy | {0})


def subsets(nodes):
    return [frozenset(some) for n in range(len(nodes)) for some in combinations(nodes, n + 1)]


class Rule:
    """The five rules, and who is a last member. A test breaks one by overriding a method."""

    def claims_of(self, leavers):
        return leavers

    def before_write(self, state):
        return state.without_mark()

    def before_flush(self, state):
        return state.without_mark() if state.earlier else state

    def before_resync(self, state):
        return state.without_mark()

    def before_read(self, state):
        return state.without_mark() if state.is_resumed else state

    def has_lost_nothing(self, state):
        return state.stopped & state.up

    def has_every_write(self, state):
        """Return the former members that may take over without a word to the holder."""
        return state.rested & state.up

    def is_behind(self, has_gap, ends_before_record):
        return has_gap or ends_before_record

    def sources(self, state):
        return (state.last & state.up) - state.behind

    def is_equal(self, own, theirs, is_behind):
        return own == theirs if is_behind else version(own) == version(theirs)

    def resumes(self, state, has_waited):
        return may_resume(
            state.last, state.up, state.behind, has_waited=has_waited, earlier=state.earlier
        )

    def winner(self, own, copies):
        return max(copies, key=version)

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
        first = State((NONE,) * len(self.nodes), self.nodes, self.nodes, complete=self.nodes)
        came_from, queue = {first: None}, deque([first])
        kinds = self._clients, self._runs, self._drive, self._leader, self._peer, self._join
        while queue:
            state = queue.popleft()
            try:
                self._check_progress(state)
                for kind in kinds:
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

    def _is_writable(self, state):
        return 2 * len(state.sync) >= len(self.nodes)

    def _check_progress(self, state):
        if state.is_serving:
            return
        for nodes in state.complete, state.sync | state.standby:
            current = (nodes & state.up) - state.behind
            is_due = current and (nodes <= state.up or 2 * len(current) >= len(nodes))
            if is_due and not [*self._leader(state), *self._peer(state)]:
                raise Violation("the group waits needlessly")

    def _clients(self, state):
        if not state.is_serving:
            return
        copies = {state.copies[n] for n in state.sync}
        if state.is_uneven:
            if self._is_writable(state):
                after = self.rule.before_resync(state)._replace(is_uneven=False)
                yield "resync", after.with_copy(state.sync, max(copies, key=version))
            return
        copy, *others = copies
        if others or GARBAGE in copy:
            raise Violation("a member serves a bad copy")
        if not state.flushed <= copy:
            raise Violation("a flushed write is undone")
        if not state.unflushed <= copy:
            raise Violation("a write is lost, and its holder is not told")
        if state.read not in (None, copy):
            raise Violation("bytes change after they were read")
        if state.unflushed:
            after = self.rule.before_flush(state)
            yield "flush", after._replace(flushed=copy, unflushed=NONE, unlogged=NONE)
            return
        yield "read", self.rule.before_read(state)._replace(read=copy)
        if state.writes < self.most_writes and self._is_writable(state):
            yield from self._writes(self.rule.before_write(state), copy)

    def _writes(self, state, copy):
        number = state.writes + 1
        state, copy = state._replace(writes=number, read=None), copy | {number}
        acknowledged = state._replace(unflushed=frozenset({number}), unlogged=state.sync)
        yield "write", acknowledged.with_copy(state.sync, copy)
        dark = state._replace(up=state.up - state.sync, ended=state.sync)
        for some in subsets(state.sync):
            yield f"blackout while {sorted(some)} log a write", dark.with_copy(some, copy)
            uneven = state._replace(is_uneven=True).with_copy(some, copy)
            yield f"the holder dies while {sorted(some)} log a write", uneven

    def _runs(self, state):
        for n in state.up:
            down = state._replace(
                up=state.up - {n},
                ended=state.ended | (state.sync & {n}),
                unlogged=state.unlogged - {n},
            )
            yield f"{n} stops", down._replace(stopped=state.stopped | (down.ended - state.ended))
            crashed = down._replace(stopped=state.stopped - {n}, rested=state.rested - {n})
            yield f"{n} crashes", crashed
            if n in state.unlogged:
                older = state.copies[n] - {version(state.copies[n])}
                yield f"{n} crashes and loses a write", crashed.with_copy({n}, older)
        for n in self.nodes - state.up:
            yield f"{n} starts", state._replace(up=state.up | {n})

    def _drive(self, state):
        if state.faults == self.most_faults or VICTIM in state.unlogged:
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
            stopped=state.stopped - {VICTIM},
            rested=state.rested - {VICTIM},
            behind=frozenset({VICTIM}) if is_behind else NONE,
            is_unnoticed=not (has_gap or state.is_recorded),
            faults=state.faults + 1,
            image=None,
            is_recorded=False,
        )

    def _leader(self, state):
        stayed = (state.sync - state.ended) | self.rule.has_lost_nothing(state)
        if state.ended and stayed:
            yield f"{sorted(stayed)} stay", self._with_only(state, stayed)
            return
        for n in self.rule.has_every_write(state) if state.ended else ():
            member = state._replace(
                sync=state.sync | {n},
                ended=state.ended | {n},
                earlier=state.earlier - {n},
                rested=state.rested - {n},
            )
            yield f"{n} takes over without a loss", self._with_only(member, frozenset({n}))
        chosen = state.ended & state.up
        is_stuck = not state.is_serving and not state.sync & self.rule.sources(state)
        if is_stuck and self.rule.resumes(state, True):
            chosen |= self.rule.sources(state)
        for n in chosen:
            earlier = NONE if n in state.earlier else state.earlier
            roles = {"sync": frozenset({n}), "standby": state.last - earlier - {n}}
            after = state._replace(**roles, earlier=earlier, ended=NONE, stopped=NONE)
            after = after._replace(rested=state.rested & earlier)
            if self.rule.resumes(state, True) and not self.rule.resumes(after, True):
                raise Violation("the group waits needlessly")
            # The holder is told that its unflushed writes may be lost.
            yield (
                f"{n} is to peer",
                after._replace(is_peering=True, is_resumed=True, unflushed=NONE),
            )

    def _with_only(self, state, stayed):
        """Vote the other `sync` members out."""
        leavers, has_restarted = state.sync - stayed, stayed <= state.ended
        if state.is_resumed:
            state = state._replace(standby=state.standby | leavers)
        else:
            claimants = self.rule.claims_of(leavers)
            rested = state.rested | (claimants & state.stopped)
            state = state._replace(earlier=state.earlier | claimants, rested=rested)
        state = state._replace(sync=stayed, ended=NONE, stopped=NONE)
        if has_restarted:
            state = state._replace(is_resumed=True, is_peering=len(stayed) == 1)
        return self._settled(state)

    def _settled(self, state):
        """End the mark of a whole group. In one that has resumed, absent standbys left earlier."""
        if state.sync == self.nodes and not state.is_peering:
            return state.without_mark()
        if len(state.sync) == 1 or not self._is_writable(state):
            return state
        absent = state.standby - state.up
        return state._replace(standby=state.standby - absent, earlier=state.earlier | absent)

    def _peer(self, state):
        sources = self.rule.sources(state)
        if not state.is_peering or state.ended or not state.sync <= sources:
            return
        for has_waited in (False, True):
            if self.rule.resumes(state, has_waited):
                (n,) = state.sync
                copy = self.rule.winner(state.copies[n], [state.copies[s] for s in sources])
                after = state.with_copy({n}, copy)._replace(is_peering=False, unlogged=NONE)
                is_few = len(state.last - state.earlier) <= 2
                is_alone = len(state.last) == 1 or (is_few and has_waited)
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
                earlier=state.earlier - {n},
                rested=state.rested - {n},
                behind=state.behind - {n},
                complete=state.complete | {n},
                is_unnoticed=state.is_unnoticed and n != VICTIM,
            )
            if n == VICTIM and state.image is not None and self.rule.records_at_rejoin(own, theirs):
                after = after._replace(is_recorded=True)
            yield f"{n} rejoins", self._settled(after)
