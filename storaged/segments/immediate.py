"""Operations that take effect within their call, or not at all: for a caller with its own checks.

Always holds:
- One that would have to wait raises NotReadyError. Its retry is called at a moment when the same
  operation succeeds or is refused for good, so a caller cannot loop.
- A row overtakes those that wait for a page, but not one that waits for room.
"""

from __future__ import annotations

from functools import partial

from sheepfs.core.errors import NoSpaceError, SheepError
from storaged.segments.admission import Admission
from storaged.segments.cache import ColdError
from storaged.segments.draft import Draft
from storaged.segments.journal import BacklogError, Journal
from storaged.segments.listing import table_of
from storaged.segments.planning import PLANS
from storaged.segments.rows import Row, Table, Write
from storaged.segments.state import State
from storaged.store.base_store import NotReadyError, Retry


class Immediate:
    """For the event loop."""

    def __init__(self, state: State, journal: Journal, admission: Admission) -> None:
        self._state = state
        self._journal = journal
        self._admission = admission
        self._is_retry = False
        self._without_room = 0
        """During a retry: the name whose row has got all the room that it can."""

    def change(self, row: Row, borrow: float = 0) -> None:
        """Accept a row, or raise why not. Only a `Write`'s buffer is free after NotReadyError."""
        state = self._begin()
        try:
            if not self._admission.is_short:
                PLANS[type(row)](draft := Draft(state), row)
                self._journal.accept(draft)
                state.tasks.go_on()
                return
        except (ColdError, BacklogError):
            pass
        except NoSpaceError:
            if row.name == self._without_room:
                self._without_room = 0
                raise
        if type(row) is Write and not isinstance(row.data, int):
            row = row._replace(data=bytes(row.data))
        raise NotReadyError(partial(self._prepare, row, borrow))

    def table(self, name: int) -> Table:
        """Return where an object's blocks are, and their checksums."""
        try:
            return table_of(self._begin(), name)
        except ColdError:
            raise NotReadyError(partial(self._load, name)) from None

    def _begin(self) -> State:
        state = self._state
        if state.files.health.failed:
            state.files.health.check()
        if not self._is_retry:
            state.cache.at_hand = {}  # It is unverified, and may be outdated by now.
        return state

    def _prepare(self, row: Row, borrow: float, retry: Retry) -> None:
        def tried(errors: list[SheepError | None] | SheepError) -> None:
            if isinstance(errors, list) and isinstance(errors[0], NoSpaceError):
                self._without_room = row.name
            self._retry(retry, errors)

        self._state.tasks.run(self._admission.apply([row], PLANS, borrow, is_trial=True), tried)

    def _load(self, name: int, retry: Retry) -> None:
        state = self._state
        task = state.cache.each(partial(table_of, state), [name])
        state.tasks.run(task, partial(self._retry, retry))

    def _retry(self, retry: Retry, result: object) -> None:
        self._is_retry = True
        try:
            retry(result if isinstance(result, SheepError) else None)
        finally:
            self._is_retry, self._without_room = False, 0
