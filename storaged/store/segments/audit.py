"""Assertions of the store's rules for addresses, which cost too much for a running daemon.

An address goes round: a row takes it from a pool, a later row frees it, and the next checkpoint
releases it for the pools again. The audit follows each address on its own, so it notices a skipped
or repeated step at once, long before a read returns another object's block.

Always holds: the audit changes nothing in the store and reads no drive, so a seed of the
simulation runs the same with and without it.
Source: docs/internals/segments.md has the rules S1 to S9.
"""

from __future__ import annotations

from typing import ClassVar

from storaged.store.segments.draft import Draft
from storaged.store.segments.keys import RECORD, name_in
from storaged.store.segments.record import Record
from storaged.store.segments.state import State


class Audit:
    """Checks one run of a store. Every method raises AssertionError."""

    is_enabled: ClassVar[bool] = False
    """Whether stores are audited when they open. The simulation and the model test set it."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._owned: set[int] = set()
        """Addresses that rows of this run have taken, and not freed."""
        self._freed: set[int] = set()
        """Addresses that rows have freed, and that no checkpoint has released."""
        self._releasing: set[int] = set()
        """The part of `_freed` that the running checkpoint is going to release."""

    def accepts(self, draft: Draft) -> None:
        """Check a draft that is about to take effect."""
        taken, freed = set(draft.taken), set(draft.freed)
        assert len(taken) == len(draft.taken), "a row takes an address twice (S4)"
        assert taken.isdisjoint(self._owned), "an address gets a second owner (S4)"
        assert taken.isdisjoint(self._freed), "an address is reused before its checkpoint (S5)"
        assert len(freed) == len(draft.freed), "a row frees an address twice (S4)"
        assert freed.isdisjoint(self._freed), "two rows free the same address (S4)"
        assert self._freed.isdisjoint(draft.logged), "a row writes to a freed block (S5)"
        assert taken.issuperset(draft.bypassing), "a block is overwritten without the log (S1)"
        assert taken.issuperset(draft.pages), "a page is overwritten"
        assert self._state.objects + draft.objects >= 0, "more objects are removed than exist"
        for key, value in draft.puts.items():
            if value and key[0] == RECORD:
                record = Record(name_in(key), value)
                assert not record.private & record.shared, "a block is private and shared (S4)"
        self._owned |= taken
        self._owned -= freed
        self._freed |= freed

    def begins_checkpoint(self) -> None:
        """Check the pools, and note what this checkpoint may release."""
        state = self._state
        pools = state.data.pool, state.data.gap_pool, state.data.spare, state.tables.pool
        pooled = set[int]().union(*pools)
        assert len(pooled) == sum(map(len, pools)), "an address is in the pools twice (S4)"
        assert pooled.isdisjoint(self._owned), "an address in a pool has an owner (S4)"
        assert pooled.isdisjoint(self._freed), "an address is pooled before its checkpoint (S5)"
        assert self._freed.issubset(state.freed), "a freed address would never be released (I18)"
        self._releasing = self._freed.copy()

    def ends_checkpoint(self) -> None:
        """Note that both manifests are durable, and that all earlier reads have ended."""
        self._freed -= self._releasing
