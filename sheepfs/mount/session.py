"""One process's session on a mount: mount or take over, serve, then unmount or hand over.

Always holds:
- Whatever ends the mount, every open volume is flushed and detached before the device is closed.
- The mount leaves the tree while requests are still served, so that unmounting cannot hang on us.
- Before a handover, the process answers every request it has read and flushes every volume. If that
  takes too long it exits anyway, and the next one recovers as after a crash: it gets the
  unanswered requests again.
- A mount without a keeper is never handed over: it would end, and programs would lose their files.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

import pyfuse3
import trio

from sheepfs.core.backend import Namespace
from sheepfs.monitoring.logs import fields
from sheepfs.mount import keeper, worker_paths, workers
from sheepfs.mount import mountpoint as mountpoints
from sheepfs.mount.handles import Handles
from sheepfs.mount.keeper import Kept
from sheepfs.mount.namespace import CREATE_MASK, Directory
from sheepfs.mount.queue_limit import open_limit
from sheepfs.mount.redirects import Redirects
from sheepfs.mount.tap import Tap, socketpair
from sheepfs.runtime.journal import Journal
from sheepfs.runtime.tasks import tick_after

log = logging.getLogger(__name__)

KEEPER_S = 5.0
"""How often to check that the keeper is alive."""
RETRY_S = 1.0
LEAVE_S = 10.0
"""Time limit for flushing during a handover, while all programs wait for the next process."""

Keep = Callable[[], Awaitable[bool]]
"""See `Place.keep`."""


@dataclass
class Wishes:
    """What others want of the process that serves a mount.

    Attributes:
        stop: set to end the mount, also for programs that have files open.
        leave: set to leave it to the next process, with all open files.
        is_in_use: returns whether programs have files open.
        are_workers_in_use: the same for the mount's workers; it blocks.
        were_workers_in_use: its answer when a hand-over was last asked for.
    """

    stop: trio.Event = field(default_factory=trio.Event)
    leave: trio.Event = field(default_factory=trio.Event)
    is_in_use: Callable[[], bool] = lambda: False
    are_workers_in_use: Callable[[], bool] = lambda: False
    were_workers_in_use: bool = False


@dataclass(frozen=True)
class Place:
    """Where and how to mount.

    Attributes:
        path: an existing directory, checked by `mountpoint.check`; or a mount to take over.
        allow_other: see `mountpoint.mount`.
        read_only: refuse every change.
        subtype: see `mountpoint.mount`.
        again: see `keeper.tell_again`.
        kept: the descriptors of the mount to take over; None: there is none yet.
        create_mask: the permissions that a new file keeps if the program asked for none in
            particular.
        hide_snapshots: leave snapshots out of listings.
        worker_command: see `workers.Workers`.
    """

    path: str
    allow_other: bool = False
    read_only: bool = False
    again: Sequence[str] = ()
    kept: Kept | None = None
    subtype: str = mountpoints.SUBTYPE
    create_mask: int = CREATE_MASK
    hide_snapshots: bool = False
    worker_command: Sequence[str] = ()

    @property
    def is_worker(self) -> bool:
        """Whether it serves disks for another mount."""
        return bool(worker_paths.number_of(self.path))

    def mount(self, journal: Journal) -> int:
        """Mount and start the keeper, or take over the mount that it kept.

        Returns:
            The device, /dev/fuse.

        Raises: MountError.
        """
        if self.kept:
            device = self.kept.device
            mountpoints.raise_queue_limit(self.path)
        else:
            with workers.mounting_once(self.path) if self.is_worker else contextlib.nullcontext():
                device = mountpoints.mount(
                    self.path,
                    allow_other=self.allow_other,
                    read_only=self.read_only,
                    subtype=self.subtype,
                )
        self.keep(device, journal, is_new=self.kept is None)
        return device

    def keep(self, device: int, journal: Journal, *, is_new: bool = False) -> bool:
        """Ensure that the mount has a keeper.

        Args:
            is_new: it has none yet. One that answers is that of a mount that has ended.

        Returns:
            False: it has none, and would end with this process.
        """
        try:
            number = mountpoints.connection_at(self.path)
            if number is None or (not is_new and keeper.tell_again(number, self.again)):
                return True
            if not is_new:
                log.error("the keeper of the mount has died; another one is started")
            keeper.start(number, Kept(device, journal.file))
            return keeper.tell_again(number, self.again)
        except OSError as error:
            log.error(
                "the mount has no keeper process, so it would not survive a crash or restart of"
                " this process: %s",
                error,
            )
            return False

    def unmount(self) -> None:
        """End the mount, also for programs that have files open."""
        if number := mountpoints.connection_at(self.path):
            keeper.end(number)
            mountpoints.unmount(self.path)
            if self.is_worker:
                workers.remove_mount_point(self.path)


async def serve(
    place: Place,
    journal: Journal,
    namespace: Namespace,
    *,
    ready: Callable[[], None],
    wishes: Wishes,
    redirects: Redirects | None = None,
) -> None:
    """Mount `namespace` and serve it until it is stopped, handed over or unmounted.

    Only one call at a time in a process: pyfuse3 has global state.

    Args:
        journal: state passed from each process of the mount to the next.
        namespace: what the directory shows; its changes invalidate the kernel's cache.
        ready: called once when programs can use the mount.
        redirects: of a mount that has workers.

    Raises: MountError.
    Durability: on return all that was written is durable, or the log says what is not.
    Cancellation: a mount that is not ready yet ends; any other waits for the next process.
    """
    is_new = place.kept is None
    device = await trio.to_thread.run_sync(place.mount, journal)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(os.close, device)
        # A mount that programs use is left to the next process, whatever ends this one.
        unmount = cleanup.enter_context(contextlib.ExitStack())
        if is_new:
            unmount.callback(place.unmount)

        def is_ready() -> None:
            unmount.pop_all()
            ready()

        limit = open_limit(mountpoints.connection_at(place.path), cleanup)
        pair = socketpair()
        cleanup.callback(pair.ours.close)
        # Closed when no task uses them any more; libfuse closes its end itself.
        library = cleanup.enter_context(contextlib.ExitStack())
        async with trio.open_nursery() as nursery:
            has_siblings = place.is_worker or redirects is not None
            handles = Handles(namespace, nursery, journal, has_siblings=has_siblings)
            wishes.is_in_use = lambda: bool(handles.by_fh)
            directory = Directory(
                namespace, handles, place.create_mask, place.hide_snapshots, redirects,
                place.is_worker,
            )  # fmt: skip
            nursery.start_soon(directory.remember_root)
            pyfuse3.init(directory, f"/dev/fd/{pair.libfuse.detach()}", set())
            library.callback(pyfuse3.close, unmount=False)
            tap = Tap(device, pair.ours, handles, nursery, journal, is_ready, limit)
            cleanup.callback(tap.close)
            namespace.on_change.append(tap.changed)
            cleanup.callback(namespace.on_change.remove, tap.changed)
            if not is_new:
                await tap.go_on()
            keep = partial(trio.to_thread.run_sync, place.keep, device, journal)
            await _serve_until_ended(nursery, tap, keep, wishes)
            if wishes.leave.is_set() and not wishes.stop.is_set():
                await _leave(tap, namespace, journal)
            else:
                await _end(place, handles, wishes)
            nursery.cancel_scope.cancel()


async def _serve_until_ended(nursery: trio.Nursery, tap: Tap, keep: Keep, wishes: Wishes) -> None:
    """Start serving; return at a stop, a hand-over or an unmount. The tasks keep running."""
    ended = trio.Event()
    nursery.start_soon(_serve_tap, tap, ended)
    nursery.start_soon(_set_when_set, wishes.stop, ended)
    nursery.start_soon(_watch_keeper, keep, wishes.leave, ended)
    await ended.wait()


async def _leave(tap: Tap, namespace: Namespace, journal: Journal) -> None:
    """Leave the mount to the next process."""
    log.info("flushing open disks; the next process takes them over")
    await tap.finish()
    namespace.leave()
    # A thread works even if a task cannot be cancelled: one hung VDI must not block all others.
    limit = threading.Timer(LEAVE_S, _end_at_once, (journal,))
    limit.daemon = True
    limit.start()


def _end_at_once(journal: Journal) -> None:
    log.error("flushing takes too long; the next process recovers as after a crash")
    try:
        journal.leave()
    finally:
        os._exit(0)


async def _end(place: Place, handles: Handles, wishes: Wishes) -> None:
    """Detach everything, and unmount."""
    log.info("flushing and detaching open disks", extra=fields(event="unmounting"))
    await handles.shut_down()
    # Else the kernel ended it, and what is at the mount point now may not be ours.
    if wishes.stop.is_set() or mountpoints.is_dead(place.path):
        await trio.to_thread.run_sync(place.unmount)


async def _set_when_set(first: trio.Event, second: trio.Event) -> None:
    await first.wait()
    second.set()


async def _watch_keeper(keep: Keep, leave: trio.Event, ended: trio.Event) -> None:
    """Ensure that there is a keeper while the mount is served, and above all at a handover."""
    while not ended.is_set():
        with trio.move_on_at(tick_after(KEEPER_S)):
            await leave.wait()
        if not await keep():
            await trio.sleep(RETRY_S)
        elif leave.is_set():
            ended.set()


async def _serve_tap(tap: Tap, ended: trio.Event) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tap.drain_queue)
        nursery.start_soon(tap.serve_libfuse)
        nursery.start_soon(pyfuse3.main)
        await tap.serve_kernel()
        ended.set()
