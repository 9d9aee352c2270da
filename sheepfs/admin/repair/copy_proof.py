"""Proving that one node's copies and shards are there and good, and repairing those that are not.

Always holds:
- The node reads from its drive, past all caches, with the code of a deep scrub. No data crosses
  the network, and every release from 0.3 on knows the requests.
- A repair counts only once it is flushed, and was read again.
- A missing copy is fetched only while a map names it, so nothing that was deleted comes back (I4).

RetryableError means that the caller should read the cluster map again, and repeat the call.
UnprovenError means that a repair has not helped so far.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field

from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.exposure import Part
from sheepfs.admin.repair.files import all_files
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import (
    CorruptError,
    ObjectNotFoundError,
    RetryableError,
    SheepError,
    UnreachableError,
)
from sheepfs.core.geometry import data_object, describe_oid, layer_of, map_object
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.core.runs import set_bits
from sheepfs.core.splitting import groups_of_stripe, stripe_of
from sheepfs.core.stored_map import is_named, stored_entries
from sheepfs.core.stripes import POOL_SHIFT
from sheepfs.core.wire import FLAG_FORWARD, FLAG_VERIFY, Op
from sheepfs.net.damage_queries import Entry, bad_blocks, tell
from sheepfs.net.link import Link
from sheepfs.net.object_lists import Listed, list_objects

CALL_TIMEOUT_S = 30.0
_UNEQUAL = "unequal"
"""In a node's record of damage: an object whose copies the scrub is to compare."""
_MISSING = "missing"
"""In that record: an object that a map names, and that perhaps no member has."""


class UnprovenError(RetryableError):
    """A copy or a shard is damaged, missing or outdated. `part` is where that has shown."""

    def __init__(self, message: str, part: Part) -> None:
        super().__init__(message)
        self.part = part


@dataclass(slots=True)
class Checked:
    """What `check_complete` has finished, so that a repeated call goes on from there.

    Attributes:
        current: the objects of each part that are known to be there and up to date.
        maps: by its layer, the parts against which a disk's or snapshot's map was checked.
        steps: grows with each piece of finished work.
    """

    current: dict[Part, set[int]] = field(default_factory=dict)
    maps: dict[int, frozenset[Part]] = field(default_factory=dict)
    steps: int = 0


@asynccontextmanager
async def open_prover(
    session: Session, found: ClusterMap, running: Collection[int]
) -> AsyncIterator[CopyProver]:
    """Connect to the running nodes. Raises SheepError."""
    async with AsyncExitStack() as stack:
        links = {}
        for node in running:
            connecting = session.connect(found.nodes[node].address, session.config.cluster)
            links[node] = await stack.enter_async_context(connecting)
        yield CopyProver(session, found, links)


class CopyProver:
    """Asks the nodes of one cluster map. All methods raise SheepError."""

    def __init__(self, session: Session, found: ClusterMap, links: dict[int, Link]) -> None:
        self._catalog = session.catalog
        self._map = found
        self._links = links

    # -- reading every byte -------------------------------------------------------------------

    async def read(self, part: Part, good: set[int]) -> None:
        """Have a node read all of a part. `good` collects the objects or packs that are done."""
        while True:
            is_shard = part.slot is not None
            names = await self._packs(part) if is_shard else set(await self._list(part))
            has_changed = False
            for name in sorted(names - good):
                if await (self._read_shard if is_shard else self._read_copy)(part, name):
                    good.add(name)
                else:
                    has_changed = True
            # What was deleted meanwhile may have left its blocks to an object that is not listed.
            if not has_changed:
                return

    async def _list(self, part: Part) -> dict[int, Listed]:
        rows = await list_objects(self._links[part.node], part.pool, part.pg, self._map.epoch)
        return {row.oid: row for row in rows}

    async def _read_copy(self, part: Part, oid: int) -> bool:
        """Return False if the object has been deleted."""
        link, address = self._links[part.node], self._map.address(oid)
        try:
            if not any(await bad_blocks(link, address)):
                return True
        except ObjectNotFoundError:
            return False
        await self._repair(part.node, oid, "is damaged")
        return True

    async def _repair(self, node: int, oid: int, trouble: str) -> None:
        link, address = self._links[node], self._map.address(oid)
        with suppress(CorruptError, ObjectNotFoundError):
            await link.call(Op.REPAIR, b"", timeout_s=CALL_TIMEOUT_S, flags=FLAG_FORWARD, **address)
            await link.call(
                Op.FLUSH, b"", timeout_s=CALL_TIMEOUT_S, version=layer_of(oid), **address
            )
            if not any(await bad_blocks(link, address)):
                return
        raise UnprovenError(
            f"{describe_oid(oid)} {trouble} on node {node}, and no running node has a good copy",
            Part(node, *self._map.place(oid)),
        )

    async def _packs(self, part: Part) -> set[int]:
        """Return the packs of a stripe that objects name. Other shards are garbage."""
        packs = set()
        for pool, pg in groups_of_stripe(self._map, part.pg):
            if pool not in self._map.used_pools:
                continue
            for node in self._sources(pool, pg):
                rows = await self._list(Part(node, pool, pg))
                packs |= {
                    pack
                    for row in rows.values()
                    for pack in row.packs
                    if pack >> POOL_SHIFT == part.pool and stripe_of(self._map, pg, pack) == part.pg
                }
        return packs

    def _sources(self, pool: int, pg: int) -> list[int]:
        if nodes := [node for node in self._map.pools[pool][pg].sync if node in self._links]:
            return nodes
        raise UnreachableError(f"no node of group {pg} of pool {pool} runs")

    async def _read_shard(self, part: Part, pack: int) -> bool:
        """Return False if the pack has been deleted."""
        assert part.slot is not None
        link = self._links[part.node]
        try:
            await link.call(
                Op.SHARD_READ,
                timeout_s=CALL_TIMEOUT_S,
                flags=FLAG_VERIFY,
                pool=part.pool,
                pg=part.pg,
                oid=pack,
                offset=part.slot,
            )
            return True
        except CorruptError:
            trouble = "is damaged"
        except ObjectNotFoundError:
            trouble = "is missing"
        if pack not in await self._packs(part):
            return False
        # The node rebuilds the shard in the background.
        await link.call_json(
            Op.SHARD_HINT, {}, timeout_s=CALL_TIMEOUT_S, pool=part.pool, pg=part.pg
        )
        raise UnprovenError(
            f"a shard of pack {pack:016x} {trouble} on node {part.node}, and was not rebuilt", part
        )

    # -- finding what a node lacks ------------------------------------------------------------

    async def check_complete(
        self, parts: Collection[Part], checked: Checked, on_progress: Callable[[int, int], None]
    ) -> None:
        """See to it that the nodes have the newest version of all that a map names in these groups.

        The maps are those of all disks and snapshots, also in the trash. `on_progress` gets how
        many groups and maps are done, and their total.
        """
        keepers, all_parts = {(part.pool, part.pg): part for part in parts}, frozenset(parts)
        pools = {part.pool: part for part in parts}
        total = len(parts) + len(await self._files_in(pools))
        for done, part in enumerate(parts, 1):
            if part not in checked.current:
                checked.current[part] = await self._current_objects(part)
                checked.steps += 1
            on_progress(done, total)
        # Read again, because a snapshot may have been taken during the listing.
        for done, (name, record) in enumerate(await self._files_in(pools), len(parts) + 1):
            if not all_parts.issubset(checked.maps.get(record.map, ())):
                try:
                    await self._check_map(record, keepers, checked)
                except (CorruptError, ObjectNotFoundError) as error:
                    if await self._exists(record):
                        why = f"cannot read the map of {name}: {error}"
                        raise UnprovenError(why, pools[record.pool]) from error
                checked.maps[record.map] = all_parts
                checked.steps += 1
            on_progress(min(done, total), total)

    async def _files_in(
        self, pools: Collection[int]
    ) -> list[tuple[str, VdiRecord | SnapshotRecord]]:
        files = await all_files(self._catalog)
        return [(file.name, file.record) for file in files if file.record.pool in pools]

    async def _check_map(
        self,
        record: VdiRecord | SnapshotRecord,
        keepers: dict[tuple[int, int], Part],
        checked: Checked,
    ) -> None:
        for oid in await self._named(record):
            part = keepers.get(self._map.place(oid))
            if part is not None and oid not in checked.current[part]:
                await self._bring_up_to_date(part.node, oid, record)
                checked.current[part].add(oid)
                checked.steps += 1

    async def _current_objects(self, part: Part) -> set[int]:
        """Return a node's objects of which no other member has a newer version."""
        newest: dict[int, int] = {}
        for node in self._sources(part.pool, part.pg):
            if node != part.node:
                for oid, row in (await self._list(part._replace(node=node))).items():
                    newest[oid] = max(row.version, newest.get(oid, 0))
        # Listed last, so that writes in between do not make it look outdated.
        own = await self._list(part)
        return {oid for oid, row in own.items() if row.version >= newest.get(oid, 0)}

    async def _named(self, record: VdiRecord | SnapshotRecord) -> list[int]:
        maps = [map_object(record.map, number) for number in set_bits(record.maps)]
        entries = stored_entries(self, record.map, record.maps)
        return maps + [data_object(layer, index) async for index, layer in entries]

    async def _exists(self, record: VdiRecord | SnapshotRecord) -> bool:
        return any(file.record.map == record.map for file in await all_files(self._catalog))

    async def _bring_up_to_date(
        self, node: int, oid: int, named_by: VdiRecord | SnapshotRecord
    ) -> None:
        """Look again at an object that seemed missing or outdated. It may just have changed."""
        pool, pg = self._map.place(oid)
        sources = self._sources(pool, pg)
        newest = max([await self._version(source, oid) for source in sources])
        own = await self._version(node, oid, awaited=newest)
        if not own:
            if not await self._exists(named_by):
                raise ObjectNotFoundError("its disk or snapshot was deleted")
            if await is_named(self, named_by.map, named_by.maps, oid):
                try:
                    await self._repair(node, oid, "is missing")
                except UnprovenError:
                    # A rebuild would not notice the gap. On record, it outlasts this command.
                    await tell(self._links[node], [Entry(_MISSING, oid, pool, pg)])
                    raise
        elif own < newest:
            # Only the scrub knows whether this is for the disk's holder to resolve.
            await tell(self._links[sources[0]], [Entry(_UNEQUAL, oid, pool, pg)])
            why = f"{describe_oid(oid)} is older on node {node} than on another"
            raise UnprovenError(why, Part(node, pool, pg))

    async def _version(self, node: int, oid: int, awaited: int = 0) -> int:
        """Return 0 if a node lacks an object. It waits a moment for a write that is on its way."""
        try:
            header, _ = await self._links[node].call(
                Op.STAT, b"", timeout_s=CALL_TIMEOUT_S, version=awaited, **self._map.address(oid)
            )
        except ObjectNotFoundError:
            return 0
        return header.version

    async def fetch(self, oid: int, offset: int, length: int) -> bytes:
        """Read a part of a map object, for `stored_map`."""
        return await self._ask_any(Op.READ, oid, offset=offset, span=length)

    async def extents(self, oid: int) -> bytes:
        """Return which blocks of a map object have data, for `stored_map`."""
        return await self._ask_any(Op.EXTENTS, oid)

    async def _ask_any(self, op: Op, oid: int, **fields: int) -> bytes:
        errors: list[SheepError] = []
        for node in self._sources(*self._map.place(oid)):
            try:
                _, body = await self._links[node].call(
                    op, b"", timeout_s=CALL_TIMEOUT_S, **fields, **self._map.address(oid)
                )
                return body
            except (CorruptError, ObjectNotFoundError) as error:
                errors.append(error)
        raise errors[-1]
