"""Checkpoints, and the refilling of the pools: one task, which alone touches the bitmaps.

Always holds:
- A checkpoint has exactly the rows before one position of the log. Later rows go on meanwhile.
- It overwrites nothing that the manifests name, and all that it names is durable before they do.
- What it frees is reused only when both manifests are durable and earlier reads have ended (S5).
"""

from __future__ import annotations

from bisect import bisect_left

from storaged.store.segments.audit import Audit
from storaged.store.segments.files import TABLES, extents
from storaged.store.segments.journal import Journal
from storaged.store.segments.manifest import Manifest, Manifests
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task
from storaged.store.segments.tree import Rewrite, Root, WritePages

REPLAY_S = 2.0
"""A checkpoint is due when a start after a crash would keep the drive busy for this long."""


class Checkpoint:
    """Takes over all changes that a state has now; `tail` is the log's position behind them."""

    def __init__(self, state: State, nonce: int, tail: int) -> None:
        self._state = state
        self._manifest = Manifest(*state.sizes[:3], nonce, tail, state.objects, state.index.root)
        self._changes = state.index.freeze()
        self._taken, self._freed, state.taken, state.freed = state.taken, state.freed, [], []
        self._freed_runs: list[list[int]] = []
        """Known after `write`."""
        self._pages = {at: page for at, page in state.cache.unwritten.items() if at >= TABLES}
        count = state.index.root.pages_for(len(self._changes))
        self._pool = state.tables.pool[-count:]
        del state.tables.pool[-count:]

    def write(self, manifests: Manifests, unsynced: set[int], write_pages: WritePages) -> Root:
        """Make it durable, once its rows are in place in the `unsynced` segments. Blocks."""
        state = self._state
        rewrite = Rewrite(state.files, self._pool, write_pages)
        root = rewrite.apply(self._manifest.root, sorted(self._changes.items()))
        # Find the runs once, because a stream of large writes changes very many addresses.
        taken = extents(self._taken + rewrite.taken)
        self._freed_runs = freed = extents(self._freed + rewrite.freed)
        unsynced = unsynced | rewrite.unsynced | write_pages(self._pages)
        unsynced |= state.data.record(taken, freed) | state.tables.record(taken, freed)
        state.files.sync(unsynced)
        segments, tables = state.data.bitmaps, state.tables.bitmaps
        manifests.store(self._manifest._replace(root=root, segments=segments, tables=tables))
        return root

    def adopt(self, root: Root) -> None:
        """Let lookups use what was written."""
        self._state.index.advance(root)
        self._state.fit_cache()
        self._state.tables.pool += self._pool
        for address in self._pages:
            self._state.cache.unwritten.pop(address, None)

    def release(self, wanted: int = 0) -> list[int]:
        """Free what it no longer names; return up to `wanted` blocks for the pool. Blocks."""
        self._state.tables.release(self._freed_runs)
        return self._state.data.release(self._freed_runs, wanted)


class Checkpoints:
    """Decides when to take a checkpoint and to refill the pools."""

    def __init__(
        self, state: State, journal: Journal, manifests: Manifests, nonce: int, audit: Audit | None
    ) -> None:
        self.is_stopped = False
        """A store that stops leaves its empty pieces for the next start to punch."""
        self._state = state
        self._journal = journal
        self._manifests = manifests
        self._nonce = nonce
        self._audit = audit
        self._begun = self._ended = self._awaited = 0
        """Rounds: a checkpoint if one is due, and a refill."""
        self._is_forced = False
        self._written = 0.0
        """`WriteBack.written` at the last checkpoint."""
        self._loans: list[tuple[int, float]] = []
        self._set_limits()
        state.tasks.serve(self._run_forever())

    def take(self) -> Task[None]:
        """Wait for a checkpoint with all rows that are accepted now."""
        self._is_forced = True
        return self._await_round()

    def make_room(self) -> Task[None]:
        """Wait until the pools have all that they can get."""
        state = self._state
        pages = state.index.root.pages_for(len(state.index.changes))
        self._is_forced |= (
            bool(state.freed) or len(state.tables.pool) - pages < state.sizes.pool * 3 // 4
        )
        return self._await_round()

    def lend(self, count: int, share: float) -> Task[None]:
        """Bring the pool to `count` blocks, if that `share` of the reserve is enough for it."""
        self._loans.append((count, share))
        return self._await_round()

    def can_refill(self, count: int) -> bool:
        """Return whether the pool has under `count` blocks, and a round is likely to bring them."""
        space = self._state.data
        return len(space.pool) < count <= self._state.sizes.pool // 2 and not space.is_exhausted

    def until_refilled(self, count: int) -> Task[None]:
        """Wait while `can_refill`, but for one whole round at most: the drive may be full."""
        awaited = self._awaited = self._begun + 1
        yield lambda: self._ended >= awaited or not self.can_refill(count)

    def _await_round(self) -> Task[None]:
        awaited = self._awaited = self._begun + 1
        yield lambda: self._ended >= awaited

    def _set_limits(self) -> None:
        state, pool = self._state, self._state.sizes.pool
        # Half of what there is, not of what is wanted: a full drive is not asked in a loop.
        self._refill_below = state.data.available // 2
        # As many pages are left for the rows that arrive during the checkpoint.
        self._most_keys = bisect_left(range(pool), pool * 3 // 8, 1, key=state.index.root.pages_for)

    def _is_due(self) -> bool:
        state, sizes = self._state, self._state.sizes
        write_back, keys = self._journal.write_back, len(state.index.changes)
        requests = write_back.written - self._written + keys
        # A backlog alone must not make one checkpoint follow another.
        replay_s = (requests + min(write_back.backlog, requests)) * write_back.request_s
        return (
            self._journal.head - self._journal.tail >= sizes.log // 2
            or (keys > 0 and replay_s >= REPLAY_S)
            or len(state.taken) + len(state.freed) >= 2 * sizes.pool
            or keys >= self._most_keys
            # Large overwrites then take turns between two sets of blocks.
            or (state.data.available < self._refill_below and len(state.freed) >= sizes.pool // 4)
        )

    def _has_work(self) -> bool:
        is_low = self._state.data.available < self._refill_below
        return is_low or self._awaited > self._begun or self._is_due()

    def _run_forever(self) -> Task[None]:
        state = self._state
        while True:
            yield lambda: self._has_work() or (state.data.has_surplus and not self.is_stopped)
            if not self._has_work():
                yield from state.data.give_back(state.tasks)
                continue
            self._begun += 1
            is_due, self._is_forced = self._is_forced or self._is_due(), False
            if is_due and state.index.changes:
                yield from self._checkpoint()
            if state.data.lacking_spare:
                yield from state.tasks.write(state.data.keep_spare)
            yield from state.tables.refill(state.tasks)
            yield from state.unallocated.allocate_some(state.tasks, state.sizes.pool)
            yield from state.data.refill(state.tasks)
            self._set_limits()
            if self._loans:
                count, share = self._loans.pop()
                count -= state.data.available
                state.data.pool[:0] = yield from state.tasks.write(state.data.lend, count, share)
            self._ended += 1

    def _checkpoint(self) -> Task[None]:
        state, journal = self._state, self._journal
        tail = journal.drain()
        if self._audit:
            self._audit.begins_checkpoint()
        checkpoint = Checkpoint(state, self._nonce, tail)
        yield lambda: journal.placed >= tail
        unsynced, state.unsynced = state.unsynced, set()
        self._written, write_pages = journal.write_back.written, journal.write_back.write_pages
        yield from journal.write_back.sync()
        root = yield from state.tasks.write(
            checkpoint.write, self._manifests, unsynced, write_pages
        )
        checkpoint.adopt(root)
        assert journal.tail <= tail <= journal.placed, "the log is freed before it is in place (S5)"
        journal.tail = tail
        yield from state.tasks.after_reads()
        if self._audit:
            self._audit.ends_checkpoint()
        wanted = state.sizes.pool - len(state.data.pool)
        state.data.pool[:0] = yield from state.tasks.write(checkpoint.release, wanted)
