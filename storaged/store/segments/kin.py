"""Finding the relatives that have an object's blocks, and sharing their pages (I18).

A block's *origin* is the layer that wrote it. That layer's object has it, or else a record that
owns it in that object's place. A family is searched for such owners once, and then remembered.

Always holds:
- A block is found by position and origin. A checksum only rules out: a guest can craft one.
- A vague origin only rules out too. The caller has to compare the data.
- What is remembered only says where to look.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import compress
from operator import eq
from typing import TypeAlias, TypeVar

from sheepfs.core.errors import ObjectNotFoundError, SheepError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, MAX_OBJECTS, layer_of, place_of
from sheepfs.core.runs import set_bits
from sheepfs.core.stripes import is_pack
from sheepfs.core.withheld import withholds
from storaged.store.entry import is_vague, sibling
from storaged.store.rows import SHELF, Found, Holdings, Slot, Sought
from storaged.store.segments import listing, lookup
from storaged.store.segments.draft import RETIRED_BLOCK, Draft
from storaged.store.segments.heirs import Heirs
from storaged.store.segments.keys import KEY, RETIRED
from storaged.store.segments.record import BLOCK_BITS, PAGE_SLOTS, PAGES, SLOT, Record
from storaged.store.segments.state import State
from storaged.store.segments.tasks import Reply, Task

_Result = TypeVar("_Result")
_Owners: TypeAlias = dict[int, tuple[int, ...]]
"""Origin -> who may own blocks of it in its object's place; pack -> a record that names it."""

REMEMBERED = 1 << 18
"""Origins and names in memory, of about 130 bytes each."""
_SMALL_FAMILY = 16
_STEP = 16
"""Tables that are decoded without a pause."""
_FEW_SLOTS = 64
_FIELDS = struct.Struct(f"<{3 * BLOCKS_PER_OBJECT}Q")


def positions(mask: int) -> list[int]:
    """Return the set bits of a mask."""
    return list(set_bits(mask))


class Kin:
    """Operations reply as those of the store do. They leave out absent names."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._run = state.tasks.run
        self._families: OrderedDict[int, _Family] = OrderedDict()
        self._remembered = 0
        self.on_bequest: Callable[[int], None] = lambda name: None

    def note_heir(self, name: int) -> None:
        """Learn that a record may have come to name the addresses of another record."""
        family = self._families.get(place_of(name)) if self._families else None
        if family and family.heirs.least <= name < SHELF:
            family.heirs.unseen.add(name)
            self._count(family)

    def note(self, name: int) -> None:
        """Learn that a record may have come to own blocks of others, or to name a pack."""
        if family := self._families.get(place_of(name)):
            family.unseen.add(name)
            family.notes += 1
            self._count(family)
            self.note_heir(name)

    def bequeathed(self, name: int) -> None:
        """Learn that the sweeper gives blocks to a record."""
        self.note(name)
        self.on_bequest(name)

    def holdings(self, names: Sequence[int], reply: Reply[dict[int, Holdings]]) -> None:
        """Tell what objects have."""
        self._run(self._each(_holdings, names, 16 * _STEP), reply)

    def find(self, oid: int, sought: Sought, reply: Reply[Found]) -> None:
        """Tell which other records store some blocks of an object, which need not be here."""
        self._run(self._find(oid, sought), reply)

    def sharers(
        self, oid: int, origins: set[int], addresses: Mapping[int, int], reply: Reply[list[int]]
    ) -> None:
        """Tell the relatives that have a block of some origins at its given address."""
        self._run(self._sharers(oid, origins, addresses), reply)

    def _sharers(
        self, oid: int, origins: set[int], addresses: Mapping[int, int]
    ) -> Task[list[int]]:
        mask = sum(1 << n for n in addresses)

        def shares(record: Record) -> bool:
            blocks = positions(mask & (record.inherited | record.shared) & ~record.private)
            return any(slot[0] == addresses[n] for n, slot in self._slots(blocks, record).items())

        least = 0 if any(is_vague(oid, each) for each in origins) else sibling(oid, min(origins))
        heirs = yield from self._heirs(place_of(oid), least)
        found = yield from self._each(shares, heirs.of(origins))
        return list(filter(found.get, found))

    def _heirs(self, place: int, least: int) -> Task[Heirs]:
        def enter(record: Record) -> None:
            fields = _FIELDS.unpack(lookup.run(self._state, record.name, 0, BLOCKS_PER_OBJECT))
            heirs.enter(record.name, set(compress(fields[2::3], fields[::3])))

        family = yield from self._occupy(place)
        heirs, end = family.heirs, family.heirs.least
        try:
            if least < end:
                heirs.least = least
                older = yield from listing.objects_of_family(self._state, place, least, end)
                heirs.unseen.update(older)
            while heirs.unseen:
                names, heirs.unseen = sorted(heirs.unseen), set()
                yield from self._each(enter, names)
        except SheepError:
            family.heirs = Heirs()
            raise
        finally:
            family.is_busy = False
        self._keep(place, family, not family.is_listed and heirs.size <= _SMALL_FAMILY)
        return heirs

    def _find(self, oid: int, sought: Sought) -> Task[Found]:
        origins = {each[0] for each in sought.values()}
        packs = set(filter(is_pack, origins))
        layers = origins - packs
        # In this order: the sweeper turns retired blocks into owned ones.
        retired = (yield from self._retired(place_of(oid))) if layers else set()
        owners = yield from self._owners(place_of(oid))
        if not retired and layer_of(oid) not in owners and layers == {layer_of(oid)}:
            layers.clear()  # No other record can have blocks that this object's own layer wrote.
        left = {n: each for n, each in sought.items() if each[0] in layers} if layers else {}
        held: dict[int, dict[int, Slot]] = {}
        tried = {oid}

        def search(names: Iterable[int], blocks: Iterable[int]) -> Task[None]:
            for name in names:
                if name not in tried:
                    if not any(map(left.__contains__, blocks)):
                        return
                    tried.add(name)
                    found = yield from self._each(partial(self._stored, left), [name])
                    if slots := found.get(name):
                        held[name] = slots
                        for n in slots:
                            del left[n]
                    if not len(tried) % _STEP:
                        yield from self._state.tasks.pause()

        by_origin: dict[int, list[int]] = {}
        for n, (origin, _) in left.items():
            by_origin.setdefault(origin, []).append(n)
        # Who has the youngest blocks mostly has all older ones too.
        for origin, blocks in sorted(by_origin.items(), reverse=True):
            writers = yield from self._writers(oid, origin)
            yield from search([*writers, *owners.get(origin, ())], blocks)
        if ownerless := retired.intersection(left):
            yield from search((yield from listing.family(self._state, place_of(oid))), ownerless)
        like = [*held, *(name for pack in sorted(packs) for name in owners.get(pack, ()))]
        return Found(held, tuple(dict.fromkeys(like[:1] + like[-1:])))

    def _writers(self, oid: int, origin: int) -> Task[list[int]]:
        """Return the relatives that may have written the blocks of an origin."""
        writer, place, first = sibling(oid, origin), place_of(oid), origin * MAX_OBJECTS
        if not is_vague(oid, origin):
            return [writer]
        row = yield from listing.objects_of_family(self._state, place, first, first + MAX_OBJECTS)
        return [writer, *row] if place_of(writer) == place else row

    def _stored(self, sought: Sought, record: Record) -> dict[int, Slot]:
        """A peer with object files names who has a block, which may have taken it from another."""
        layer = layer_of(record.name)
        return {
            n: slot
            for n, slot in self._slots([*sought], record).items()
            if slot[0] and sought[n][0] in (slot[2], layer)
            if (wanted := sought[n][1]) in (0, slot[1])
            or withholds(wanted, slot[1])
            or withholds(slot[1], wanted)
        }

    def _retired(self, place: int) -> Task[set[int]]:
        """Return the positions at which a family has blocks without an owner."""
        state, found = self._state, set[int]()
        start, end = KEY.pack(RETIRED, place, 0, 0), KEY.pack(RETIRED, place + 1, 0, 0)
        while start < end:
            items, start = yield from state.cache.one(state.index.scan, start, end)
            found.update(n for _, value in items for n, _ in RETIRED_BLOCK.iter_unpack(value))
        return found

    def _occupy(self, place: int) -> Task[_Family]:
        family = self._families.setdefault(place, _Family())
        self._families.move_to_end(place)
        if family.is_busy:
            yield lambda: not family.is_busy
        family.is_busy = True
        return family

    def _owners(self, place: int) -> Task[_Owners]:
        family = yield from self._occupy(place)
        is_listed, family.is_listed = family.is_listed, False
        is_small = False
        try:
            if not is_listed:
                names = yield from listing.family(self._state, place)
                family.unseen.update(names)
                is_small = len(names) <= _SMALL_FAMILY
            while family.unseen:
                names, family.unseen = sorted(family.unseen), set()
                yield from self._each(partial(self._enter, family.owners), names)
            family.is_listed = True
        finally:
            family.is_busy = False
        self._keep(place, family, is_small)
        return family.owners

    def _keep(self, place: int, family: _Family, is_small: bool) -> None:
        if self._families.get(place) is family:
            if is_small:
                self._remembered -= self._families.pop(place).size
            else:
                self._count(family)

    def _count(self, family: _Family) -> None:
        before, family.size = (
            family.size,
            4 + len(family.owners) + len(family.unseen) + family.notes // 16 + family.heirs.size,
        )
        self._remembered += family.size - before
        while self._remembered > REMEMBERED:
            self._remembered -= self._families.popitem(last=False)[1].size

    def _enter(self, owners: _Owners, record: Record) -> None:
        foreign = record.inherited if record.name < SHELF else BLOCK_BITS
        slots = self._slots(positions((record.private | record.shared) & foreign), record)
        for origin in {source for _, _, source in slots.values()}:
            if record.name not in (known := owners.get(origin, ())):
                owners[origin] = record.name, *known
        owners.update({pack: (record.name,) for pack in listing.stat_of(record).packs})

    def _slots(self, blocks: Sequence[int], record: Record) -> dict[int, Slot]:
        if len(blocks) <= _FEW_SLOTS:
            return {n: record.slot(self._state.cache, n) for n in blocks}
        table = list(zip(*record.columns(self._state.cache), strict=True))
        return {n: table[n] for n in blocks}

    def _each(
        self, call: Callable[[Record], _Result], names: Sequence[int], step: int = _STEP
    ) -> Task[dict[int, _Result]]:
        state, found = self._state, {}
        for first in range(0, len(names), step):
            if first:
                yield from state.tasks.pause()
            some = names[first : first + step]
            results = yield from state.cache.each(lambda name: call(state.record(name)), some)
            for name, result in zip(some, results, strict=True):
                if not isinstance(result, SheepError):
                    found[name] = result
                elif not isinstance(result, ObjectNotFoundError):
                    raise result
        return found


class _Family:
    """`unseen`: records that `owners` does not cover yet. `notes` stands for its stale names."""

    def __init__(self) -> None:
        self.owners: _Owners = {}
        self.heirs = Heirs()
        self.unseen: set[int] = set()
        self.size = self.notes = 0
        self.is_listed = self.is_busy = False


def _holdings(record: Record) -> Holdings:
    owned = (record.private | record.shared) & BLOCK_BITS
    return Holdings(record.changed, record.private & BLOCK_BITS, owned, record.inherited)


def share_pages(draft: Draft, record: Record, table: Sequence[Slot], other: Record) -> None:
    """Let a record use those pages of a relative that shorten its delta; its `table` stays."""
    cache, lent = draft.state.cache, 0
    for position, first in zip(PAGES, range(0, BLOCKS_PER_OBJECT, PAGE_SLOTS), strict=True):
        blocks = range(first, min(first + PAGE_SLOTS, BLOCKS_PER_OBJECT))
        delta, slot = record.slots.keys() & blocks, other.slots.get(position)
        if not delta or not slot or slot == record.slots.get(position):
            continue
        if not (page := cache.get(SLOT.unpack(slot)[:2])):
            continue
        fits = map(eq, table[first:], SLOT.iter_unpack(page[: len(blocks) * SLOT.size]))
        differing = [n for n, is_same in zip(blocks, fits, strict=True) if not is_same]
        if len(differing) < min(len(delta), draft.state.sizes.delta + len(PAGES)):
            draft.drop(record, [position])
            for n in delta:
                del record.slots[n]
            record.slots |= {position: slot} | {n: SLOT.pack(*table[n]) for n in differing}
            lent |= 1 << position
    if lent:
        draft.lend(other, record.name, lent)
