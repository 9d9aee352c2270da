"""Rows, from their arrival until each is accepted or refused.

There is one queue. `apply` puts rows in it. `change` is for a caller with checks of its own, which
must hold at the moment of acceptance: its row takes effect within the call, or only a trial of it
waits in the queue, and the caller repeats the call when that has ended.

Always holds:
- The queue is decided in the order of arrival (S3). `change` overtakes rows that wait for a page,
  but not one that waits for room.
- After a trial, the same call succeeds or is refused for good, so a caller cannot loop.
- A row is refused for lack of space only after the pools have got all that they can.
- A row borrows just what it lacks, while it holds up the others: none of them gets the reserve.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple, TypeAlias

from sheepfs.core.errors import NoSpaceError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from storaged.store.rows import CatchUp, Patch, Row, Table, Write
from storaged.store.segments import plain_writes
from storaged.store.segments.cache import ColdError, Loaded
from storaged.store.segments.checkpoints import Checkpoints
from storaged.store.segments.draft import Draft, NoBlocksError
from storaged.store.segments.edges import Edges
from storaged.store.segments.journal import BacklogError, Journal
from storaged.store.segments.listing import table_of
from storaged.store.segments.planning import PLANS
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Reply, Task
from storaged.store.segments.unallocated import UnallocatedError
from storaged.store.waiting import NotReadyError, Retry

_MOST_ROWS = 64
_Plans: TypeAlias = Mapping[type, Callable[[Draft, Any], None]]


class _Trials(NamedTuple):
    """A batch that grows while it waits, so that the pages of its rows are read together."""

    rows: list[Row]
    retries: deque[Retry]
    borrow: float


class Admission:
    """The door to the journal."""

    def __init__(self, state: State, journal: Journal, checkpoints: Checkpoints) -> None:
        self._state = state
        self._journal = journal
        self._checkpoints = checkpoints
        self.edges = Edges(state)
        self.arrived = self.decided = 0
        """Counts of batches in the queue."""
        self._decided = partial(getattr, self, "decided")
        self.is_stopped = False
        """Nothing is retried any more: those who waited, and their nursery, are gone."""
        self.is_short = False
        """A row waits for room in the log or a pool, which no later one may take from it."""
        self._trials = _Trials([], deque(), 0)
        self._at_hand: Loaded = {}
        """During a retry: what was loaded for it. That is unverified, and soon outdated."""
        self._ready: dict[int, SheepError | None] = {}
        """During a retry: the name whose next row has waited, and how its trial ended."""

    # -- at once or not at all --------------------------------------------------------------

    def write(self, rows: Iterable[plain_writes.Fields]) -> int:
        """Accept writes until one is unusual, or would wait or be refused; return how many."""
        state = self._state
        if self.is_short or state.files.health.failed:
            return 0
        state.cache.at_hand = self._at_hand
        try:
            if count := plain_writes.plan(draft := Draft(state), rows, self.edges):
                self._journal.accept(draft)
        except ColdError:
            state.write_misses.note()
            return 0
        except (BacklogError, SheepError):
            return 0
        return count

    def change(self, row: Row, borrow: float = 0) -> None:
        """Accept a row, or raise why not. Only a `Write`'s buffer is free after NotReadyError."""
        state, has_waited = self._state, row.name in self._ready
        refusal = self._ready.pop(row.name, None)
        large = self._large_blocks(row)
        if type(row) is Write and not large and self.write((row,)):
            return
        state.files.health.check()
        may_wait = large and not has_waited
        if may_wait and (not self._journal.takes_large() or self._checkpoints.can_refill(large)):
            wait = partial(self._until_large, large)
            raise self._not_ready(row, partial(self._after, wait, row.name))
        state.cache.at_hand = self._at_hand
        try:
            if not self.is_short:
                PLANS[type(row)](draft := Draft(state), row)
                self._journal.accept(draft)
                return
        except (ColdError, BacklogError):
            pass
        except NoSpaceError:
            if isinstance(refusal, NoSpaceError):
                raise
        if type(row) is Write and not isinstance(row.data, int):
            row = row._replace(data=bytes(row.data))
        raise self._not_ready(row, partial(self._try, row, borrow))

    def table(self, name: int) -> Table:
        """Return where an object's blocks are, and their checksums. Raises NotReadyError."""
        state = self._state
        state.files.health.check()
        state.cache.at_hand = self._at_hand
        try:
            return table_of(state, name)
        except ColdError:
            raise NotReadyError(partial(self._after, partial(self._load, name), name)) from None

    def after_queue(self, reply: Reply[None]) -> None:
        """Reply when the rows that are in the queue now have left it."""
        self._state.tasks.run(self._until_decided(), reply)

    def _not_ready(self, row: Row, prepare: Callable[[Retry], None]) -> NotReadyError:
        """Keep a write's packed edges lent: its trial and its retry would get no further."""
        if type(row) is not Write:
            return NotReadyError(prepare)
        packed = self._state.packed
        end = row.offset + (row.data if isinstance(row.data, int) else len(row.data))
        edges = packed.copies([at // BLOCK_SIZE for at in (row.offset, end) if at % BLOCK_SIZE])

        def prepare_with_edges(retry: Retry) -> None:
            def ended(error: SheepError | None) -> None:
                with loan:
                    retry(error)

            loan = ExitStack()
            loan.enter_context(packed.lent(edges))
            prepare(ended)

        return NotReadyError(prepare_with_edges if edges else prepare)

    def _large_blocks(self, row: Row) -> int:
        """Return how many blocks a row changes, if it is large enough to bypass the log, or 0."""
        count = len(row.blocks) if type(row) is Patch else 0
        if type(row) is Patch and row.whole:
            count = row.whole.data_blocks
        if type(row) is CatchUp:
            count = row.data_blocks
        if type(row) is Write and not isinstance(row.data, int):
            count = -(-(row.offset % BLOCK_SIZE + len(row.data)) // BLOCK_SIZE)
        return count if count >= self._state.sizes.large else 0

    def _until_large(self, count: int) -> Task[None]:
        """Wait for a place in the drive's queue, and for `count` free blocks.

        Without free blocks, an overwrite would go through the log. That writes its data twice, and
        slows down the very checkpoint that refills the pool.
        """
        yield from self._journal.until_large()
        if self._checkpoints.can_refill(count):
            yield from self._checkpoints.until_refilled(count)
            yield from self._journal.until_large()

    def _load(self, name: int) -> Task[Loaded]:
        loaded: Loaded = {}
        yield from self._state.cache.each(partial(table_of, self._state), [name], loaded)
        return loaded

    def _after(self, wait: Callable[[], Task[Loaded | None]], name: int, retry: Retry) -> None:
        def ended(result: Loaded | SheepError | None) -> None:
            if isinstance(result, SheepError):
                retry(result)
            else:
                self._retry(retry, name, result or {}, None)

        self._state.tasks.run(wait(), ended)

    def _try(self, row: Row, borrow: float, retry: Retry) -> None:
        rows, retries, share = self._trials
        if retries and share == borrow and len(rows) < _MOST_ROWS:
            rows.append(row)
            retries.append(retry)
            return
        rows, retries, _ = self._trials = _Trials([row], deque([retry]), borrow)

        def ended(result: object) -> None:
            rows.clear()
            while retries and isinstance(result, SheepError):
                retries.popleft()(result)

        self._state.tasks.run(self.apply(rows, PLANS, borrow, retries), ended)

    def _retry(self, retry: Retry, name: int, loaded: Loaded, refusal: SheepError | None) -> None:
        if self.is_stopped:
            return
        self._at_hand, self._ready = loaded, {name: refusal}
        try:
            retry(None)
        finally:
            self._at_hand, self._ready = {}, {}

    # -- the queue --------------------------------------------------------------------------

    def apply(
        self,
        rows: Sequence[Any],
        plans: _Plans,
        borrow: float = 0,
        retries: deque[Retry] | None = None,
    ) -> Task[list[SheepError | None]]:
        """Return for each row why it was refused, or None. With `retries`, rows are trials."""
        state, turn = self._state, self.arrived
        self.arrived += 1
        results: list[SheepError | None] = []
        loaded: Loaded = {}
        has_made_room, borrower, allocated_for = False, -1, -1
        try:
            if self.decided < turn:
                # Or else the drive would get the reads of all that wait one after the other.
                yield from state.cache.each(self._look_up, rows[:_MOST_ROWS], loaded)
                yield self._decided, turn
            while ahead := rows[(done := len(results)) : done + _MOST_ROWS]:
                self.is_short = False
                try:
                    results += [None] * self._accept_some(ahead, plans, loaded, bool(retries))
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
                    if isinstance(error, NoSpaceError) and not has_made_room:
                        self.is_short = has_made_room = True
                        yield from self._checkpoints.make_room()
                    elif isinstance(error, NoBlocksError) and borrow and borrower < done:
                        self.is_short, borrower = True, done
                        yield from self._checkpoints.lend(error.count, borrow)
                    elif isinstance(error, UnallocatedError) and allocated_for < done:
                        self.is_short, allocated_for = True, done
                        yield from state.unallocated.allocate(state.tasks, error.addresses, borrow)
                    else:
                        results.append(error)
                if retries and len(results) > done:
                    self._retry(retries.popleft(), ahead[0].name, loaded, results[-1])
        finally:
            self.decided += 1
        return results

    def _look_up(self, row: object) -> None:
        if type(row) is Write:
            record = self._state.record(row.parent if row.parent > 0 else row.name)
            record.slot(self._state.cache, row.offset % OBJECT_SIZE // BLOCK_SIZE)

    def _accept_some(
        self, rows: Sequence[Any], plans: _Plans, loaded: Loaded, is_trial: bool
    ) -> int:
        """Accept the first rows; return how many. Raises what the first waits or is refused for."""
        if not is_trial and (count := self.write(takewhile(lambda row: type(row) is Write, rows))):
            return count
        self._state.cache.at_hand = loaded
        plans[type(rows[0])](draft := Draft(self._state), rows[0])
        if is_trial:
            self._journal.measure(draft)
        else:
            self._journal.accept(draft)
        return 1

    def _until_decided(self) -> Task[None]:
        if self.decided < (turn := self.arrived):
            yield self._decided, turn

    def until_stored(self, hurries: bool) -> Task[None]:
        """Like `Journal.until_stored`, for all rows that have arrived."""
        yield from self._until_decided()
        yield from self._journal.until_stored(hurries)

    def flush(self) -> Task[None]:
        """Wait until all rows that have arrived are refused or durable."""
        yield from self._until_decided()
        yield from self._journal.flush()
