"""Whether the data that a move has yet to copy fits on the drives of its pool.

Always holds:
- No recorded figure decides. The nodes tell their room and the objects' sizes, and an object that
  no node has reported counts as full.
- The fullest drive decides, for its share of the pool's groups. It keeps the room that a rebuild
  would leave, unless the move gives that room back (`allowance_for`).
- The check is repeated while the move runs, because VMs and other moves take room too. A move that
  cannot finish any more stops at once, which leaves more room to the VMs.
- A move that frees more than it takes may begin although the rest does not fit. It then uses at
  most half of the room that it found, and waits for its old copies to be freed.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import trio

from sheepfs.cluster.room_reports import statuses_since
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import NoSpaceError, SheepError, UnreachableError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    BLOCKS_PER_OBJECT,
    index_of,
    is_map_object,
    layer_of,
    pool_of_layer,
)
from sheepfs.core.pools import class_of_pool, copies_in, describe_pool
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.core.room import FULL, least_headroom, portions, rebuild_headroom
from sheepfs.core.stored_map import stored_entries
from sheepfs.core.wire import USAGE
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.relatives import roots_for_report
from sheepfs.net.router import Router
from sheepfs.replication.inventory import usage_of
from sheepfs.replication.object_reader import ObjectReader
from sheepfs.runtime.tasks import for_each
from sheepfs.runtime.turns import Turn
from sheepfs.runtime.units import format_size

LOOK_EVERY_S = 1.0
NODES_AT_ONCE = 8
ADMISSION_S = 60.0
"""How long a move waits for a silent node. By then the leader has voted out a dead one."""
WINDOW_BYTES = 1 << 30
"""The least room for a move that waits for reclaim: half of it holds a batch of copies."""
RECLAIM_POLL_S = 5.0
RECLAIM_WAIT_S = 660.0
"""How long such a move waits. Its holder requests reclaim twice in that time."""

Headroom = Callable[[int], int]
"""Takes the size of a drive, and returns the bytes that must stay free on it."""


def last_headroom(total_bytes: int) -> int:
    """Return the bytes that every move leaves free on a drive."""
    return min(least_headroom(total_bytes), int(total_bytes * (1 - FULL)))


def home_pool(record: VdiRecord) -> int:
    """Return the pool in which a VDI last had all its data: its map is the last thing to move."""
    return pool_of_layer(record.map)


class Allowance(NamedTuple):
    """What a move must leave free, and whether it may count on its old copies being freed."""

    headroom: Headroom = rebuild_headroom
    frees_room: bool = False


async def allowance_for(catalog: Catalog, record: VdiRecord, pool: int) -> Allowance:
    """Return the room that a move of a VDI may use.

    Going back, and dropping copies to free space, must also work on drives that are nearly full.
    """
    if pool == home_pool(record):
        return Allowance(last_headroom)
    if has_fewer_copies(pool, than=home_pool(record)):
        roots = await roots_for_report(catalog, record.family, record.id)
        if len(roots.maps) == 1:  # Otherwise a snapshot or a clone may keep the old copies.
            return Allowance(last_headroom, frees_room=True)
    return Allowance()


def has_fewer_copies(pool: int, than: int) -> bool:
    """Return whether a pool keeps fewer copies than another on the same drives."""
    return class_of_pool(pool) == class_of_pool(than) and copies_in(pool) < copies_in(than)


def not_moved(name: str, cause: SheepError) -> NoSpaceError:
    """Return the error for a move that was refused before it changed anything."""
    return NoSpaceError(f"{name} stays as it is: {cause}. Add drives, or free space")


class Backlog:
    """The objects that are yet to be copied. Each takes 18 bytes: there may be millions."""

    def __init__(self) -> None:
        self.size_bytes = 0
        """At least their data, in one copy."""
        self._indexes, self._layers = array("Q"), array("Q")
        self._blocks = array("H")

    @classmethod
    async def of(cls, entries: Iterable[tuple[int, int]], chosen: Callable[[int], bool]) -> Backlog:
        """Return those of a map's entries whose layer is chosen."""
        backlog, turn = cls(), Turn()
        for index, layer in entries:
            if chosen(layer):
                backlog.add(index, layer)
            if turn.is_over:
                await turn.give_way()
        return backlog

    def add(self, index: int, layer: int) -> None:
        """Add an object, which counts as full. Indexes must come in rising order."""
        self._indexes.append(index)
        self._layers.append(layer)
        self._blocks.append(BLOCKS_PER_OBJECT)
        self.size_bytes += BLOCKS_PER_OBJECT * BLOCK_SIZE

    def remove(self, index: int) -> int:
        """Take an object out, and return its bytes; 0 if it is not there."""
        if (at := self._find(index)) is None:
            return 0
        size_bytes = self._blocks[at] * BLOCK_SIZE
        self._layers[at] = self._blocks[at] = 0
        self.size_bytes -= size_bytes
        return size_bytes

    async def remove_changed(self, layer_at: Callable[[int], int | None]) -> None:
        """Take out the objects that the VM has copied or discarded by itself."""
        turn = Turn()
        for index, layer in zip(self._indexes, self._layers, strict=True):
            if layer and layer_at(index) != layer:
                self.remove(index)
            if turn.is_over:
                await turn.give_way()

    async def measure(self, router: Router) -> None:
        """Ask the nodes how much data the objects have. The largest replica counts."""
        layers = set(self._layers) - {0}
        is_told = bytearray(len(self._indexes))

        async def ask(node: int) -> None:
            with suppress(SheepError):  # Other replicas cover most of its objects.
                async for records in usage_of(router, node, layers):
                    self._note_sizes(records, is_told)

        if layers:
            up = [n.id for n in router.map.nodes.values() if n.state is not NodeState.DOWN]
            await for_each(ask, up, NODES_AT_ONCE)

    def _note_sizes(self, records: memoryview, is_told: bytearray) -> None:
        for oid, _, _, blocks in USAGE.iter_unpack(records):
            at = self._find(index_of(oid))
            if at is None or self._layers[at] != layer_of(oid) or is_map_object(oid):
                continue
            if not is_told[at] or blocks > self._blocks[at]:
                self.size_bytes += (blocks - self._blocks[at]) * BLOCK_SIZE
                self._blocks[at], is_told[at] = blocks, True

    def _find(self, index: int) -> int | None:
        at = bisect_left(self._indexes, index)
        return at if at < len(self._indexes) and self._indexes[at] == index else None


class _Fit(NamedTuple):
    """How many bytes of a disk a pool takes until one node reaches its limit."""

    size_bytes: int
    node: int


class MoveRoom:
    """Admits one move, and stops it when the rest no longer fits.

    Args:
        layer_at: returns the layer that the map of an attached VDI now has at an index.
        check_held: raises if the VDI has been released. It is called while the move waits.
    """

    def __init__(
        self,
        router: Router,
        pool: int,
        backlog: Backlog,
        allowance: Allowance,
        layer_at: Callable[[int], int | None] | None = None,
        check_held: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        self._router, self._pool, self._backlog = router, pool, backlog
        self._headroom, self._frees_room = allowance
        self._layer_at, self._check_held = layer_at, check_held
        self._statuses: dict[int, dict[str, Any]] = {}
        self._looking = trio.Lock()
        self._looked_at = trio.current_time()
        self._bytes_until_look = 0
        self._first_fit_bytes: int | None = None

    async def admit(self) -> None:
        """Make sure that the backlog fits; for a move that frees room, a window of it.

        Raises:
            NoSpaceError: it does not.
            UnreachableError: a node that would get data does not tell its room.
        """
        if not self._backlog.size_bytes:
            return
        deadline = trio.current_time() + ADMISSION_S
        while silent := await self._ask_nodes():
            if trio.current_time() > deadline:
                raise UnreachableError(f"node {min(silent)} does not tell its room: try again")
            await trio.sleep(LOOK_EVERY_S)
        fit = self._fit()
        if not fit or (self._frees_room and fit.size_bytes >= WINDOW_BYTES):
            return
        if not await self._rest_fits(fit):
            raise NoSpaceError(self._explain(fit))

    async def before_copy(self, index: int) -> None:
        """Wait until an object may be copied. Raises NoSpaceError: the move has to stop."""
        async with self._looking:
            is_old = trio.current_time() >= self._looked_at + LOOK_EVERY_S
            if (is_old or self._bytes_until_look <= 0) and self._backlog.size_bytes:
                await self._look()
            self._bytes_until_look -= self._backlog.remove(index)

    async def _look(self) -> None:
        # A silent node counts with its last report. Writes to it wait anyway.
        await self._ask_nodes()
        fit = self._fit()
        if fit and not self._is_in_window(fit) and not await self._rest_fits(fit):
            if not self._frees_room:
                raise NoSpaceError(self._explain(fit))
            await self._wait_for_reclaim()
        # On a small drive, a few moves could use up the headroom within a second.
        rooms = portions(self._statuses).values()
        self._bytes_until_look = min((self._headroom(r.total) for r in rooms), default=0) // 4

    def _is_in_window(self, fit: _Fit) -> bool:
        """Return whether a move that frees room may go on, whatever is left to copy.

        It leaves half of the room to the VMs, since a new snapshot could keep the old copies.
        """
        if self._first_fit_bytes is None:
            self._first_fit_bytes = fit.size_bytes
        return self._frees_room and fit.size_bytes > self._first_fit_bytes // 2

    async def _wait_for_reclaim(self) -> None:
        deadline = trio.current_time() + RECLAIM_WAIT_S
        while (fit := self._fit()) and not self._is_in_window(fit):
            if self._backlog.size_bytes <= fit.size_bytes:
                return
            if trio.current_time() > deadline:
                raise NoSpaceError(self._explain(fit))
            await trio.sleep(RECLAIM_POLL_S)
            await self._check_held()
            await self._ask_nodes()

    async def _rest_fits(self, fit: _Fit) -> bool:
        backlog = self._backlog
        if backlog.size_bytes > fit.size_bytes and self._layer_at:
            await backlog.remove_changed(self._layer_at)
        if backlog.size_bytes > fit.size_bytes:
            # Only now, because measuring lists every object on every node.
            await backlog.measure(self._router)
        return backlog.size_bytes <= fit.size_bytes

    def _shares(self) -> dict[int, float]:
        """Return the part of a disk's data that each node gets."""
        found = self._router.map
        groups = found.pools.get(self._pool, ())
        counts = Counter(node for group in groups for node in group.members)
        up = (node for node in counts if found.nodes[node].state is not NodeState.DOWN)
        return {node: counts[node] / len(groups) for node in up}

    def _fit(self) -> _Fit | None:
        rooms = portions(self._statuses)
        fits = (
            _Fit(max(0, int((room.free - self._headroom(room.total)) / share)), node)
            for node, share in self._shares().items()
            if (room := rooms.get(node))
        )
        return min(fits, default=None)

    async def _ask_nodes(self) -> set[int]:
        """Renew the reports of the pool's nodes; return the nodes that have never answered."""
        # What another move has asked for since this one's last look is new enough.
        since = max(self._looked_at, trio.current_time() - LOOK_EVERY_S)
        self._statuses |= await statuses_since(self._router, self._shares(), since)
        self._looked_at = trio.current_time()
        return self._shares().keys() - self._statuses.keys()

    def _explain(self, fit: _Fit) -> str:
        room = portions(self._statuses)[fit.node]
        chosen = class_of_pool(self._pool)
        place = f"the class {chosen}" if chosen else f"the pool of {describe_pool(self._pool)}"
        limit = 1 - self._headroom(room.total) / max(1, room.total)
        return (
            f"{format_size(self._backlog.size_bytes)} of data have to be copied, but {place} has"
            f" room for {format_size(fit.size_bytes)}, since a move fills the drive of node"
            f" {fit.node} to at most {limit:.0%}"
        )


async def admit_stored(
    catalog: Catalog, router: Router, record: VdiRecord | SnapshotRecord, pool: int
) -> None:
    """Like `MoveRoom.admit`, for the stored map of a disk that need not be attached here."""
    backlog = Backlog()
    async for index, layer in stored_entries(ObjectReader(router, 0), record.map, record.maps):
        if pool_of_layer(layer) != pool:
            backlog.add(index, layer)
    allowance = Allowance()
    if isinstance(record, VdiRecord):
        allowance = await allowance_for(catalog, record, pool)
    try:
        await MoveRoom(router, pool, backlog, allowance).admit()
    except NoSpaceError as error:
        raise not_moved("the disk", error) from error
