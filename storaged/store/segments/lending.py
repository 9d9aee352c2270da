"""Lends a store to one run of the commit lane, which accepts and logs small writes by itself.

Always holds: between `lend` and `take_back`, no task of the store runs, and no other row arrives.
Source: docs/internals/commit-lane.md.
"""

from __future__ import annotations

from functools import lru_cache, partial

from sheepfs import kernels
from sheepfs.core.errors import SheepError
from sheepfs.core.geometry import BLOCK_SIZE, layer_of
from sheepfs.kernels import block_writes
from sheepfs.kernels.node_commits import Limits, Steps, StoreLease
from storaged.store.direct_writer import MOST_BYTES, DirectWriter
from storaged.store.segments.admission import Admission
from storaged.store.segments.cache import ColdError
from storaged.store.segments.draft import Draft
from storaged.store.segments.journal import Journal
from storaged.store.segments.record import PAGES
from storaged.store.segments.state import State
from storaged.store.segments.view import View

_layer_of = lru_cache(maxsize=4096)(layer_of)
"""Most writes then need no interpreter at all."""


class Lender:
    """`Store.fast.lender`, in a store that has direct appends.

    Attributes:
        bell: the descriptor that is readable when such an append has ended.
    """

    def __init__(
        self, state: State, journal: Journal, admission: Admission, view: View,
        direct: DirectWriter, nonce: int,
    ) -> None:  # fmt: skip
        self._state, self._journal, self._admission = state, journal, admission
        self._view, self._direct = view, direct
        self.bell = direct.fileno()
        self.share_flushes, self.go_on = journal.share_flushes, journal.go_on
        sizes, cache = state.sizes, state.cache
        self._limits = Limits(
            log_blocks=sizes.log,
            nonce=nonce,
            append_blocks=sizes.append,
            direct_bytes=MOST_BYTES,
            large_bytes=sizes.large * BLOCK_SIZE,
            most_slots=sizes.delta + len(PAGES),
        )
        self._steps = Steps(
            store=kernels.pick(block_writes.store),
            surplus=kernels.pick(block_writes.surplus),
            spilled=kernels.pick(block_writes.spilled),
            find_record=self._find_record,
            layer_of=_layer_of,
            fits_gaps=state.data.fits_gaps,
            failure=partial(getattr, state.files.health, "failed"),
            encode_open=journal.encode_open,
        )
        self._pages = cache.unwritten, cache.pages, partial(cache.get_if_cached, None)

    def lend(self) -> StoreLease | None:
        """Return None if rows have to take the ordinary path now. Else `take_back` must follow."""
        if self._admission.is_short or not (lent := self._journal.lend()):
            return None
        state, (log, open_append) = self._state, lent
        state.cache.at_hand = {}
        pools = state.data.pool, state.data.gap_pool, state.tables.pool
        view = self._view.lease if self._view.is_showing else None
        accepted = self._accepted = Draft(state)
        return StoreLease(
            self._limits, self._steps, log, self._direct, int(state.clock()), state.index.changes,
            self._pages, pools, view, open_append, accepted, accepted.pages, [],
        )  # fmt: skip

    def take_back(self, lease: StoreLease) -> None:
        """Keep the books of a run. This starts no work: `go_on` does."""
        accepted = self._accepted
        if len(accepted.taken) == len(accepted.pages):  # No object has gained a block.
            accepted.versions = {
                int.from_bytes(key): int.from_bytes(record[:8], "little")
                for key, record in accepted.puts.items()
            }
        if lease.view:
            self._view.count_marks(len(accepted.logged) + len(accepted.pages))
        self._journal.take_back(lease.log, accepted, lease.sealed)

    def _find_record(self, key: bytes) -> bytes:
        try:
            return self._state.index.get(key)
        except ColdError:
            self._state.write_misses.note()
        except SheepError:
            pass  # The ordinary path meets it again, and reports it.
        return b""
