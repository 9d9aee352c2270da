"""Drives one disk's state machine (`sheepfs.core.holding`): attach, detach, hand-over.

Always holds:
- Attaches and detaches take turns (`gate`). Only `LOSE` can happen in the middle of one.
- No change begins outside `HELD`. A release waits for those that have begun, and a loss ends them:
  a change that outlived its attach would attach the disk behind the machine's back.
- No program has changed or locked a disk that `is_reserved`, so releasing it revokes no file.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from sheepfs.core.backend import Done, OpenVolume, Sharing
from sheepfs.core.errors import (
    FencedError,
    HeldElsewhereError,
    OutcomeUnknownError,
    SheepError,
    UnreachableError,
    VdiNotFoundError,
    to_errno,
)
from sheepfs.core.holding import Disk, Event, Hold
from sheepfs.mount.askers import Askers
from sheepfs.runtime.callbacks import completion
from sheepfs.runtime.hold_table import HoldTable

log = logging.getLogger(__name__)

QUIET_S = 1.0
"""A disk is handed over only after this long without a change. The source of a migration is
stopped, but a VM that runs also has nothing unflushed, between any two commits."""
HANDOVER_TRIES = 3
OUTAGE_S = 30.0
"""Not used; kept for existing callers."""
RETRY_S = 0.5
DRAIN_POLL_S = 0.005


class Holder:
    """Holds one disk for the programs of this mount.

    Args:
        is_locked: returns whether a writer's lock is held here.
        on_step: called after each step of the machine.
        askers: the changes that wait for the disk.

    Attributes:
        in_flight: changes that have begun and not ended.
        changes: counts the changes that have ended and need a flush.
        is_reserved: the disk is held only because it is open for writing.
    """

    def __init__(
        self,
        vdi: int,
        volume: OpenVolume,
        holds: HoldTable,
        sharing: Sharing,
        is_locked: Callable[[], bool],
        on_step: Callable[[], None],
        askers: Askers | None = None,
    ) -> None:
        self.gate = trio.Lock()
        self.in_flight = 0
        self.changes = 0
        self.is_reserved = False
        self._vdi = vdi
        self._volume = volume
        self._holds = holds
        self._sharing = sharing
        self._is_locked = is_locked
        self._on_step = on_step
        self._askers = askers
        self._asking = trio.CancelScope()
        self._scopes: dict[trio.CancelScope, None] = {}
        self._now = trio.lowlevel.current_clock().current_time
        self._flushed = 0
        self._quiet_since = -math.inf

    @property
    def hold(self) -> Hold:
        """The machine's state."""
        return self._holds[self._vdi]

    @property
    def is_needed(self) -> bool:
        """Whether the disk is to stay attached."""
        return self.is_reserved or self.hold.is_needed(locked=self._is_locked())

    def step(self, hold: Hold) -> None:
        """Go to a new state."""
        self._holds[self._vdi] = hold
        if hold.disk is Disk.LOST:
            for scope in self._scopes:
                scope.cancel()
        self._on_step()

    def fire(self, event: Event) -> bool:
        """Apply an event; return False if it has no meaning in this state."""
        is_allowed = self.hold.allows(event)
        if is_allowed:
            self.step(self.hold.after(event))
        return is_allowed

    # -- changes and flushes ----------------------------------------------------------------

    @contextmanager
    def changing(self, *, is_durable: bool = False) -> Iterator[None]:
        """Count the block as a change; `is_durable`: it needs no flush.

        Raises FencedError: the disk was lost, which ends the block.
        """
        scope = trio.CancelScope()
        self._scopes[scope] = None
        self.in_flight += 1
        try:
            with scope:
                yield
        finally:
            del self._scopes[scope]
            self.in_flight -= 1
            self.changes += not is_durable
        if scope.cancelled_caught:
            raise FencedError(f"disk {self._vdi} was taken over by another holder")

    def flush(self, done: Done) -> None:
        """Flush the volume for a program."""
        changes = self.changes

        def flushed(code: int) -> None:
            if not code:
                self.note_flushed(changes)
            done(code)

        self._volume.flush(flushed)

    def note_flushed(self, changes: int) -> None:
        """A program's flush has made so many `changes` durable."""
        if changes > self._flushed:
            self._flushed, self._quiet_since = changes, self._now()

    # -- getting the disk -------------------------------------------------------------------

    async def claim(self, asks: Callable[[], bool]) -> None:
        """Make the disk `HELD`, if it is not.

        Args:
            asks: returns whether a change waits, which is worth a hand-over or waiting for etcd.

        Raises:
            HeldElsewhereError: another mount holds it.
            SheepError: the backend cannot tell or fence.
        """
        async with self.gate:
            if self.hold.disk is Disk.HELD:
                return
            # Without a file, nobody would release it again.
            if not (self.hold.is_open and self.fire(Event.CLAIM)):
                raise FencedError(f"disk {self._vdi} was taken over by another holder")
            with self._claiming():
                await self._attach_patiently(asks)
            self._grant()

    async def reserve(self) -> None:
        """Hold a `FREE` disk that the mount has borrowed, before any write. Raises SheepError."""
        async with self.gate:
            if self.hold.is_open and self.fire(Event.CLAIM):
                with self._claiming():
                    await self._volume.attach()
                self.is_reserved = True
                self._grant()

    @contextmanager
    def _claiming(self) -> Iterator[None]:
        """Attach in the block. A failure frees the disk."""
        try:
            with self._reporting_stall():
                yield
        except BaseException:
            self.fire(Event.REFUSE)
            raise

    @contextmanager
    def _reporting_stall(self) -> Iterator[None]:
        """Show the disk as stalled if the attach in the block takes long."""
        self._sharing.note_attach_wait(self._vdi, "etcd, a node or its holder does not answer")
        try:
            yield
        finally:
            self._sharing.note_attach_wait(self._vdi, "")

    async def _attach_patiently(self, asks: Callable[[], bool]) -> None:
        while True:
            try:
                return await self._attach_or_ask(asks)
            except (UnreachableError, OutcomeUnknownError) as error:
                if asks():
                    self._sharing.note_attach_wait(self._vdi, str(error))
                    await trio.sleep(RETRY_S)
                if not await self._still(asks):
                    raise

    async def _attach_or_ask(self, asks: Callable[[], bool]) -> None:
        for _ in range(HANDOVER_TRIES):
            try:
                return await self._volume.attach()
            except HeldElsewhereError:
                if not (await self._still(asks) and await self._ask() and await self._still(asks)):
                    raise
        return await self._volume.attach()

    async def _still(self, asks: Callable[[], bool]) -> bool:
        """Return whether a change waits whose program may still run."""
        if self._askers is not None:
            await self._askers.drop_ended(is_overdue_too=True)
        return asks()

    async def _ask(self) -> bool:
        """Ask for a hand-over; return False if it is refused."""
        with trio.CancelScope() as self._asking:
            return await self._sharing.request_handover(self._vdi)
        return True  # It was withdrawn. A change that has come since may ask again.

    def stop_asking(self) -> None:
        """Withdraw the request for a hand-over, which no change waits for any more."""
        self._asking.cancel()

    def _grant(self) -> None:
        self._flushed, self._quiet_since = self.changes, trio.current_time()
        self.fire(Event.GRANT)

    async def resume(self, is_stopping: Callable[[], bool]) -> None:
        """Attach the disk that the previous process held, or learn that it is lost."""
        async with self.gate:
            self.fire(Event.RESUME)
            with self._reporting_stall():
                await self._resume(is_stopping)

    async def _resume(self, is_stopping: Callable[[], bool]) -> None:
        """Any failure but a loss is retried, since a program could never get its files back."""
        while self.hold.resumes and not is_stopping():
            try:
                await self._volume.attach()
            except (FencedError, VdiNotFoundError) as error:
                if self.hold.disk is Disk.OFFERED:
                    log.info("disk %d is handed over to another host", self._vdi)
                else:
                    log.error(
                        "disk %d can no longer be used by the programs that have it open: %s",
                        self._vdi,
                        error,
                    )
                self.fire(Event.LOSE)
            except SheepError as error:
                log.warning("disk %d is waiting to be reattached: %s", self._vdi, error)
                self._sharing.note_attach_wait(self._vdi, str(error))
                await trio.sleep(RETRY_S)
            else:
                self._grant()

    # -- giving it up -----------------------------------------------------------------------

    async def release(self) -> None:
        """Flush and detach the disk if it is lost, or if no program needs it.

        Raises:
            SheepError: not everything could be flushed; it is released anyway.
        """
        async with self.gate:
            if not self.is_needed:
                self.fire(Event.RELEASE)
            while self._must_drain():  # noqa: ASYNC110
                await trio.sleep(DRAIN_POLL_S)
            if not self.hold.allows(Event.DETACHED):
                return
            try:
                await self._volume.detach()
            except Exception as error:  # Not if cancelled: the next process finishes the flush.
                self._holds.fail_release(self._vdi, to_errno(error))
                self.fire(Event.DETACHED)
                raise
            self.fire(Event.DETACHED)

    def _must_drain(self) -> bool:
        """Without any open file, closing the volume ends the changes that are left."""
        return bool(self.in_flight) and self.hold.disk is Disk.RELEASING and self.hold.is_open

    async def wait_quiet(self) -> None:
        """Wait until all is durable, and nothing was changed for `QUIET_S`.

        Raises:
            HeldElsewhereError: a program here is using the disk.
            SheepError: it cannot be flushed.
        """
        changes = self.changes
        if self._may_offer():
            # The previous process may have left writes unflushed, or a loss to be reported.
            await completion(self._volume.flush)
            await trio.sleep_until(self._quiet_since + QUIET_S)
        if self.hold.disk is Disk.HELD and (changes != self.changes or not self._may_offer()):
            why = "has it locked" if self._is_locked() else "is writing to it, or has not flushed"
            raise HeldElsewhereError(f"a program on its host {why}")

    def _may_offer(self) -> bool:
        unflushed = bool(self.in_flight) or self.changes != self._flushed
        return self.hold.may_offer(locked=self._is_locked(), unflushed=unflushed)

    async def offer(self, detached: trio.Event, is_stopping: Callable[[], bool]) -> None:
        """Let another host attach the disk, and take it back if none does.

        Args:
            detached: set when the other host can try.
        """
        async with self.gate:
            try:
                # It may have been resumed since `wait_quiet`, and not be flushed.
                if not self._may_offer() or trio.current_time() < self._quiet_since + QUIET_S:
                    return
                self.fire(Event.OFFER)
                await self._volume.detach()
            except SheepError as error:
                log.warning(
                    "disk %d is handed over without a clean detach, so its next holder resyncs it:"
                    " %s",
                    self._vdi,
                    error,
                )
            finally:
                detached.set()
            await self._sharing.wait_taken(self._vdi)
            with self._reporting_stall():
                await self._resume(is_stopping)
