"""One shard of this node: copying, rebuilding or repairing it, and giving it up after a move.

Always holds:
- A shard gets every page that any copy of it has, or that k others give. If some pages are left
  unknown it is stored all the same, as a partial shard, and counts as damaged.
- A file is replaced only by one that has all its good pages, and more.
- A shard is deleted only once its slot's node has verified its own on the disk. If that one is
  damaged, but has each good page of this one, this one goes to quarantine (I4).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from functools import partial

import trio

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, RetryableError
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.stripes import Code, Stripe
from storaged.cold.page_decoder import PageDecoder
from storaged.cold.shard_client import ShardClient
from storaged.cold.shard_search import Place, Salvage, ShardSearch, up_nodes
from storaged.cold.shard_server import ShardServer
from storaged.cold.shards import ShardName
from storaged.replica.damage import SHARD, Problem
from storaged.replica.pacing import Work
from storaged.replica.replica import Replica

log = logging.getLogger(__name__)


class ShardRepair:
    """Of one node. All async methods raise SheepError if they cannot be done now.

    Attributes:
        damaged: this node's bad shards.
        beyond_repair: those of them that are as good as they can be, with the places tried.
    """

    def __init__(
        self,
        replica: Replica,
        server: ShardServer,
        client: ShardClient,
        on_repaired: Callable[[], None],
    ) -> None:
        self.damaged: set[ShardName] = set()
        self.beyond_repair: dict[ShardName, set[Place]] = {}
        self._local = replica.local
        self._gate = replica.gate
        self._pacer = replica.pacer
        self._priority = replica.priority
        self._server = server
        self._client = client
        self._search = ShardSearch(replica.local, client)
        self._on_repaired = on_repaired

    def note(self, name: ShardName) -> None:
        """Record that a shard is damaged."""
        self.damaged.add(name)
        self._local.damage.examine_soon(name.pack, SHARD, name.group)

    def forget(self, name: ShardName) -> None:
        """Record that a shard is good, or gone."""
        if name in self.damaged:
            self.damaged.remove(name)
            self.beyond_repair.pop(name, None)
            self._local.damage.solved(name.pack, SHARD)

    def is_worth_trying(self, name: ShardName, code: Code, places: Collection[Place]) -> bool:
        """Return whether these places may give something of a shard that is missing or damaged."""
        if name in self.beyond_repair:
            return not self.beyond_repair[name].issuperset(places)
        slots = {place.slot for place in places}
        return name.slot in slots or len(slots) >= code.data

    async def restore(
        self, name: ShardName, code: Code, stripe: Stripe, places: Collection[Place]
    ) -> int:
        """Make a shard as good as it can be; return its size if it is whole, else 0."""
        if self._pacer.setting.paused:
            raise RetryableError("recovery is paused")
        is_copy = name not in self.damaged and any(place.slot == name.slot for place in places)
        await self._pacer.turn(OBJECT_SIZE // code.data if is_copy else OBJECT_SIZE)
        async with self._pacer.piece(self._priority.work if is_copy else Work.REPAIR):
            return await self._restore(name, code, stripe, places)

    async def _restore(
        self, name: ShardName, code: Code, stripe: Stripe, places: Collection[Place]
    ) -> int:
        found = Salvage(name.pg, name.pack, set(places))
        decoder = await self._gather(found, name.slot, code)
        if decoder is None or decoder.lacking[name.slot]:
            if not found.places.issuperset(places):
                # A search would bring a pack that is being dropped back from quarantine.
                raise RetryableError("shards have moved since they were listed")
            await self._search.locate(found, stripe)
            decoder = await self._gather(found, name.slot, code) or decoder
        if decoder is None or decoder.lacking[name.slot]:
            cluster_map = self._gate.map
            holders = cluster_map.nodes.keys() & {slot.holder for slot in stripe.slots}
            found.silent |= holders - up_nodes(cluster_map)
            await self._keep_what_is_left(name, found, decoder)
            return 0
        try:
            data = await trio.to_thread.run_sync(decoder.file, name.slot)
        except CorruptError:  # Its parity is wrong, with good checksums.
            await self._keep_what_is_left(name, found, None)
            return 0
        # A shard that this node takes over from another must leave room for the VMs' writes.
        takes_over = not stripe.slots[name.slot].is_filled and name not in self.damaged
        floor = self._local.directory.space.rebuild_floor if takes_over else 0
        await self._local.disk.write(partial(self._server.store.put, name, data, floor=floor))
        if name in self.damaged:
            self._on_repaired()
        self.forget(name)
        return len(data)

    async def _gather(self, found: Salvage, slot: int, code: Code) -> PageDecoder | None:
        """Fetch more files until they give a slot; its own copies first."""
        decoder, left = None, found.places - found.files.keys()
        for place in sorted(left, key=lambda place: (place.slot != slot, place)):
            await self._search.fetch(found, place)
            left.remove(place)
            if place.slot == slot or len(found.files) >= code.data or not left:
                decoder = await self._search.decode(found, lambda each: each.derive([slot]))
                if decoder and not decoder.lacking[slot]:
                    break
        return decoder

    async def _keep_what_is_left(
        self, name: ShardName, found: Salvage, decoder: PageDecoder | None
    ) -> None:
        if found.silent:
            raise RetryableError(f"node {min(found.silent)} does not answer")
        here = Place(name.slot, self._gate.node)
        if decoder:
            data = await trio.to_thread.run_sync(decoder.file, name.slot)
            why = (
                f"{len(decoder.lacking[name.slot])} of its pages cannot be rebuilt, because too"
                " few shards are intact there"
            )
            before = await self._lacking(name, found.files.get(here, b""))
            is_better = before is None or decoder.lacking[name.slot] < before
        else:
            data = next((d for place, d in found.files.items() if place.slot == name.slot), b"")
            why, is_better = "no shard has a valid description of its pack", here not in found.files
        if is_better:
            await self._local.disk.write(
                partial(self._server.store.put, name, data, is_whole=False)
            )
        self._server.on_damage(name)
        self.beyond_repair[name] = found.places | {here}
        if self._local.damage.add(Problem(name.pack, SHARD, why, group=name.group)):
            log.error("%s cannot be repaired: %s", name.path, why)

    async def _lacking(self, name: ShardName, *files: bytes) -> set[int] | None:
        """Return the pages that none of some copies of a shard has; None without a good header."""
        copies = {Place(name.slot, number): data for number, data in enumerate(files)}
        decoder = await self._search.decode(Salvage(name.pg, name.pack, files=copies))
        return decoder.lacking[name.slot] if decoder else None

    async def release(self, name: ShardName, code: Code, stripe: Stripe, holder: int) -> bool:
        """Give up a shard of another node's slot; return False if that node still needs it."""
        await self._pacer.turn(OBJECT_SIZE // code.data // 8)  # It is read, but not sent.
        remove = self._server.store.drop
        try:
            async with self._pacer.piece(self._priority.work):
                await self._client.verify(holder, name)
        except ObjectNotFoundError:
            return False
        except CorruptError:
            if not await self._adds_nothing(name, holder):
                return False
            remove = self._server.store.quarantine
        pool = self._gate.map.cold.get(name.group[0])
        if pool is None or pool.stripes[name.pg] != stripe:
            raise RetryableError(f"stripe {name.pg} has changed")
        await self._local.disk.write(remove, name)
        self.forget(name)
        return True

    async def _adds_nothing(self, name: ShardName, holder: int) -> bool:
        try:
            theirs = await self._client.salvage(holder, name)
            mine = await self._server.salvage(name)
        except (CorruptError, ObjectNotFoundError):
            return False
        return await self._lacking(name, theirs) == await self._lacking(name, theirs, mine)
