"""Batches of rows, from their arrival until each row is accepted or refused.

Always holds:
- Rows are decided in the order of their arrival (S3): one that waits holds up the later ones.
- A row is refused for lack of space only after the pools have got all that they can.
- A row borrows just what it lacks, while it holds up the others: none of them gets the reserve.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

from sheepfs.core.errors import NoSpaceError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.segments.cache import ColdError, Loaded
from storaged.segments.checkpoints import Checkpoints
from storaged.segments.draft import Draft, NoBlocksError
from storaged.segments.journal import BacklogError, Journal
from storaged.segments.rows import Write
from storaged.segments.state import State
from storaged.segments.tasks import Task

_MOST_ROWS = 64
_Plans: TypeAlias = Mapping[type, Callable[[Draft, Any], None]]


class Admission:
    """The queue in front of the journal."""

    def __init__(self, state: State, journal: Journal, checkpoints: Checkpoints) -> None:
        self._state = state
        self._journal = journal
        self._checkpoints = checkpoints
        self.arrived = self.decided = 0
        """Counts of batches."""
        self.is_short = False
        """A row waits for room in the log or a pool, which no later one may take from it."""
        self._decided = partial(getattr, self, "decided")

    def apply(
        self, rows: Sequence[Any], plans: _Plans, borrow: float = 0, is_trial: bool = False
    ) -> Task[list[SheepError | None]]:
        """Return for each row why it was refused, or None. A trial accepts none."""
        state, turn = self._state, self.arrived
        self.arrived += 1
        results: list[SheepError | None] = []
        loaded: Loaded = {}
        has_made_room, borrower, most = False, -1, _MOST_ROWS
        try:
            if self.decided < turn:
                # Or else the drive would get the reads of all that wait one after the other.
                yield from state.cache.each(self._look_up, rows[:_MOST_ROWS], loaded)
                yield self._decided, turn
            while ahead := rows[len(results) : len(results) + _MOST_ROWS]:
                state.cache.at_hand = loaded
                try:
                    results += [None] * self._accept_some(ahead[:most], plans, is_trial)
                    has_made_room = False
                except ColdError:
                    # A trial of the next rows finds their pages, so that all are read together.
                    yield from state.cache.each(
                        lambda row: plans[type(row)](Draft(state), row), ahead, loaded
                    )
                except BacklogError:
                    self.is_short = True
                    yield from self._journal.relief()
                except SheepError as error:
                    if most > 1:
                        most = 1  # To find the row that it is about.
                    elif isinstance(error, NoSpaceError) and not has_made_room:
                        self.is_short = True
                        yield from self._checkpoints.make_room()
                        has_made_room = True
                    elif isinstance(error, NoBlocksError) and borrow and borrower < len(results):
                        yield from self._checkpoints.lend(error.count, borrow)
                        borrower = len(results)
                    else:
                        results.append(error)
        finally:
            self.is_short = False
            self.decided += 1
        return results

    def _look_up(self, row: object) -> None:
        if type(row) is Write:
            record = self._state.record(row.parent if row.parent > 0 else row.name)
            record.slot(self._state.cache, row.offset % OBJECT_SIZE // BLOCK_SIZE)

    def _accept_some(self, rows: Sequence[Any], plans: _Plans, is_trial: bool) -> int:
        """Accept the first rows, all or none; return how many.

        The rows of a draft do not see each other. So only writes share one, each to an object of
        its own and without a parent.
        """
        draft = Draft(self._state)
        names: set[int] = set()
        for row in rows:
            is_full = len(draft.logged) + len(draft.bypassing) >= self._state.sizes.append
            if is_full or type(row) is not Write or row.parent > 0 or row.name in names:
                break
            plans[Write](draft, row)
            names.add(row.name)
        if not names:
            plans[type(rows[0])](draft, rows[0])
        self._journal.accept(draft, is_trial)
        return len(names) or 1

    def flush(self) -> Task[None]:
        """Wait until all rows that have arrived are refused or durable."""
        if self.decided < (turn := self.arrived):
            yield self._decided, turn
        yield from self._journal.flush()
