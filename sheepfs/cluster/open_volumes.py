"""The VDIs and snapshots that one mount has open: each once, for all its file handles."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import trio

from sheepfs.cluster.accounts import Account, Accounts
from sheepfs.cluster.attach_waits import AttachWait
from sheepfs.cluster.attachments import Attachments
from sheepfs.cluster.listing import ListedFile
from sheepfs.cluster.stall_reporter import StallReporter
from sheepfs.core.backend import OnChange
from sheepfs.core.errors import SheepError
from sheepfs.core.node_status import FLUSHES_OF
from sheepfs.core.records import SnapshotRecord, VdiRecord
from sheepfs.core.wire import Op
from sheepfs.metadata.catalog import Catalog
from sheepfs.net.link import Link, ignore_answer, next_request
from sheepfs.net.router import Router
from sheepfs.runtime.journal import Journal
from sheepfs.runtime.scheduler import Scheduler
from sheepfs.runtime.tasks import sleep_about
from sheepfs.volume.frozen import FrozenVolume
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

STALL_REPORT_S = 1.0

AnyVolume = Volume | FrozenVolume


class OpenVolumes:
    """Opens volumes, and notifies them of changes made elsewhere.

    Args:
        owner: names the mount in messages to others.
        journal: of the mount.
        on_record: called when a record may have been changed here.

    Attributes:
        attachments: of the VDIs that this mount may write to.
        on_change: called with the id of each VDI changed elsewhere.
        scheduler: gives turns to the requests of programs, and to copies between pools.
    """

    def __init__(
        self,
        catalog: Catalog,
        router: Router,
        owner: str,
        nursery: trio.Nursery,
        journal: Journal,
        on_record: Callable[[], None],
    ) -> None:
        self.on_change: list[OnChange] = []
        self.scheduler = Scheduler(nursery, partial(setattr, journal.writes, "is_contended"))
        self.attachments = Attachments(
            catalog, router, owner, nursery, self.vdis, on_record, journal
        )
        self._router = router
        self._nursery = nursery
        self._on_record = on_record
        self._volumes: dict[int, AnyVolume] = {}
        self._accounts = Accounts()
        self._attach_waits: dict[int, AttachWait] = {}
        self._stalls_in_etcd = StallReporter(catalog.records, owner, nursery)

    def get(self, item: int) -> AnyVolume | None:
        """Return an open VDI or snapshot by its id."""
        return self._volumes.get(item)

    def ids(self) -> set[int]:
        """Return the ids of all that is open."""
        return set(self._volumes)

    def vdis(self) -> list[Volume]:
        """Return the open VDIs, without snapshots."""
        return [volume for volume in self._volumes.values() if isinstance(volume, Volume)]

    def held(self) -> list[Volume]:
        """Return the VDIs that this mount holds."""
        return [volume for volume in self.vdis() if volume.attachment is not None]

    def holds(self, vdi: int) -> bool:
        """Return whether this mount holds a VDI, or is about to again."""
        volume = self._volumes.get(vdi)
        is_attached = isinstance(volume, Volume) and volume.attachment is not None
        return is_attached or self.attachments.resumes(vdi)

    def open(self, item: ListedFile) -> AnyVolume:
        """Return a VDI or snapshot, which is open from then on until its last handle is closed."""
        vdi = item.record.id
        if vdi not in self._volumes:
            volume: AnyVolume
            if isinstance(item.record, SnapshotRecord):
                volume = FrozenVolume(item.name, item.record, self._router, self._nursery)
            else:
                volume = Volume(
                    item.name, item.record, self._router, self.attachments, self._nursery,
                    self.attachments.reader_token, self.scheduler,
                )  # fmt: skip
                volume.on_fenced = lambda: self.attachments.on_lost(vdi)
                volume.on_attached = lambda held: self.changed(held.record.id)
            volume.on_idle = self._forget
            volume.traffic = self._accounts.open(vdi, item.name, self._volumes)
            self._volumes[vdi] = volume
        return self._volumes[vdi]

    def _forget(self, volume: AnyVolume) -> None:
        self._volumes.pop(volume.record.id, None)
        self._accounts.renamed(volume.record.id, volume.name)
        self._on_record()

    def refresh(self, found: Iterable[ListedFile]) -> None:
        """Update open volumes with their current records."""
        for name, record, *_ in found:
            volume = self._volumes.get(record.id)
            if isinstance(volume, Volume) and isinstance(record, VdiRecord):
                before = volume.attributes()
                volume.refresh(name, record)
                if volume.attributes() != before:
                    self.changed(record.id)
            elif isinstance(volume, FrozenVolume) and isinstance(record, SnapshotRecord):
                volume.refresh(name, record)

    def changed(self, vdi: int) -> None:
        """Notify listeners that a VDI was changed elsewhere."""
        for listener in self.on_change:
            listener(vdi)

    def accounts(self) -> Iterator[Account]:
        """Yield this mount's I/O statistics for each VDI and snapshot."""
        for item, name, traffic in self._accounts.rows():
            volume = self._volumes.get(item)
            if volume is None:
                yield Account(item, name, traffic, stalled=False)
                continue
            stalled = bool(self._why_stalled(volume))
            is_limited = volume.throttle is not None and volume.throttle.is_limiting
            yield Account(item, volume.name, traffic, stalled, is_limited, volume.record.pool)

    def note_attach_wait(self, vdi: int, why: str) -> None:
        """Note what a program's attach of a VDI waits for; empty: it has ended."""
        wait = self._attach_waits.setdefault(vdi, AttachWait(vdi))
        wait.why = why
        if why:
            return
        del self._attach_waits[vdi]
        volume = self._volumes.get(vdi)
        if wait.watch.reason and isinstance(volume, Volume) and volume.attached:
            volume.attached.replicator.stalls.take_over(wait.watch.reason)
        else:
            wait.watch.look()

    def _why_stalled(self, volume: AnyVolume) -> str:
        wait = self._attach_waits.get(volume.record.id)
        return volume.stalled or (wait.watch.reason if wait else "")

    async def report_stalls(self) -> None:
        """Show volumes that are stalled, or whose flushes fail, in the cluster's status (I12)."""
        # By link, because a daemon forgets a report when the connection ends, as in an outage.
        shown: dict[Link, bytes] = {}
        while True:
            await sleep_about(STALL_REPORT_S)
            for wait in self._attach_waits.values():
                wait.watch.look()
            stalls = {
                volume.name: why
                for volume in self._volumes.values()
                if (why := self._why_stalled(volume))
            }
            self._stalls_in_etcd.show(stalls)
            # The form of these lines is part of the protocol (sheepfs.core.node_status).
            stalled = [f"{name}: {why}" for name, why in stalls.items()]
            failing = [
                f"{FLUSHES_OF}{volume.name} fail: {failure}"
                for volume in self.vdis()
                if volume.attached and (failure := volume.attached.flusher.failure)
            ]
            if not (stalled or failing or shown):
                continue
            body = json.dumps({"stalled": stalled, "failing": failing}).encode()
            links = list(self._router.links.values())
            for link in links:
                if shown.get(link) != body:
                    link.request(Op.REPORT, next_request(), ignore_answer, body)
            shown = dict.fromkeys(links, body) if stalled or failing else {}

    async def close(self) -> None:
        """Flush and detach everything.

        On a handover, stalled volumes are skipped, because all programs of the host are waiting for
        the next process. It recovers them as after a crash.
        """
        for each in self.vdis():
            each.is_ending = True
        async with trio.open_nursery() as nursery:
            for volume in list(self._volumes.values()):
                if self.attachments.is_leaving and volume.stalled:
                    log.warning("%s is not flushed: %s", volume.name, volume.stalled)
                else:
                    nursery.start_soon(self._detach, volume)
        await self.attachments.end()

    async def _detach(self, volume: AnyVolume) -> None:
        try:
            await volume.detach()
        except SheepError as error:
            log.error("disk %s: %s", volume.name, error)
