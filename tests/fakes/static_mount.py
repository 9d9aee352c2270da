"""Mounts of one VDI over a `StaticCluster`: real volumes, and in place of etcd a record in memory.

A mount can end without a detach, as a killed process does; its lease is then taken as expired.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, cast

import trio

from fakes.static_cluster import StaticCluster
from fakes.waiting import DEADLINE_S
from sheepfs.core.errors import HeldElsewhereError
from sheepfs.core.geometry import make_layer
from sheepfs.core.records import Purpose, SnapshotRecord, VdiRecord
from sheepfs.core.wire import Buffer
from sheepfs.metadata.attach import Attachment
from sheepfs.metadata.catalog import Catalog
from sheepfs.net.fencing import fence_everywhere
from sheepfs.net.router import Router
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.callbacks import completion
from sheepfs.runtime.journal import HELD, Journal, create_file
from sheepfs.volume.attached import Attached
from sheepfs.volume.capture import Captured, capture, copy_maps
from sheepfs.volume.frozen import FrozenVolume
from sheepfs.volume.mapping import replace_map
from sheepfs.volume.volume import Volume

VDI = 2
COPIES = 3
LAYER = make_layer(2, 2, COPIES)


class StaticRecord:
    """What etcd has of the one VDI: its record and who holds it."""

    def __init__(self, size: int = 0) -> None:
        self.record = VdiRecord(VDI, size, COPIES, LAYER, LAYER, LAYER)
        self.holder: StaticMount | None = None
        self.token = 0
        self.may_live = False
        """The last holder has no lock, and may live."""
        self._serial = 2

    def new_layer(self) -> int:
        """Return a layer of the VDI's family that nobody has."""
        self._serial += 1
        return make_layer(self._serial, 2, COPIES)


class StaticMount:
    """One mount with the VDI open; implements `sheepfs.volume.attacher.Attacher`.

    Args:
        former: a process of the same mount that has ended; this one goes on.
    """

    def __init__(
        self, cluster: StaticCluster, etcd: StaticRecord, former: StaticMount | None = None
    ) -> None:
        self.journal: Journal = Journal(former.journal.file if former else create_file())
        self.cluster = cluster
        self.etcd = etcd
        self.is_leaving = False
        self.saves: list[VdiRecord] = []
        self.router = Router(cluster.uuid, cluster.fetch)
        self.volume: Volume
        self.nursery: trio.Nursery
        self.reclaims_wanted = 0
        self._scope = trio.CancelScope()
        self._ended = trio.Event()

    async def start(self) -> Volume:
        """Link to the nodes that are up and open the VDI, without holding it."""
        await self.cluster.nursery.start(self._run)
        with trio.fail_after(DEADLINE_S):
            while len(self.router.links) < self.cluster.running:
                await trio.sleep(0.005)
        return self.volume

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        self.router.take_map(self.cluster.map)
        with self._scope:
            async with trio.open_nursery() as nursery:
                self.nursery = nursery
                self.volume = Volume("test", self.etcd.record, self.router, self, nursery)
                self.volume.handles = 1
                await nursery.start(self.router.run)
                task_status.started()
                await trio.sleep_forever()
        self._ended.set()

    async def end(self) -> None:
        """End without a detach: connections break, what is under way stays where it is."""
        self._scope.cancel()
        await self._ended.wait()
        if self.etcd.holder is self:
            self.etcd.holder = None

    @property
    def held(self) -> Attached:
        """What there is of the volume only while it is attached, as it is now."""
        assert self.volume.attached is not None
        return self.volume.attached

    # -- sheepfs.volume.attacher.Attacher ---------------------------------------------------

    async def attach(self, vdi: int, purpose: Purpose) -> Attachment:
        """Hold the VDI and fence the former holder."""
        etcd = self.etcd
        if etcd.holder is not None or (etcd.may_live and purpose is not Purpose.USE):
            raise HeldElsewhereError("held by another mount")
        etcd.holder = self
        was_clean = etcd.record.clean
        etcd.token += 1
        etcd.record = dataclasses.replace(
            etcd.record, generation=etcd.record.generation + 1, clean=False
        )
        await fence_everywhere(self.router, vdi, etcd.token)
        return Attachment(
            etcd.record, etcd.token, was_clean, "test", purpose, cast(Catalog, None),
            journal=self.journal,
        )  # fmt: skip

    async def is_kept_in_order(self, vdi: int) -> bool:
        """Return whether any mount holds the VDI."""
        return self.etcd.holder is not None

    async def is_used_elsewhere(self, vdi: int) -> bool:
        """Return whether another mount holds the VDI."""
        return self.etcd.holder not in (None, self)

    async def read_record(self, vdi: int) -> tuple[str, VdiRecord]:
        """Return the VDI as it is now."""
        return "test", self.etcd.record

    async def use(self, attachment: Attachment) -> None:
        """Say that programs use the VDI."""
        attachment.purpose = Purpose.USE

    async def save(self, attachment: Attachment, record: VdiRecord) -> None:
        """Keep size and usage."""
        self.saves.append(record)
        self.etcd.record = attachment.record = dataclasses.replace(record, clean=False)

    async def detach(
        self, attachment: Attachment, record: VdiRecord | None, *, clean: bool, dropped: bool
    ) -> None:
        """Let others attach."""
        self.journal.change({HELD: {str(VDI): None}})
        self.journal.writes.forget(VDI)
        if self.etcd.holder is self:
            self.etcd.record = dataclasses.replace(record or self.etcd.record, clean=clean)
            self.etcd.holder = None

    async def freeze_former(self, attachment: Attachment) -> None:
        """Have one open layer."""
        self.etcd.record = attachment.record = dataclasses.replace(
            self.etcd.record, layer=self.etcd.record.next, next=0
        )

    async def is_protected(self, family: int, layer: int) -> bool:
        """No loss is ever accepted here."""
        return False

    async def want_reclaim(self, family: int, vdi: int | None = None) -> None:
        """Count how often somebody asked."""
        self.reclaims_wanted += 1

    def _change(self, **fields: Any) -> VdiRecord:
        """Change the record as its holder."""
        self.etcd.record = dataclasses.replace(self.etcd.record, **fields)
        self.held.attachment.record = self.etcd.record
        return self.etcd.record

    # -- snapshots, as sheepfs.snapshots makes them -------------------------------------------

    async def snapshot(self) -> SnapshotRecord:
        """Freeze the VDI; what etcd would show stays with the caller."""
        made: list[SnapshotRecord] = []

        async def begin(layer: int) -> tuple[int, int]:
            upcoming = self.etcd.new_layer()
            self._change(layer=layer, next=upcoming)
            return upcoming, self.etcd.new_layer()

        async def commit(captured: Captured) -> None:
            assert self.etcd.record.next == captured.layer
            self._change(layer=captured.layer, next=0)
            made.append(
                SnapshotRecord(
                    captured.map, VDI, captured.size, COPIES, captured.map, LAYER, captured.maps
                )
            )

        with trio.fail_after(DEADLINE_S):
            await self.volume.as_holder(lambda held: capture(held, begin, commit))
        return made[0]

    async def rollback(self, snapshot: SnapshotRecord) -> None:
        """Make the VDI as the snapshot is."""
        target, layer = self.etcd.new_layer(), self.etcd.new_layer()

        async def make(replicator: Replicator) -> None:
            await copy_maps(replicator, snapshot.map, target, snapshot.maps)
            await replicator.unflushed.make_durable()

        async def commit() -> VdiRecord:
            return self._change(
                layer=layer, next=0, map=target, maps=snapshot.maps, size=snapshot.size
            )

        with trio.fail_after(DEADLINE_S):
            await self.volume.as_holder(lambda held: replace_map(held, make, commit))

    def frozen(self, snapshot: SnapshotRecord) -> FrozenVolume:
        """Open a snapshot."""
        return FrozenVolume("test@tag", snapshot, self.router, self.nursery)

    # -- the volume's operations, awaited ---------------------------------------------------

    async def read(self, offset: int, length: int) -> bytes:
        """Read and wait. Raises OSError."""
        finished = trio.Event()
        code, data = 0, b""

        def done(failed: int, buffers: Sequence[Buffer]) -> None:
            nonlocal code, data
            code, data = failed, b"".join(buffers)
            finished.set()

        with trio.fail_after(DEADLINE_S):
            self.volume.read(offset, length, done)
            await finished.wait()
        if code:
            raise OSError(code, "read")
        return data

    async def write(self, offset: int, data: bytes) -> None:
        """Write, and wait until every member has it. Raises as `write_back`."""
        await self.write_back(offset, data)
        if self.volume.attached is not None:
            complete = trio.Event()
            self.volume.attached.write_back.when_complete(complete.set)
            with trio.fail_after(DEADLINE_S):
                await complete.wait()

    async def write_back(self, offset: int, data: bytes) -> None:
        """Write, and wait until a program is told that it is done.

        Raises OperationError, which has an errno.
        """
        with trio.fail_after(DEADLINE_S):
            await completion(lambda done: self.volume.write(offset, data, done))

    async def flush(self) -> None:
        """Flush and wait. Raises OperationError, which has an errno."""
        with trio.fail_after(DEADLINE_S):
            await completion(self.volume.flush)
