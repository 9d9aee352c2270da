"""Finding the disks and snapshots whose data has fewer copies than is shown for them.

Always holds:
- The stored maps decide, because earlier releases left interrupted changes of copies unmarked.
- If all pools have the same number of copies, nothing is read.
- Unless a survey is to read all maps, it begins none after `READING_S`. Those that are left count
  as unchecked, and the next survey of the same program goes on with them.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from typing import NamedTuple

import trio

from sheepfs.admin.base.session import Session
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import SheepError, UnreachableError
from sheepfs.core.geometry import copies_of, describe_oid, pool_of
from sheepfs.core.names import snapshot_file
from sheepfs.core.pools import copies_in
from sheepfs.core.records import VdiRecord
from sheepfs.core.stored_map import stored_layers
from sheepfs.core.wire import Op
from sheepfs.identity.roles import MAY
from sheepfs.metadata.copy_counts import Suspect
from sheepfs.net.link import Link
from sheepfs.net.transport import TCP
from sheepfs.runtime.tasks import plain_errors

log = logging.getLogger(__name__)

READING_S = 2.0
MAP_TIMEOUT_S = 10.0
"""For the maps that were begun: that of a huge disk may need more than `READING_S`."""
CALL_TIMEOUT_S = 1.0
READERS = 4


class Shortfall(NamedTuple):
    """A disk or snapshot that shows `shown` copies, while some of its data has only `fewest`."""

    name: str
    shown: int
    fewest: int
    is_snapshot: bool = False


class CopiesSurvey(NamedTuple):
    """What lacks copies, and how many suspects could not be judged.

    Attributes:
        forbidden: suspects without a move, whose maps this program's certificate may not read.
        unchecked: all other suspects whose maps were not read.
    """

    shortfalls: Sequence[Shortfall] = ()
    unchecked: int = 0
    forbidden: int = 0


async def survey_copies(
    session: Session,
    cluster_map: ClusterMap,
    nodes: Collection[int],
    disks: Sequence[tuple[str, VdiRecord, int]],
    *,
    reads_all: bool = False,
) -> CopiesSurvey:
    """Judge all disks and snapshots. Only `nodes` are asked for maps."""
    # Retired pools count too: a snapshot may show the copies of a pool in which it has no data.
    most = max(map(copies_in, cluster_map.pools), default=0)
    if all(copies_in(pool) == most for pool in cluster_map.used_pools):
        return CopiesSurvey()
    counts = session.catalog.copy_counts
    suspects = await counts.suspects(disks)
    fewest = counts.fewest
    # A map that lacks copies itself need not be read.
    fewest |= {each: copies_of(each.map) for each in suspects if _has_short_map(each)}
    unread = [each for each in suspects if each not in fewest]
    forbidden = 0
    if _may_read_maps():
        readers = [_MapReader(session, cluster_map, nodes) for _ in range(READERS)]
        changing = [each for each in fewest if _may_change(each, fewest[each])]
        await _read_maps(readers, unread + changing, fewest, reads_all)
    else:
        moving = {record.id for _, record, _ in disks if record.changes_pool}
        forbidden = sum(bool(each.tag) or each.vdi not in moving for each in unread)
    short = [each for each in suspects if fewest.get(each, each.copies) < each.copies]
    names = await session.catalog.names.all() if short else {}
    return CopiesSurvey(
        [_shortfall(names[each.vdi], each, fewest[each]) for each in short if each.vdi in names],
        unchecked=sum(each not in fewest for each in suspects) - forbidden,
        forbidden=forbidden,
    )


def _may_read_maps() -> bool:
    return TCP.identity is None or Op.READ in MAY[TCP.identity.me.role]


async def _read_maps(
    readers: Sequence[_MapReader],
    suspects: Sequence[Suspect],
    fewest: dict[Suspect, int],
    reads_all: bool,
) -> None:
    """Fill in `fewest` for `READING_S`, or with `reads_all` for as long as results keep coming."""
    scope = trio.CancelScope()

    def while_there_is_time() -> Iterator[Suspect]:
        since, known = trio.current_time(), len(fewest)
        for each in suspects:
            now = trio.current_time()
            if reads_all and len(fewest) > known:
                since, known = now, len(fewest)
            if now - since > READING_S:
                return
            scope.deadline = now + MAP_TIMEOUT_S
            yield each

    queue = while_there_is_time()
    with scope, plain_errors():
        async with trio.open_nursery() as nursery:
            for reader in readers:
                nursery.start_soon(reader.read, queue, fewest)


def _has_short_map(suspect: Suspect) -> bool:
    return copies_of(suspect.map) < suspect.copies


def _may_change(suspect: Suspect, fewest: int) -> bool:
    """Return whether writes can change the verdict on a suspect while its record stays the same."""
    if suspect.tag or _has_short_map(suspect):
        return False
    written = (copies_of(layer) for layer in suspect.open_layers if layer)
    return min(fewest, *written) < suspect.copies


def _shortfall(disk: str, suspect: Suspect, fewest: int) -> Shortfall:
    name = snapshot_file(disk, suspect.tag) if suspect.tag else disk
    return Shortfall(name, suspect.copies, fewest, is_snapshot=bool(suspect.tag))


class _MapReader:
    """Reads maps in one task. Unlike the data path, it never waits for a group to return."""

    def __init__(self, session: Session, cluster_map: ClusterMap, nodes: Collection[int]) -> None:
        self._session, self._map, self._nodes = session, cluster_map, nodes
        self._links: dict[int, Link] = {}
        self._stack = AsyncExitStack()

    async def read(self, suspects: Iterator[Suspect], fewest: dict[Suspect, int]) -> None:
        """Note in `fewest` the fewest copies that each suspect's map names."""
        with suppress(SheepError), plain_errors():  # If a link breaks, the other readers go on.
            async with self._stack:
                for each in suspects:
                    try:
                        layers = await stored_layers(self, each.map, each.maps)
                        fewest[each] = min(map(copies_of, {each.map, *layers}))
                    except SheepError as error:
                        log.debug("the map %#x cannot be read: %s", each.map, error)

    async def fetch(self, oid: int, offset: int, length: int) -> bytes:
        """See `Objects`."""
        return await self._call(oid, Op.READ, offset, length)

    async def extents(self, oid: int) -> bytes:
        """See `Objects`."""
        return await self._call(oid, Op.EXTENTS, 0, 0)

    async def _call(self, oid: int, op: Op, offset: int, span: int) -> bytes:
        problem: SheepError = UnreachableError(f"{describe_oid(oid)}: no member answers")
        members = self._map.group(oid).sync if pool_of(oid) in self._map.pools else ()
        for node in (each for each in members if each in self._nodes):
            try:
                link, where = await self._link(node), self._map.address(oid)
                _, body = await link.call(
                    op, b"", offset=offset, span=span, timeout_s=CALL_TIMEOUT_S, **where
                )
                return body
            except SheepError as error:
                problem = error
        raise problem

    async def _link(self, node: int) -> Link:
        if node not in self._links:
            connecting = self._session.connect(self._map.nodes[node].address, self._map.cluster)
            self._links[node] = await self._stack.enter_async_context(connecting)
        return self._links[node]
