"""Compaction: retired bases lose the blocks that no heir needs, and small ones merge into heirs.

Always holds:
- No byte, checksum or version of an object changes, so each node decides for itself.
- Trimming needs no room. Merging stores `SPARE_BYTES` twice at most, beyond what was just freed,
  and is left out on a full disk (I18).
- Every state is valid, and nothing is resumed: a start looks at all retired bases once.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress

import trio

from sheepfs.core.errors import CorruptError, NoSpaceError, RetryableError, SheepError
from sheepfs.core.geometry import BLOCK_SIZE, describe_oid, layer_of
from sheepfs.core.runs import ranges
from storaged.replica.rebaser import Rebaser
from storaged.replica.replica import Replica
from storaged.space.merge_plan import least_to_merge, plan_merge
from storaged.store.entry import Place
from storaged.store.retired import Group

log = logging.getLogger(__name__)

LOOK_EVERY_S = 5.0
GATHER_S = 0.2
"""The orders of one reclaim follow each other: a base should be looked at once for all."""
BATCH = 32
"""Bases that share one flush."""
FOLLOW_TRIES = 5
SPARE_BYTES = 256 << 10
REST = 1.0
REST_AFTER_START = 9.0
"""While there are clients, it rests so many times as long as it has worked."""
LONGEST_REST_S = 10.0


class Compaction:
    """Of one node. `frozen`: layers that are known to take no writes."""

    def __init__(self, replica: Replica) -> None:
        self.frozen: set[int] = set()
        self._replica = replica
        self._store = replica.local.files
        self._shared = replica.local.files.shared
        self._retired = replica.local.files.retired
        self._disk = replica.local.disk
        self._requests = replica.requests
        self._rebaser = Rebaser(replica.local, replica.requests, replica.durability)
        self._wanted = trio.Event()
        self._freed_bytes = 0
        """Since it last had nothing to merge, less what it has copied."""
        self._to_merge: OrderedDict[int, Group] = OrderedDict()

    def wake(self) -> None:
        """Look soon, if objects were deleted."""
        if self._retired.due:
            self._wanted.set()

    async def run(self) -> None:
        """Compact what an earlier run has left, and whatever becomes due."""
        is_swept = not self._store.directory.superblock.has_retired
        while True:
            while self._replica.gate.map.restore or not self._replica.gate.map.epoch:
                await self._replica.local.map_changed.wait()
            with self._postponing({}):
                if not is_swept:
                    await self._sweep()
                    is_swept = True
            await self.look()
            with trio.move_on_after(LOOK_EVERY_S):
                await self._wanted.wait()
                await trio.sleep(GATHER_S)
                self._wanted = trio.Event()

    async def _sweep(self) -> None:
        """Look at every retired base: first those without heirs, which cost least."""
        groups = await self._disk.read(self._shared.groups)
        looked = trio.current_time()
        for has_heirs, rest in (False, REST), (True, REST_AFTER_START):
            for group in groups:
                found = await self._disk.read(self._shared.retired_in, group)
                for start in range(0, len(found), BATCH):
                    some = found[start : start + BATCH]
                    some = [b for b in some if has_heirs or not self._store.dependents(b)]
                    await self._trim_some(dict.fromkeys(some, group), rest)
                    if trio.current_time() > looked + LOOK_EVERY_S:
                        await self.look()
                        looked = trio.current_time()

    async def look(self) -> None:
        """Compact the bases that are due now."""
        due = self._retired.due
        # All trims first: they make room at once, and let merges take larger steps.
        for left in range(len(due), 0, -BATCH):
            count = min(BATCH, left, len(due))
            await self._trim_some(dict(due.popitem(last=False) for _ in range(count)), REST)
        until = trio.current_time() + LOOK_EVERY_S
        while self._to_merge and trio.current_time() < until:
            base, group = self._to_merge.popitem(last=False)
            async with self._paced(REST):
                with self._postponing({base: group}):
                    for each in await self._merge(base, group):
                        self._to_merge.pop(each, None)
        if self._to_merge:
            self._wanted.set()
        else:
            self._freed_bytes = 0

    @contextmanager
    def _postponing(self, bases: Mapping[int, Group]) -> Iterator[None]:
        """Make bases due again if the work on them fails for now."""
        try:
            yield
        except SheepError as error:
            if self._store.health.failed is not None:
                self._disk.failed(error)
            elif not isinstance(error, CorruptError):
                self._retired.due.update(bases)
            log.debug("compaction waits: %s", error)

    @asynccontextmanager
    async def _paced(self, rest: float) -> AsyncIterator[None]:
        counters = self._replica.counters
        began, requests = trio.current_time(), counters.client_requests
        yield
        is_busy = counters.client_requests != requests
        await trio.sleep(min(is_busy * rest * (trio.current_time() - began), LONGEST_REST_S))

    # -- trimming ---------------------------------------------------------------------------

    async def _trim_some(self, bases: Mapping[int, Group], rest: float) -> None:
        async with self._paced(rest):
            trimmed = await self._trim(bases)
        for base, group in bases.items():
            heirs = len(self._store.dependents(base))
            if heirs == 1 or (heirs and base in trimmed):
                self._to_merge[base] = group

    async def _trim(self, bases: Mapping[int, Group]) -> set[int]:
        """Return the bases that have changed."""
        surveys, trimmed = [], set()
        with self._postponing(bases), ExitStack() as held:
            for base, group in bases.items():
                with self._postponing({base: group}):
                    if self._store.has(base):
                        await self._trim_object(base, group)
                        continue
                    if self._requests.is_held(base):
                        raise RetryableError(f"{describe_oid(base)} is busy")
                    # While it is held, nobody fills it or begins to inherit more of it.
                    self._requests.hold(base)
                    self._retired.due.pop(base, None)
                    held.callback(self._requests.release, base)
                    if survey := await self._disk.read(self._shared.survey, base, group):
                        surveys.append(survey)
            if surveys:
                await self._replica.durability.flush()
            for survey in surveys:
                with self._postponing({survey.base: survey.group}):
                    if not self._shared.confirm(survey):
                        raise RetryableError(f"{describe_oid(survey.base)} has other heirs now")
                    self._freed_bytes += await self._disk.write(self._shared.trim, survey)
                    trimmed.add(survey.base)
        return trimmed

    async def _trim_object(self, oid: int, group: Group) -> None:
        """Free what an object kept for the quarantine, or left behind before it was made again."""
        async with self._requests.holding(oid):
            if self._store.has(oid):
                await self._disk.write(self._shared.remove, oid, group)
                if self._store.packs_of(oid):
                    await self._rebaser.shed(oid)

    # -- merging ----------------------------------------------------------------------------

    async def _merge(self, base: int, group: Group) -> set[int]:
        """Merge what is worth it of the retired bases of a base's heirs; return all of these."""
        store, gate, catalog = self._store, self._replica.gate, self._store.directory.catalog
        named = {each for heir in store.dependents(base) for each in catalog.bases(heir)}
        bases = set(self._retired.among(named))
        heirs = {heir for each in bases for heir in store.dependents(each)}
        frozen = {h for h in heirs if layer_of(h) in self.frozen or store.dependents(h)}
        if len(bases) < least_to_merge(heirs, frozen):
            return set()
        # Copies that are not in sync may yet be replaced.
        if group[0] not in gate.map.pools or gate.node not in gate.sync_members(*group):
            return bases
        plan = await self._disk.read(lambda: plan_merge(self._shared.uses(sorted(bases)), frozen))
        for heir in sorted(heirs & store.suspects.keys()) if plan else ():
            await self._replica.trust.resolve(heir)
        try:
            for heir, blocks in plan.items():
                left = list(blocks.items())
                while left and (count := (SPARE_BYTES + self._freed_bytes) // BLOCK_SIZE) > 0:
                    some, left = dict(left[:count]), left[count:]
                    await self._move(heir, some, group)
        except NoSpaceError as error:
            log.debug("%s is not merged: %s", describe_oid(base), error)
        return bases

    async def _move(self, oid: int, blocks: Mapping[int, int], group: Group) -> None:
        """Move each block -> retired base into an object, and have the other heirs follow."""
        store, bases = self._store, dict.fromkeys(blocks.values(), group)
        try:
            async with self._requests.holding(oid):
                taken = await self._disk.read(self._take_over, oid, blocks)
        except CorruptError as error:
            self._replica.trust.repair_soon(oid, error)
            raise
        self._freed_bytes -= len(taken) * BLOCK_SIZE
        moves = {i: (old.base, Place(oid, old.checksum)) for i, old in taken.items()}
        done = {oid}
        # An heir may be copied before it has followed.
        while heirs := sorted({heir for base in bases for heir in store.dependents(base)} - done):
            await self._disk.write(store.mark, heirs)
            for heir in heirs:
                await self._follow(heir, moves)
            done.update(heirs)
        await self._trim(bases)

    async def _follow(self, heir: int, moves: Mapping[int, tuple[int, Place]]) -> None:
        """Wait for an heir that is busy: while it stays behind, the blocks are stored twice."""
        for _ in range(FOLLOW_TRIES - 1):
            with suppress(RetryableError):
                return await self._rebaser.follow(heir, moves)
            await trio.sleep(GATHER_S)
        await self._rebaser.follow(heir, moves)

    def _take_over(self, oid: int, blocks: Mapping[int, int]) -> dict[int, Place]:
        """Give a held object its own copy of blocks; return where they were. Blocks."""
        store = self._store
        store.directory.space.check(len(blocks) * BLOCK_SIZE)
        taken = {i: p for i, p in store.rebasing.places(oid).items() if blocks.get(i) == p.base}
        # Damage is repaired where all heirs find the block, before the object is marked.
        for start, end in ranges(taken):
            store.read(oid, start * BLOCK_SIZE, (end - start) * BLOCK_SIZE, wait=True)
        changed = store.rebasing.prepare(oid, ())
        for base in sorted({place.base for place in taken.values()}):
            store.unshare(oid, base, list(taken))
        store.rebasing.keep_age(oid, changed)
        return taken
