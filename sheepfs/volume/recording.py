"""An attached VDI's current size, time and used space, and saving them to etcd.

Always holds:
- While etcd is unreachable a flush waits; it does not fail (I10).
- After a flush, the size in etcd is the exact one, or the end of the last object if `grow` has
  rounded it up. So it covers every flushed write (I1), and implies the same objects.
Source: docs/internals/data-path.md.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import time
from collections.abc import Callable

import trio

from sheepfs.core.errors import FencedError, OutcomeUnknownError, RetryableError, SheepError
from sheepfs.core.file_times import shown_time
from sheepfs.core.geometry import OBJECT_SIZE, object_count
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.attach import Attachment, LockGoneError
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.tasks import sleep_about
from sheepfs.volume.attacher import Attacher
from sheepfs.volume.measuring import UsedSpace
from sheepfs.volume.stamping import Stamps
from sheepfs.volume.unstored import Unstored
from sheepfs.volume.vdimap import VdiMap

log = logging.getLogger(__name__)

MEASURE_EVERY_S = 10.0
MEASURE_REST = 100
"""Pause between counts, as a multiple of their cost: a disk of many TB takes seconds."""
OBJECT_COST_S = 1e-6
"""For each object that a count asks about. Its duration would include waits for a hung node."""
MEASURE_AT_LEAST_EVERY_S = 600.0
MEASURE_BRIEFLY_S = 0.5
SAVE_RETRY_S = 0.5
LOCK_BACK_S = 5.0
"""An expired lock is restored within this time, unless the VDI was taken over."""


class LiveRecord:
    """The record of an attached VDI as it is now; `attachment.record` is what etcd has.

    Attributes:
        size: of the VDI, in bytes.
        space: the data in the objects that the map names.
        modified: each change sets it to `time.time()`. It is 0 once that change has been noticed.
        waits: what waits for etcd, and why; empty if nothing does.
        may_round_up: gets the sizes before and after each growth, and returns whether zeros at the
            file's end would do no harm after a crash.
        is_changing: returns whether a change is in flight.
    """

    def __init__(
        self,
        name: str,
        attachment: Attachment,
        attacher: Attacher,
        vdi_map: VdiMap,
        replicator: Replicator,
        unstored: Unstored,
    ) -> None:
        self._name = name
        self._attachment = attachment
        self._attacher = attacher
        self._map = vdi_map
        self._replicator = replicator
        self._unstored = unstored
        self.waits = ""
        self.may_round_up: Callable[[int, int], bool] = lambda old_size, size: False
        self.is_changing: Callable[[], bool] = lambda: replicator.busy
        self._hurried_at = math.inf
        self.modified = 0.0
        self._stamps = Stamps(attachment)
        self._changes = 0
        is_resumed = attachment.journal.holds[attachment.vdi].resumes
        self._counted = 0 if attachment.was_clean and not is_resumed else -1
        """The value of `_changes` for which `space` is exact."""
        self.take(attachment.record)
        self._counting = trio.Lock()
        self._saving = trio.Lock()
        self._is_unsure = False
        """The outcome of the last save is unknown, for example because it was interrupted."""
        self._is_over = False

    def take(self, record: VdiRecord) -> None:
        """Begin with what a record says."""
        self.size = record.size
        self._is_rounded_up = False
        self.space = UsedSpace(record.allocated)
        if record.maps and not record.allocated:
            self._counted = -1  # Earlier releases stored 0 for some disks with data.
        if self._attachment.stamp:
            self.modified = time.time()  # The stamp hides the record's time.

    @property
    def allocated(self) -> int:
        """Bytes of data; exact after `measure`."""
        return min(self.space.size_bytes, object_count(self.size) * OBJECT_SIZE)

    def grow(self, size: int) -> None:
        """Raise the size to at least `size` bytes, as a write does."""
        if size > (old_size := self.size):
            self.resize(size)
            self._is_rounded_up = self.may_round_up(old_size, size)

    def resize(self, size: int) -> None:
        """Set the size in bytes.

        It is journaled even if etcd has that size, since the journal may hold another one.
        """
        self.size = self._unstored.size = size
        self._is_rounded_up = False

    def current(self, *, durable: bool) -> VdiRecord:
        """Return the current record. `durable`: the last flush made all map objects durable."""
        self._notice_change()
        self._stamps.advance()
        stored = self._attachment.record
        return dataclasses.replace(
            stored,
            size=self.size,
            maps=self._map.existing if durable else stored.maps,
            allocated=self.allocated,
            modified=shown_time(stored, self._attachment.stamp),
        )

    # -- the time of the last change --------------------------------------------------------

    def _notice_change(self) -> None:
        if self.modified:
            self._stamps.note(self.modified)
            self.modified, self._changes = 0.0, self._changes + 1

    def publish(self, is_complete: Callable[[], bool]) -> float:
        """See `Stamps.publish`."""
        self._notice_change()
        return self._stamps.publish(lambda: self.is_saved() and is_complete())

    def overrule_time(self) -> float:
        """See `Stamps.overrule`."""
        self._notice_change()
        return self._stamps.overrule()

    # -- saving -----------------------------------------------------------------------------

    def _size_to_save(self) -> int:
        """If it is rounded up, only one growth for each object needs etcd."""
        return object_count(self.size) * OBJECT_SIZE if self._is_rounded_up else self.size

    def is_saved(self) -> bool:
        """Whether etcd has what must be there when a flush returns."""
        stored = self._attachment.record
        is_same = self._size_to_save() == stored.size and self._map.existing == stored.maps
        return is_same and not self._is_unsure

    async def save_if_changed(self) -> None:
        """Keep size and map objects in etcd; while it is away, the flush waits (I10).

        An error would be permanent: guest file systems stop writing after one.
        """
        try:
            while not self.is_saved():
                try:
                    await self.save(durable=True)
                except (RetryableError, OutcomeUnknownError) as error:
                    # Saving is idempotent.
                    if not self._may_wait(error):
                        raise
                    if not self.waits:
                        log.warning("%s: a flush waits for etcd: %s", self._name, error)
                    self.waits = f"a flush waits for etcd: {error}"
                    await trio.sleep(SAVE_RETRY_S)
                if self._replicator.fenced:
                    raise FencedError(f"{self._name} was taken over by another holder")
        finally:
            self.waits = ""

    def hurry(self) -> None:
        """Stop waiting for etcd, because the VDI is being released."""
        self._hurried_at = trio.current_time()

    def _may_wait(self, error: SheepError) -> bool:
        hurried_s = trio.current_time() - self._hurried_at
        # Etcd is back, so the expired lock will be restored in a moment.
        return hurried_s < (LOCK_BACK_S if isinstance(error, LockGoneError) else 0)

    async def save(self, *, durable: bool) -> None:
        """Keep the size in etcd; if they are `durable`, also which map objects there are."""
        async with self._saving:
            if not self._is_over:
                exact = self.current(durable=durable)
                record = dataclasses.replace(exact, size=self._size_to_save())
                self._is_unsure = True
                await self._attacher.save(self._attachment, record)
                self._is_unsure = False
                self._unstored.size = None if self.size == record.size else self.size

    def end(self) -> None:
        """Stop saving: the detach writes the final record."""
        self._is_over = True
        self._notice_change()
        self._stamps.publish(lambda: True, is_last=True)

    # -- space in use -----------------------------------------------------------------------

    async def measure(self) -> None:
        """Count the data that the map names, if that may have changed; best effort."""
        if self._attacher.is_leaving:
            return  # All VMs of the host are waiting. The next process counts instead.
        async with self._counting:
            self._notice_change()
            changes, space, record = self._changes, self.space, self._attachment.record
            if changes == self._counted:
                return
            # The nodes may answer before a write in flight reaches them.
            is_quiet = not self.is_changing()
            try:
                await self._map.load_all(object_count(self.size))
                open_layers = {record.layer, record.next} - {0}
                is_sure = await space.count(self._map, self._replicator.router, open_layers)
            except SheepError as error:
                log.info("%s: its space cannot be counted now: %s", self._name, error)
                return
            self._counted = changes if is_quiet and is_sure else -1

    async def measure_briefly(self) -> None:
        """Count, for a figure that is about to be stored, unless that takes long."""
        with trio.move_on_after(MEASURE_BRIEFLY_S):
            await self.measure()

    async def measure_now_and_then(self) -> None:
        """Count every few seconds, until cancelled; less often if many objects may have changed."""
        await sleep_about(MEASURE_EVERY_S)
        # Count once in any case: the record may have an estimate, or an earlier release's error.
        self._counted = -1
        while True:
            await self.measure()
            pause_s = max(MEASURE_EVERY_S, MEASURE_REST * OBJECT_COST_S * self.space.asked)
            await sleep_about(min(pause_s, MEASURE_AT_LEAST_EVERY_S))
