"""Snapshots, clones and rollback, by the mount (or tool) that holds the VDI.

Always holds: see layer_transactions.py.
Source: docs/internals/snapshots.md.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from sheepfs.cluster.birth import AS_USUAL, Birth
from sheepfs.cluster.holder_requests import ahead_of_move
from sheepfs.cluster.layer_transactions import LayerTransactions, NewLayers, attachment_of
from sheepfs.core.errors import CorruptError, ObjectNotFoundError, SnapshotExistsError
from sheepfs.core.file_times import next_time
from sheepfs.core.geometry import copies_of, pool_of_layer
from sheepfs.core.names import OWN_TAG, check_tag, check_vdi_name
from sheepfs.core.pools import class_of_pool
from sheepfs.core.records import FencingRecord, SnapshotRecord, VdiRecord
from sheepfs.core.stored_map import stored_layers
from sheepfs.metadata.attach import RecordChange
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft, patiently
from sheepfs.net.router import Router
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.tasks import plain_errors
from sheepfs.volume.attached import Attached
from sheepfs.volume.capture import Captured, copy_maps
from sheepfs.volume.mapping import give_resync_time, prepare_seal, replace_map, seal_map
from sheepfs.volume.together import ALONE, Together
from sheepfs.volume.volume import Volume


class Snapshots:
    """One mount's snapshot, clone and rollback operations."""

    def __init__(self, catalog: Catalog, router: Router, transactions: LayerTransactions) -> None:
        self._catalog = catalog
        self._router = router
        self._transactions = transactions

    # -- of a VDI that is held ----------------------------------------------------------------

    async def snapshot(
        self, volume: Volume, tag: str, birth: Birth = AS_USUAL, together: Together = ALONE
    ) -> None:
        """Snapshot the VDI under a tag.

        Args:
            together: with other VDIs of which a snapshot is taken as of the same moment.

        Raises:
            SnapshotExistsError: the VDI has a snapshot of that tag.
            HeldElsewhereError: another mount holds the VDI.
            UsageError: a bad tag.
        """
        check_tag(tag)
        key = self._catalog.keys.snapshot(volume.record.id, tag)

        async def check_free(draft: Draft) -> None:
            if await draft.read(key) is not None:
                raise SnapshotExistsError(f"{volume.name} has a snapshot {tag!r} already")

        await check_free(Draft(self._catalog.store))
        is_charged = await self._check_quota_early(volume, birth)

        async def publish(captured: Captured) -> None:
            async with together.turn:
                ident = birth.reserved or await self._catalog.vdis.new_id()
            frozen = _frozen(volume.record, captured, ident, volume.record.mode & 0o444)
            frozen = await _with_true_copies(volume, frozen)
            attributes = birth.attributes_after(frozen.attributes)
            record = dataclasses.replace(frozen, attributes=attributes)

            async def more(draft: Draft) -> None:
                await check_free(draft)
                if is_charged and await self._catalog.quotas.exist(draft):
                    draft.charge(await self._catalog.names.shown(record.vdi), adds_size=False)
                if birth.reserved:
                    await self._catalog.vdis.use_reserved(birth.reserved, draft)
                await self._catalog.layers.finish(captured.map, draft)
                # Not `volume.record`: a chmod or chown on another host may have come in between.
                _, disk, _ = await self._catalog.vdis.find(record.vdi)
                # Its data is the disk's own of just now, so it may follow any change of owner.
                draft.put(key, record.restricted(disk.mode, disk.uid, disk.gid, by_root=True))

            def change(old: VdiRecord) -> VdiRecord:
                # Not the captured size: a later flush may have saved a larger one.
                return dataclasses.replace(
                    old, layer=captured.layer, next=0, parent=ident,
                    maps=captured.maps | old.maps, allocated=captured.allocated,
                )  # fmt: skip

            await together.commit(RecordChange(attachment_of(volume), change, more))

        await self._transactions.capture(volume, publish, together=together)

    async def _check_quota_early(self, volume: Volume, birth: Birth) -> bool:
        """Refuse a snapshot before it costs the VM a new layer; return whether quotas apply."""
        if OWN_TAG in (birth.attributes or {}):
            return False  # A user's snapshots must not prevent a backup, or the end of a restore.
        if self._catalog.quotas.were_seen:
            name = await self._catalog.names.shown(volume.record.id)
            await self._catalog.quotas.check_early(name, snapshots=1)
        return True

    async def freeze(self, volume: Volume) -> None:
        """Make everything the VDI's map names belong to frozen layers, so that it can be shared.

        Raises: HeldElsewhereError, SheepError.
        """

        async def publish(captured: Captured) -> None:
            await self._transactions.commit(
                volume, lambda r: dataclasses.replace(r, layer=captured.layer, next=0)
            )

        await self._transactions.capture(volume, publish, copy_map=False)
        if volume.record.has_move:
            # A mount of release 0.4 or 0.5 reads the record next. It would take a side layer that
            # is opened after that for frozen, and share its objects.
            await volume.as_holder(Attached.open_side_layer)

    async def clone(self, volume: Volume, name: str, birth: Birth = AS_USUAL) -> None:
        """Create a VDI with the current content of this one.

        Raises:
            VdiExistsError: the name is taken.
            HeldElsewhereError: another mount holds the VDI.
        """
        check_vdi_name(name)
        await self._catalog.names.check_free(name)
        await self._catalog.quotas.check_early(name, max(volume.size, birth.size))

        async def publish(captured: Captured) -> None:
            # The map was written under this attach, so the clone's versions must be higher.
            generation = attachment_of(volume).record.last_generation
            source = _frozen(volume.record, captured, 0, volume.record.mode)
            async with self._transactions.new_layers() as layers:
                record = await self._new_vdi(source, source.parent, generation, layers, birth)
                await self._transactions.commit(
                    volume,
                    lambda r: dataclasses.replace(r, layer=captured.layer, next=0),
                    lambda draft: self._add_vdi(name, record, birth, draft),
                )

        await self._transactions.capture(volume, publish)

    async def rollback(
        self,
        volume: Volume,
        snapshot: SnapshotRecord,
        keep_as: str = "",
        keep_s: float = 0,
        is_undo: bool = False,
    ) -> int:
        """Roll the VDI back to the snapshot, in one transaction; see `Cluster.rollback`."""
        await ahead_of_move(self._catalog, volume.record.id, volume.borrow)
        await self._transactions.check_may_rewrite(volume)
        catalog, vdi, old_family = self._catalog, volume.record.id, volume.record.family
        # A `cp` may have moved the VDI to another family while it was empty.
        family = snapshot.family if snapshot.maps else old_family
        keeps = bool(keep_as) or keep_s > 0
        kept: SnapshotRecord | VdiRecord | None = None
        if keeps:
            await volume.as_holder(prepare_seal if keep_as else give_resync_time)
        async with self._transactions.new_layers() as layers:
            (target,) = await layers.make(vdi, family, pool_of_layer(snapshot.map), size=None)
            (layer,) = await layers.make(vdi, family, snapshot.pool, size=snapshot.size)

            async def make(held: Attached, replicator: Replicator) -> None:
                nonlocal kept
                if keeps:
                    is_snapshot = bool(keep_as) or replicator.is_resynced
                    kept = await self._sealed(volume, held, is_snapshot)
                    if keep_as and isinstance(kept, SnapshotRecord):
                        kept = await _with_true_copies(volume, kept)
                async with self._reading(snapshot):
                    await copy_maps(replicator, snapshot.map, target, snapshot.maps)

            async def more(draft: Draft) -> None:
                await catalog.claims.check_not_open(volume.name, vdi)
                if await catalog.quotas.exist(draft):
                    draft.charge(await catalog.names.shown(vdi), adds_snapshots=False)
                await catalog.layers.finish(target, draft)
                await catalog.layers.finish(layer, draft)
                # If it was purged during the copy, reclaim may have freed its objects.
                if is_undo:
                    await catalog.trash.remove(snapshot.id, draft)
                else:
                    await catalog.snapshots.demand(snapshot, draft)
                draft.put(catalog.keys.reclaim_family(old_family))
                if isinstance(kept, VdiRecord):
                    catalog.trash.put_crashed(vdi, kept, keep_s, draft)
                elif kept is not None and keep_as:
                    # Only restores keep such a snapshot, and a quota must not stop them.
                    await catalog.snapshots.add(keep_as, kept, draft, is_exempt=True)
                elif kept is not None:
                    catalog.trash.put_replaced(volume.name, kept, keep_s, draft)

            def rolled_back(old: VdiRecord) -> VdiRecord:
                return dataclasses.replace(
                    old, layer=layer, next=0, map=target, maps=snapshot.maps, size=snapshot.size,
                    copies=snapshot.copies, allocated=snapshot.allocated, family=family,
                    parent=snapshot.parent if is_undo else snapshot.id, reserved_size=0,
                    modified=next_time(old.modified, time.time()), is_moving=snapshot.is_moving,
                    postponed_pool=snapshot.postponed_pool, move_problem="",
                )  # fmt: skip

            commit = partial(self._transactions.commit_map, volume, rolled_back, more)
            await volume.as_holder(lambda held: replace_map(held, partial(make, held), commit))
        return kept.id if kept else 0

    async def _sealed(
        self, volume: Volume, held: Attached, is_snapshot: bool
    ) -> SnapshotRecord | VdiRecord:
        """Return the record that takes over a map which is being replaced.

        A snapshot needs equal replicas. An unclean VDI leaves that to its next holder (I2).
        """
        sealed = await seal_map(held, resyncs=is_snapshot)
        vdi, ident = volume.record, await self._catalog.vdis.new_id()
        if not is_snapshot:
            return dataclasses.replace(
                held.attachment.record, id=ident, clean=False, size=sealed.size, maps=sealed.maps,
                allocated=sealed.allocated,
            )  # fmt: skip
        kept = _frozen(vdi, sealed, ident, vdi.mode & 0o444)
        return dataclasses.replace(kept, attributes=AS_USUAL.attributes_after(kept.attributes))

    # -- of a snapshot ------------------------------------------------------------------------

    async def clone_snapshot(
        self, source: SnapshotRecord, name: str, birth: Birth = AS_USUAL
    ) -> None:
        """Make a new VDI that begins as the snapshot.

        Raises:
            VdiExistsError: the name is taken.
            SheepError: no replica can give the snapshot's map; etcd does not answer.
        """
        check_vdi_name(name)
        await self._catalog.names.check_free(name)
        async with self._transactions.new_layers() as layers:
            (target,) = await layers.make(
                source.vdi, source.family, pool_of_layer(source.map), size=None
            )
            copy = dataclasses.replace(source, map=target)
            record = await self._new_vdi(copy, source.id, 0, layers, birth)
            await self._copy_map(source, target, record.id)

            async def decide(draft: Draft) -> None:
                await self._add_vdi(name, record, birth, draft)
                await self._catalog.snapshots.demand(source, draft)

            await patiently(lambda: self._catalog.records.commit(decide))

    async def copy_snapshot(
        self, source: SnapshotRecord, tag: str, birth: Birth = AS_USUAL
    ) -> None:
        """Make another snapshot of the same VDI, as of the same moment.

        Raises:
            SnapshotExistsError: the VDI has a snapshot of that tag.
            SnapshotNotFoundError: the source was deleted meanwhile.
            SheepError: no replica can give the snapshot's map; etcd does not answer.
        """
        check_tag(tag)
        attributes = birth.attributes_after(source.attributes)
        ident = birth.reserved or await self._catalog.vdis.new_id()
        async with self._transactions.new_layers() as layers:
            (target,) = await layers.make(
                source.vdi, source.family, pool_of_layer(source.map), size=None
            )
            await self._copy_map(source, target, ident)
            record = dataclasses.replace(
                source, id=ident, map=target, created=time.time(), protected=False,
                locked_since=0.0, locked_until=0.0, lock_final_from=0.0, attributes=attributes,
            )  # fmt: skip

            async def decide(draft: Draft) -> None:
                if birth.reserved:
                    await self._catalog.vdis.use_reserved(birth.reserved, draft)
                await self._catalog.layers.finish(target, draft)
                await self._catalog.snapshots.demand(source, draft)
                await self._catalog.snapshots.add(tag, record, draft)

            await patiently(lambda: self._catalog.records.commit(decide))

    async def _copy_map(self, source: SnapshotRecord, target: int, vdi: int) -> None:
        # Nobody has attached this id, but a range of fences may cover it. No range refuses the
        # token of a map that is being built (storaged.space.fence_compaction).
        catalog = self._catalog
        fencing = await catalog.records.get(catalog.keys.fencing, FencingRecord) or FencingRecord()
        token = fencing.token((await catalog.layers.building(target)).mod_revision)
        async with self._reading(source):
            with plain_errors():
                async with trio.open_nursery() as nursery:
                    replicator = Replicator(self._router, nursery, vdi, token, 0)
                    nursery.start_soon(replicator.run)
                    try:
                        await copy_maps(replicator, source.map, target, source.maps)
                    finally:
                        replicator.close()
                        nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def _reading(self, source: SnapshotRecord) -> AsyncIterator[None]:
        try:
            yield
        except ObjectNotFoundError:
            # It is no loss if the snapshot was deleted meanwhile, and reclaim was faster.
            await self._catalog.snapshots.demand(source, Draft(self._catalog.store))
            raise

    # -- the new VDI --------------------------------------------------------------------------

    async def create_relative(self, vdi: VdiRecord, name: str, birth: Birth = AS_USUAL) -> None:
        """Make an empty VDI in the family of another. Raises VdiExistsError."""
        check_vdi_name(name)
        await self._catalog.names.check_free(name)
        async with self._transactions.new_layers() as layers:
            (target,) = await layers.make(vdi.id, vdi.family, vdi.pool, size=None)
            empty = _frozen(vdi, Captured(0, target, 0, 0, target), 0, vdi.mode)
            empty = dataclasses.replace(empty, is_moving=False, target_pool=0)
            record = await self._new_vdi(empty, vdi.parent, 0, layers, birth)
            decide = partial(self._add_vdi, name, record, birth)
            await patiently(lambda: self._catalog.records.commit(decide))

    async def _new_vdi(
        self,
        source: SnapshotRecord,
        parent: int,
        generation: int,
        layers: NewLayers,
        birth: Birth,
    ) -> VdiRecord:
        """Return the record of a VDI that starts as a copy of `source` and takes over its map."""
        attributes = birth.attributes_after(source.attributes)
        ident = birth.reserved or await self._catalog.vdis.new_id()
        now, size = time.time(), max(source.size, birth.size)
        (layer,) = await layers.make(ident, source.family, source.pool, size=size)
        return VdiRecord(
            ident, size, source.copies, layer, source.map, source.family, parent=parent,
            mode=birth.mode_after(source.mode), uid=source.uid, gid=source.gid, created=now,
            modified=now, changed=now, maps=source.maps, allocated=source.allocated,
            attributes=attributes, generation=generation, is_moving=source.is_moving,
            postponed_pool=source.postponed_pool,
        )  # fmt: skip

    async def _add_vdi(self, name: str, record: VdiRecord, birth: Birth, draft: Draft) -> None:
        if birth.reserved:
            await self._catalog.vdis.use_reserved(birth.reserved, draft)
        await self._catalog.layers.finish(record.map, draft)
        await self._catalog.layers.finish(record.layer, draft)
        await self._catalog.vdis.add(name, record, draft)


async def _with_true_copies(volume: Volume, snapshot: SnapshotRecord) -> SnapshotRecord:
    """Give a snapshot of a moving VDI the fewest copies that its data has: it never gets more."""
    if not volume.record.changes_pool or volume.attached is None:
        return snapshot
    layers = {snapshot.map}
    with suppress(CorruptError, ObjectNotFoundError):  # A rollback keeps even a damaged map.
        layers |= await stored_layers(volume.attached.objects, snapshot.map, snapshot.maps)
    return dataclasses.replace(snapshot, copies=min(snapshot.copies, *map(copies_of, layers)))


def _frozen(vdi: VdiRecord, captured: Captured, ident: int, mode: int) -> SnapshotRecord:
    """Return the record of a VDI as it was captured."""
    return SnapshotRecord(
        ident, vdi.id, captured.size, copies_of(captured.layer), captured.map, vdi.family,
        captured.maps, vdi.parent, captured.allocated, time.time(), mode=mode, uid=vdi.uid,
        gid=vdi.gid, attributes=vdi.attributes, is_moving=vdi.changes_pool,
        target_pool=vdi.target_pool if vdi.changes_pool else 0,
        device_class=class_of_pool(pool_of_layer(captured.layer)),
    )  # fmt: skip
