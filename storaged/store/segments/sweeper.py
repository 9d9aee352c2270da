"""Retired blocks and pages: each goes to the oldest record that names it, or is freed (I18).

No data moves. The index's keys of retired blocks are the list of work, so a crash loses none.

Always holds:
- A survey of a family takes many steps. So the records that have borrowed addresses since it began
  are looked at again when it takes effect. Names that were lost meanwhile are harmless.
- What a lost page may name stays retired until a later sweep: the page may become readable again.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import starmap
from typing import NamedTuple, TypeAlias

from sheepfs.core.errors import ObjectNotFoundError, SheepError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT
from storaged.store.rows import LOST_SLOT
from storaged.store.segments import listing, lookup
from storaged.store.segments.admission import Admission
from storaged.store.segments.draft import RETIRED_BLOCK, Draft
from storaged.store.segments.keys import KEY, RETIRED, record_key
from storaged.store.segments.record import PAGES, SLOT
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Task
from storaged.store.segments.tree import Items
from storaged.store.workers import Chore

_Retired: TypeAlias = tuple[int, int]
"""A position and an address."""
_Sought: TypeAlias = dict[int, _Retired]
"""By address."""
_FIRST, _END = KEY.pack(RETIRED, 0, 0, 0), KEY.pack(RETIRED + 1, 0, 0, 0)
_Named: TypeAlias = dict[_Retired, bool]
"""The blocks that a record may name, and whether it surely does."""
_STEP = 16
"""Records that are looked at, or rows that are made, without a pause."""
_MOST_BLOCKS = 8192
"""In one survey."""
_FEW_BLOCKS = 32
RECORDS_PER_TICK = 128
"""A sweep is followed by a rest, by the size of its largest family. A survey costs the same for any
number of blocks, so a family that is being packed gets one for many packs."""
_ADDRESSES = struct.Struct("<" + "Q16x" * BLOCKS_PER_OBJECT)
_LOST = SLOT.pack(*LOST_SLOT)


class _Bequest(NamedTuple):
    """A row that hands blocks of one key to an heir, or frees them. True marks shared ones."""

    key: bytes
    heir: int | None
    blocks: dict[_Retired, bool]


class Sweeper:
    """Settles what owners have dropped. `on_bequest` is told of each heir."""

    def __init__(
        self, state: State, admission: Admission, on_bequest: Callable[[int], None]
    ) -> None:
        self._on_bequest = on_bequest
        self._state = state
        self._admission = admission
        self.is_running = False
        self._rest_ticks = 0
        self._borrowed: set[_Retired] = set()
        """What those newcomers of this survey may name that have been looked at."""

    def tick(self) -> bool:
        """Count a tick; return whether a sweep is due."""
        if self.is_running:
            return False
        self._rest_ticks -= 1
        return self._state.may_have_retired and self._rest_ticks < 0

    def sweep(self) -> Task[None]:
        """Go once through all that is retired. A conflict sets `may_have_retired` again."""
        state, start = self._state, _FIRST
        yield lambda: not self.is_running
        self.is_running, state.may_have_retired = True, False
        try:
            while start < _END:
                items, start = yield from state.cache.one(state.index.scan, start, _END)
                if items:
                    place = KEY.unpack(items[0][0])[1]
                    items, start = yield from self._gather(items[0][0], place)
                    yield from state.tasks.in_turn(Chore.SWEEP, self._settle(place, items))
                    yield from state.tasks.pause()
        finally:
            self.is_running, state.surveyed = False, None

    def _gather(self, start: bytes, place: int) -> Task[tuple[Items, bytes]]:
        """Return keys of one family for one survey, and where to go on."""
        state, end = self._state, KEY.pack(RETIRED, place + 1, 0, 0)
        found: Items = []
        count = 0
        while start < end:
            items, start = yield from state.cache.one(state.index.scan, start, end)
            for key, value in items:
                if (count := count + len(value) // RETIRED_BLOCK.size) > _MOST_BLOCKS:
                    return found, key
                found.append((key, value))
        return found, end

    def _settle(self, place: int, items: Items) -> Task[None]:
        state = self._state
        keys = {block: key for key, value in items for block in RETIRED_BLOCK.iter_unpack(value)}
        state.surveyed, state.newcomers, self._borrowed = place, set(), set()
        sought = _by_address(keys)
        heirs = yield from self._survey(place, sought.copy())
        bequests: dict[tuple[bytes, int | None], dict[_Retired, bool]] = {}
        for block, names in heirs.items():
            heir = names[0] if names else None
            bequests.setdefault((keys[block], heir), {})[block] = len(names) > 1
        rows = [_Bequest(*target, blocks) for target, blocks in bequests.items()]
        for first in range(0, len(rows), _STEP):
            if first:
                yield from state.tasks.pause()
            if len(state.newcomers) >= _STEP:  # Or else each row would look at them all.
                names, state.newcomers = sorted(state.newcomers), set()
                yield from self._visit(names, sought, lambda _, named: self._borrowed.update(named))
            some = rows[first : first + _STEP]
            errors = yield from self._admission.apply(some, {_Bequest: self._bequeath})
            state.may_have_retired |= any(errors)

    def _survey(self, place: int, sought: _Sought) -> Task[dict[_Retired, list[int]]]:
        """Return the records that name each block, oldest first; two are enough."""
        heirs: dict[_Retired, list[int]] = {block: [] for block in sought.values()}

        def enter(name: int, named: _Named) -> None:
            for block, is_sure in named.items():
                if not is_sure:
                    heirs.pop(block, None)
                elif block in heirs:
                    heirs[block].append(name)
                if block not in heirs or len(heirs[block]) > 1:
                    sought.pop(block[1], None)

        names = yield from listing.family(self._state, place)
        self._rest_ticks = max(self._rest_ticks, len(names) // RECORDS_PER_TICK)
        yield from self._visit(names, sought, enter)
        return heirs

    def _visit(
        self, names: list[int], sought: _Sought, enter: Callable[[int, _Named], None]
    ) -> Task[None]:
        step = _STEP if len(sought) > _FEW_BLOCKS else 4 * _STEP
        for first in range(0, len(names), step):
            if not sought:
                return
            some = names[first : first + step]
            found = yield from self._state.cache.each(partial(self._named, sought), some)
            for name, named in zip(some, found, strict=True):
                if isinstance(named, SheepError):
                    raise named
                enter(name, named)
            yield from self._state.tasks.pause()

    def _named(self, sought: _Sought, name: int) -> _Named:
        with suppress(ObjectNotFoundError):
            record, cache = self._state.record(name), self._state.cache
            if len(sought) > _FEW_BLOCKS:
                table = lookup.run(self._state, name, 0, BLOCKS_PER_OBJECT)
                if _LOST not in table:
                    addresses = (
                        *_ADDRESSES.unpack(table),
                        *[record.slot(cache, n)[0] for n in PAGES],
                    )
                    return {sought[at]: True for at in filter(sought.__contains__, addresses)}
            return {
                block: slot != LOST_SLOT
                for block in sought.values()
                if (slot := record.slot(cache, block[0]))[0] == block[1] or slot == LOST_SLOT
            }
        return {}

    def _bequeath(self, draft: Draft, row: _Bequest) -> None:
        state, blocks, sought = self._state, list(row.blocks), _by_address(row.blocks)
        unshared = _by_address(block for block in blocks if not row.blocks[block])
        borrowed = {block for name in state.newcomers for block in self._named(unshared, name)}
        borrowed |= self._borrowed.intersection(blocks)
        if row.heir is None:
            blocks = [block for block in blocks if block not in borrowed]
            draft.freed += [address for _, address in blocks]
        elif blocks := [each for each, is_sure in self._named(sought, row.heir).items() if is_sure]:
            record = state.record(row.heir)
            for block in blocks:
                if row.blocks[block] or block in borrowed:
                    record.shared |= 1 << block[0]
                else:
                    record.private |= 1 << block[0]
            draft.puts[record_key(row.heir)] = record.encode()
            self._on_bequest(row.heir)
        left = set(RETIRED_BLOCK.iter_unpack(state.index.get(row.key))).difference(blocks)
        draft.puts[row.key] = b"".join(starmap(RETIRED_BLOCK.pack, sorted(left)))
        draft.has_retired = len(blocks) < len(row.blocks)
        draft.is_cleanup = True


def _by_address(blocks: Iterable[_Retired]) -> _Sought:
    return {block[1]: block for block in blocks}
