"""What a task may ask of a node's objects. `SegmentObjects` has what needs no waiting."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import compress

from sheepfs.core.errors import (
    CorruptError,
    ObjectNotFoundError,
    SheepError,
)
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    OBJECT_SIZE,
    format_oid,
)
from sheepfs.core.wire import Buffer
from sheepfs.core.withheld import is_tagged, withholds
from sheepfs.turns import Turn
from storaged.engine import comparison
from storaged.engine.comparison import BLOCKS
from storaged.engine.objects import SegmentObjects, kept_name
from storaged.engine.patching import apply_patch
from storaged.engine.sources import layout_of, origins_of, places_of
from storaged.engine.waiting import ask, when_ready
from storaged.segments.keys import HIDDEN, SHELF
from storaged.segments.rows import Contents, Table
from storaged.segments.tasks import Workers
from storaged.store.base_store import PutAside
from storaged.store.doubts import Ballot, Doubts
from storaged.store.entry import Checked, Place
from storaged.store.format import (
    EMPTY_TABLE,
    SUMS,
    UNKNOWN_SUM,
    Sources,
)
from storaged.store.patch import Difference, Patch

_ALL = SUMS[BLOCKS_PER_OBJECT]
_PIECE = 1024


class SegmentEngine:
    """The operations that wait for the drive. From its making on, the store uses `workers`.

    They raise ObjectNotFoundError, CorruptError, ShortageError and DiskError.
    Those that need data raise PacksNeededError before they change anything.
    """

    def __init__(self, store: SegmentObjects, workers: Workers) -> None:
        self._store = store
        self._segments = store.segments
        store.segments.serve(workers)

    async def _contents(self, oid: int, choose: Callable[[Table], Iterable[int]]) -> Contents:
        await when_ready(self._store.good, oid)
        return await ask(self._segments.contents, oid, choose)

    async def read(self, oid: int, offset: int, length: int) -> Sequence[Buffer]:
        """Return verified bytes."""
        await when_ready(self._store.good, oid)
        (data,) = await ask(self._segments.read, [(oid, offset, length)])
        if isinstance(data, SheepError):
            self._store.note_damage(oid, data)
            raise data
        return [data]

    async def sums(self, oid: int) -> bytes:
        """Return a good object's table."""
        return await when_ready(self._store.sums, oid)

    async def extents(self, oid: int) -> bytes:
        """Return a bitmap of the blocks that hold data."""
        return await when_ready(self._store.extents, oid)

    async def layout(self, oid: int) -> Sources:
        """Return the layer or pack that each inherited block is from."""
        return await when_ready(self._store.layout, oid)

    async def places(self, oid: int) -> dict[int, Place]:
        """Return where each block with data lies."""
        return places_of(await when_ready(self._store.table, oid))

    async def check(self, oid: int) -> Checked:
        """Check all of a good object on the drive."""
        table = await when_ready(self._store.table, oid)
        bad = await ask(self._segments.verify, oid)
        self._store.good(oid).damaged = bool(bad)
        read_bytes = (BLOCKS_PER_OBJECT - table.addresses.count(0)) * BLOCK_SIZE
        return Checked(tuple(bad), read_bytes)

    async def tagged(self, oid: int) -> dict[int, int]:
        """Return the real checksums of the blocks that an earlier release has made unreadable."""
        if not self._store.directory.superblock.has_withheld:
            return {}
        read = await self._contents(oid, _tagged)
        found = comparison.as_found(read, _tagged(read.table), self._store.packed)
        return {
            n: real for n, (_, real) in found.items() if withholds(read.table.checksums[n], real)
        }

    async def digests(self, oid: int, trusted: Mapping[int, Place] | None = None) -> bytes:
        """Return the checksums of what the drive has; zeros for an absent object.

        With a peer's packed blocks as `trusted`, one in another pack counts as unreadable.
        """
        try:
            read = await self._contents(oid, lambda _: BLOCKS)
        except ObjectNotFoundError:
            return EMPTY_TABLE
        return _ALL.pack(*comparison.digests(read, trusted))

    async def difference(
        self,
        oid: int,
        digests: bytes,
        first: int = 0,
        end: int = BLOCKS_PER_OBJECT,
        salvage: bool = False,
    ) -> Difference:
        """Return what differs from another copy; with `salvage`, damaged blocks are named."""
        theirs, blocks = _ALL.unpack(digests), range(first, end)
        read = await self._contents(oid, partial(comparison.differing, theirs, blocks))
        try:
            return comparison.difference(read, theirs, blocks, self._store.packed, salvage)
        except CorruptError as error:
            self._store.note_damage(oid, error)
            raise

    async def ballot(self, oid: int) -> Ballot | None:
        """Return what a copy says that it holds; None without a table."""
        try:
            stat, _, checksums, _ = await when_ready(self._store.table, oid)
        except (ObjectNotFoundError, CorruptError):
            return None
        if UNKNOWN_SUM in checksums:
            return None
        blocks = BLOCKS_PER_OBJECT - checksums.count(0)
        return Ballot(stat.version, stat.lineage, _ALL.pack(*checksums), blocks)

    async def doubts(self, oid: int, agreed: bytes) -> Doubts | None:
        """Return the blocks that differ from its table, or from a majority's; None if none do."""
        return comparison.doubts(await self._contents(oid, lambda _: BLOCKS), agreed)

    async def vouch(self, oid: int, doubts: Doubts) -> Difference:
        """Return those of a peer's doubted blocks that this copy can vouch for."""
        read = await self._contents(oid, lambda _: doubts.blocks)
        return comparison.vouch(read, doubts, self._store.packed)

    async def patch(self, oid: int, patch: Patch, floor: Callable[[], int]) -> None:
        """Change or create a held object; `floor` returns what `SpaceGuard.check` takes."""
        await apply_patch(self._store, oid, patch, floor)

    async def inventory(
        self, layers: Collection[int] | None, after: int, count: int, charges: bool
    ) -> Sequence[tuple[int, int, int, int]]:
        """Return (id, version, own blocks, blocks of data) of the next objects of some layers.

        With `charges`, the blocks of deleted bases count, so the sum is what the node holds.
        """
        found: list[tuple[int, int, int, int]] = []
        catalog, turn = self._store.directory.catalog, Turn()
        for oids in catalog.ids(after, layers):
            infos = catalog.infos(oids, count - len(found))
            # Of an object that owns all its blocks, the catalog tells enough.
            asked = [i.oid for i in infos if not charges or i.allocated < OBJECT_SIZE]
            masks = await ask(self._segments.kin.holdings, asked) if asked else {}
            for info in infos:
                own = data = info.allocated // BLOCK_SIZE
                if has := masks.get(info.oid):
                    own = (has.owned if charges else has.owned & ~has.inherited).bit_count()
                    data = (has.owned | has.inherited).bit_count()
                found.append((info.oid, info.version, own, data))
            if len(found) == count:
                break
            await turn.give_way()
        return found

    async def put_aside(self) -> list[PutAside]:
        """List the quarantine."""
        found, start = [], SHELF
        while stats := await ask(self._segments.list, range(start, HIDDEN), _PIECE):
            start = stats[-1].name + 1
            for name, version, *_ in stats:
                number, oid = divmod(name, SHELF)
                found.append(PutAside(f"{format_oid(oid)}.{version:016x}.{number}", oid, version))
        return found

    async def kept_content(self, oid: int, name: str) -> Difference:
        """Return a copy in quarantine, as the difference to an absent object."""
        read = await ask(self._segments.contents, kept_name(oid, name), lambda _: BLOCKS)
        return comparison.difference(
            read, bytes(BLOCKS_PER_OBJECT), BLOCKS, self._store.packed, True
        )

    async def kept_layout(self, oid: int, name: str) -> Sources:
        """Like `layout`, for a copy in quarantine."""
        return layout_of(await ask(self._segments.table, kept_name(oid, name)))

    async def kept_origins(self, oid: int, name: str) -> Sequence[int]:
        """Like `SegmentObjects.origins`, for a copy in quarantine."""
        return origins_of(await ask(self._segments.table, kept_name(oid, name)))

    async def kept_packs(self, is_wanted: Callable[[int], bool]) -> set[int]:
        """Return the packs that copies of some objects name outside of the catalog."""
        packs, start = set[int](), SHELF
        while stats := await ask(self._segments.list, range(start, HIDDEN), _PIECE):
            start = stats[-1].name + 1
            packs.update(*(stat.packs for stat in stats if is_wanted(stat.name % SHELF)))
        return packs


def _tagged(table: Table) -> list[int]:
    return list(compress(BLOCKS, map(is_tagged, table.checksums)))
