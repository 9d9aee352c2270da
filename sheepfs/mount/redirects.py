"""Sends an open to a worker, so that no later request of that file passes the front.

The OPEN gets ESTALE, after which the kernel walks the path once more. For that one thread, the name
is then a symbolic link to the disk's file in the worker.

Always holds:
- No thread gets ESTALE twice in a row, because the second one would reach its program.
- The kernel never caches the link, so every other thread asks again and gets the disk.
- The journal names the threads that are on their way, so the next process can lead them on.
Source: do_filp_open in fs/namei.c, fuse_dentry_revalidate in fs/fuse/dir.c.
"""

from __future__ import annotations

import logging
import os
import stat
from typing import Any, NamedTuple

import pyfuse3
import trio

from sheepfs.core.backend import Namespace
from sheepfs.core.names import folder_of
from sheepfs.metadata.vm_sets import proxmox_vm
from sheepfs.mount import opening_threads, worker_paths
from sheepfs.mount.mountpoint import connection_at
from sheepfs.mount.opening_threads import Opener
from sheepfs.mount.worker_choice import FRONT, Server, choose
from sheepfs.mount.workers import Worker, Workers
from sheepfs.runtime.journal import Journal

log = logging.getLogger(__name__)

REDIRECTS = "redirects"
"""The journal's key for the threads that got ESTALE: thread -> [disk, worker's mount point], and
the disk's name once the thread has found its link. The disk is 0 if no link awaits the thread."""
_LINK = 1 << 62
"""With a thread's id, the inode of its link. No disk has such an id."""
LOOK_S = 10.0
ARRIVAL_S = 5.0
"""How long an open counts for its worker, whose journal may not show it yet."""


class _Sent(NamedTuple):
    at: float
    worker: int
    vdi: int
    is_writable: bool


class Redirects:
    """The front's part in opens that workers serve; `journal` is the front's."""

    def __init__(self, workers: Workers, namespace: Namespace, journal: Journal) -> None:
        self._workers = workers
        self._namespace = namespace
        self._journal = journal
        self._sent: list[_Sent] = []

    async def begin(self, thread: int, vdi: int, flags: int) -> bool:
        """Return whether an open is to get ESTALE, and so go to a worker. Raises SheepError."""
        if self._target(thread) is not None:
            # It has not met the link, as when it opens /proc/self/fd/N.
            self.forget(thread)
            return False
        if not thread or flags & os.O_NOFOLLOW:
            return False
        is_direct, is_writable = bool(flags & os.O_DIRECT), flags & os.O_ACCMODE != os.O_RDONLY
        seen = None
        with trio.move_on_after(LOOK_S):
            seen = await trio.to_thread.run_sync(
                self._look, thread, is_direct or is_writable, abandon_on_cancel=True
            )
        if seen is None:
            return False
        name = (await self._namespace.get(vdi)).name
        siblings = await self._namespace.list(folder_of(name)) if proxmox_vm(name) else ()
        number = choose(
            self._servers(*seen), vdi, {each.id for each in siblings},
            is_direct=is_direct, is_writable=is_writable, is_qemu=seen[0].is_qemu,
        )  # fmt: skip
        if number == FRONT:
            return False
        self._sent.append(_Sent(trio.current_time(), number, vdi, is_writable))
        self._mark(thread, vdi, worker_paths.path(self._workers.front, number))
        return True

    def _look(self, thread: int, may_move: bool) -> tuple[Opener, list[Worker]] | None:
        try:
            if not (may_move or opening_threads.is_qemu(thread)):
                return None
            opener = opening_threads.inspect(thread, worker_paths.folder(self._workers.front))
            return (opener, self._workers.survey()) if opener else None
        except OSError as error:
            log.debug("thread %d is not sent to a worker: %s", thread, error)
            return None

    def _servers(self, opener: Opener, workers: list[Worker]) -> list[Server]:
        def server(number: int, connection: str | None) -> Server:
            return Server(number, callers={vdi for at, vdi in opener.files if at == connection})

        servers = {FRONT: server(FRONT, connection_at(self._workers.front))}
        servers[FRONT].note(self._journal.document)
        for worker in filter(self._workers.is_ours, workers):
            if opener.sees.get(worker.path) == worker.connection:
                each = servers[worker.number] = server(worker.number, worker.connection)
                each.takes_new = bool(worker.process) and worker.number <= self._workers.count
                each.note(worker.document)
        self._sent = [sent for sent in self._sent if sent.at > trio.current_time() - ARRIVAL_S]
        for sent in self._sent:
            if found := servers.get(sent.worker):
                found.chosen_at = sent.at
                found.open.add(sent.vdi)
                if sent.is_writable:
                    found.expected.add(sent.vdi)
        return list(servers.values())

    # -- the second walk ------------------------------------------------------------------------

    def link(self, thread: int, vdi: int, name: str, uid: int) -> pyfuse3.EntryAttributes | None:
        """Return the link that a thread finds in place of a disk, if it is on its way there."""
        awaited, worker, *_ = self._target(thread) or (0, "")
        if awaited != vdi:
            return None
        self._journal.change({REDIRECTS: {str(thread): [vdi, worker, name]}})
        entry = pyfuse3.EntryAttributes()
        entry.st_ino = _LINK | thread
        entry.st_mode = stat.S_IFLNK | 0o777
        entry.st_uid = uid  # In a sticky folder, the kernel may follow only a user's own links.
        entry.entry_timeout = entry.attr_timeout = 0
        return entry

    def follow(self, inode: int) -> bytes | None:
        """Return the target of a thread's link, which ends its way; None for any other inode."""
        target = self._target(inode ^ _LINK) if inode & _LINK else None
        if target is None:
            return None
        self.forget(inode ^ _LINK)
        return os.fsencode("/".join(target[1:]))

    def note_stale(self, thread: int) -> None:
        """A thread gets ESTALE because a disk is gone. That uses up its one more walk."""
        self._mark(thread, 0, "")

    def forget(self, thread: int) -> None:
        """A thread's second walk has ended."""
        if self._target(thread) is not None:
            self._journal.change({REDIRECTS: {str(thread): None}})

    def _target(self, thread: int) -> list[Any] | None:
        found: list[Any] | None = self._journal.document.get(REDIRECTS, {}).get(str(thread))
        return found

    def _mark(self, thread: int, vdi: int, worker: str) -> None:
        marked = self._journal.document.get(REDIRECTS, {})
        ended = {each: None for each in marked if not os.path.exists(f"/proc/{each}")}
        self._journal.change({REDIRECTS: {**ended, str(thread): [vdi, worker]}})
