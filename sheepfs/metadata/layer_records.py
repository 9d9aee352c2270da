"""Layer records: creating layers, building their maps, and removing them.

Always holds:
- A layer in `building/` is alive: the owner of the lease is building its map.
- Layer ids come from `counters/layer` and are never given out twice (I4).
- A reference to an object of a frozen layer is copied only into a map that is in `building/` from
  before the copy until the map is stored (and published, if it is new).
Source: docs/internals/snapshots.md.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace

import trio.lowlevel

from sheepfs.core.errors import ProtocolError, UsageError
from sheepfs.core.geometry import MAX_VDI_SIZE, first_tag, make_layer, pool_of_layer, tag_of
from sheepfs.core.kv import KeyValue
from sheepfs.core.names import check_copies
from sheepfs.core.pools import class_of_pool
from sheepfs.core.records import HolderRecord, LayerRecord
from sheepfs.metadata.roots import RECORDS_AT_ONCE
from sheepfs.metadata.serials import Serials
from sheepfs.metadata.store import LeaseGoneError
from sheepfs.metadata.transactions import Draft, Records


class LayerRecords:
    """Layers of all VDIs and snapshots."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._keys = records.keys
        self._serials = Serials(records)

    # -- birth ------------------------------------------------------------------------------

    async def add(
        self,
        vdi: int,
        family: int,
        copies: int,
        count: int,
        draft: Draft,
        size: int | None = MAX_VDI_SIZE,
    ) -> list[int]:
        """Create layers in a transaction, and request their pool if it is new.

        Args:
            vdi: Their VDI; informational.
            family: 0: each starts a new family.
            copies: Their pool.
            size: Bytes of a VDI that they must have object ids for; None: they hold only maps.

        Raises:
            UsageError: all ids are used up.
        """
        layers = [
            make_layer(serial, tag_of(family) if family else first_tag(serial, copies), copies)
            for serial in await self._serials.take(copies, size, count, draft)
        ]
        for layer in layers:
            born = LayerRecord(vdi, family or layer, self._records.clock())
            draft.put(self._keys.layer(layer), born)
        await self._add_pool(copies, draft)
        return layers

    async def assign(self, layer: int, vdi: int) -> None:
        """Count an empty layer as another VDI's. Daemons remember the VDI of one with objects."""

        async def decide(draft: Draft) -> None:
            if record := await draft.get(key := self._keys.layer(layer), LayerRecord):
                draft.put(key, replace(record, vdi=vdi))

        await self._records.commit(decide)

    async def want_pool(self, copies: int) -> None:
        """Ask the leader for the pool of this number. Idempotent."""
        _check_pool(copies)
        await self._records.commit(lambda draft: self._add_pool(copies, draft))

    async def _add_pool(self, copies: int, draft: Draft) -> None:
        if await draft.read(self._keys.pool(copies)) is None:
            draft.put(self._keys.pool(copies))

    # -- the making of maps -------------------------------------------------------------------

    async def begin(
        self,
        vdi: int,
        family: int,
        copies: int,
        count: int,
        lease: int,
        size: int | None = MAX_VDI_SIZE,
    ) -> list[int]:
        """Create layers that are in `building/` until finished or the lease ends (see `add`).

        Args:
            lease: The builder's.

        Raises:
            LeaseGoneError: the lease has ended.
            UsageError: a bad number of copies.
        """
        _check_pool(copies)

        async def decide(draft: Draft) -> list[int]:
            layers = await self.add(vdi, family, copies, count, draft, size)
            for layer in layers:
                born = LayerRecord(vdi, family, self._records.clock())
                draft.put(self._keys.building_layer(layer), born, lease)
            return layers

        return await self._records.commit(decide)

    async def building(self, layer: int) -> KeyValue:
        """Return the key that says that a layer is being built.

        Raises:
            LeaseGoneError: its lease expired, so what was built may be gone too.
        """
        found = await self._records.store.get(self._keys.building_layer(layer))
        if found is None:
            raise LeaseGoneError(
                f"layer {layer:#x} is not being built any more: the lease has ended"
            )
        return found

    async def finish(self, layer: int, draft: Draft) -> None:
        """Mark a layer as built, in the transaction that writes the record naming it.

        Raises: LeaseGoneError (see `building`).
        """
        building = await self.building(layer)
        draft.unchanged(building.key, building.mod_revision)
        draft.delete(building.key)

    async def abandon(self, layer: int) -> None:
        """Stop building a layer, and request its removal."""

        async def decide(draft: Draft) -> None:
            key = self._keys.building_layer(layer)
            building = await draft.get(key, LayerRecord)
            if building is not None:
                draft.delete(key)
                draft.put(self._keys.reclaim_family(building.family))

        await self._records.commit(decide)

    async def begin_sharing(self, layer: int, lease: int) -> None:
        """Announce that an existing map will copy references from other maps of its family.

        Raises:
            LeaseGoneError: the lease has ended.
            UsageError: there is no such map.
        """
        key = self._keys.layer(layer)

        async def decide(draft: Draft) -> None:
            found = await draft.read(key)
            if found is None:
                raise UsageError(f"there is no layer {layer:#x}")
            draft.put(key, found.value)
            draft.put(self._keys.building_layer(layer), found.value, lease)

        await self._records.commit(decide)

    async def end_sharing(self, layer: int, vdi: int = 0) -> None:
        """Announce that the changed map is stored; with its `vdi`, to later leaders too.

        Raises:
            LeaseGoneError: reclaim may have freed objects that only this map names.
        """

        async def decide(draft: Draft) -> None:
            await self.finish(layer, draft)
            begun = await draft.read(self._keys.layer(layer))
            if begun and (found := await draft.read(self._keys.holder(vdi))):
                holder = HolderRecord.decode(found.value)
                since = holder.since or found.mod_revision
                draft.put(found.key, replace(holder, shared=begun.mod_revision, since=since))

        await self._records.commit(decide)

    async def all_building(self) -> dict[int, int]:
        """Return the layers whose map is being made -> their family."""
        found, _ = await self._records.store.list(self._keys.building)
        return {
            int(kv.key.removeprefix(self._keys.building)): LayerRecord.decode(kv.value).family
            for kv in found
        }

    # -- what there is ------------------------------------------------------------------------

    async def forget(self, layer: int) -> bool:
        """Delete the record of a layer that has no objects left. False: it is being built.

        A VDI's cold policy goes with its last layer: until then, snapshots or clones use its data.
        """

        async def decide(draft: Draft) -> bool:
            if await draft.read(self._keys.building_layer(layer)) is not None:
                return False
            record = await self._records.get(self._keys.layer(layer), LayerRecord)
            if record is not None:
                policy = self._keys.cold_policy(record.vdi)
                if await draft.read(policy) and await self.of_vdi(record.vdi) <= {layer}:
                    draft.delete(policy)
            draft.delete(self._keys.layer(layer))
            return True

        return await self._records.commit(decide)

    async def all(self) -> set[int]:
        """Return the layers that have a record. Raises ProtocolError."""
        try:
            return {layer async for layer, _ in self._known()}
        except ValueError as error:
            raise ProtocolError(f"the key of a layer cannot be read: {error}") from error

    async def family_of(self, layer: int) -> int | None:
        """Return the family of a layer; None once all of the layer was removed from every node."""
        found = await self._records.get(self._keys.layer(layer), LayerRecord)
        return None if found is None else found.family

    async def of_vdi(self, vdi: int) -> set[int]:
        """Return the layers that were created for a VDI. Raises ProtocolError."""
        return {
            layer async for layer, kv in self._known() if LayerRecord.decode(kv.value).vdi == vdi
        }

    async def pools_of(self, family: int) -> set[int]:
        """Return the pools of a family's layers. Raises ProtocolError."""
        return {
            pool_of_layer(layer)
            async for layer, kv in self._known()
            # The id rules out most families, which is cheaper than decoding.
            if tag_of(layer) == tag_of(family) and LayerRecord.decode(kv.value).family == family
        }

    async def _known(self) -> AsyncIterator[tuple[int, KeyValue]]:
        """Yield all layers with their keys; other tasks get their turn in between."""
        found, _ = await self._records.store.list(self._keys.layers)
        for count, kv in enumerate(found, 1):
            yield int(kv.key.removeprefix(self._keys.layers)), kv
            if count % RECORDS_AT_ONCE == 0:
                await trio.lowlevel.checkpoint()


def _check_pool(pool: int) -> None:
    if not class_of_pool(pool):
        check_copies(pool)
