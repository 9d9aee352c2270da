"""POSIX and OFD byte-range locks of one file within one mount: a pure table.

Always holds:
- Two locks of different owners overlap only if both are shared.
- Locks of one owner never overlap: a new one replaces what it covers, as fcntl(2) says.
- A range is `[start, end]`: the kernel's protocol names the last byte, not the one after it.

An owner is the kernel's number for a process (POSIX locks) or an open file (OFD locks); FUSE
does not tell them apart, so POSIX deadlocks are not detected: a waiting lock can be interrupted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

MAX_OFFSET = (1 << 63) - 1
"""`end` of a lock to the end of the file, wherever that will be."""


class Lock(NamedTuple):
    """One locked range.

    Attributes:
        owner: who may overlap it freely and unlock it.
        handle: file handle it was last taken through; its release drops the lock.
        pid: process shown by F_GETLK, 0 if it is on another host.
    """

    owner: int
    handle: int
    pid: int
    start: int
    end: int
    exclusive: bool

    def overlaps(self, start: int, end: int) -> bool:
        """Return whether the two ranges share a byte."""
        return self.start <= end and start <= self.end


class LockTable:
    """Locks held on one file. Not thread-safe; no method waits.

    Args:
        changed: called with all locks whenever one was taken or dropped.
    """

    def __init__(self, changed: Callable[[Sequence[Lock]], None] = lambda locks: None) -> None:
        self.held: list[Lock] = []
        self._changed = changed

    def __bool__(self) -> bool:
        return bool(self.held)

    def has_qemu_writer(self) -> bool:
        """Return whether QEMU, or one of its tools, has locked the file for writing."""
        return any(map(is_qemu_writer, self.held))

    def conflict(self, wanted: Lock) -> Lock | None:
        """Return the held lock with the lowest start that `wanted` must wait for, if any."""
        blockers = [
            lock
            for lock in self.held
            if lock.owner != wanted.owner
            and (lock.exclusive or wanted.exclusive)
            and lock.overlaps(wanted.start, wanted.end)
        ]
        return min(blockers, key=lambda lock: lock.start, default=None)

    def acquire(self, wanted: Lock) -> Lock | None:
        """Take a lock, replacing the owner's own in its range; if blocked, return the blocker."""
        blocker = self.conflict(wanted)
        if blocker is None:
            self.held = self._without(wanted.owner, wanted.start, wanted.end)
            self.held.append(self._merged(wanted))
            self._changed(self.held)
        return blocker

    def _merged(self, lock: Lock) -> Lock:
        """Join `lock` with its owner's equal neighbours, which leave the table."""
        for other in [o for o in self.held if o.owner == lock.owner]:
            same = other.exclusive == lock.exclusive and other.handle == lock.handle
            if same and other.overlaps(lock.start - 1, lock.end + 1):
                self.held.remove(other)
                lock = lock._replace(
                    start=min(lock.start, other.start), end=max(lock.end, other.end)
                )
        return lock

    def release(self, owner: int, start: int = 0, end: int = MAX_OFFSET) -> bool:
        """Unlock the owner's part of a range; return whether anything was locked there."""
        return self._keep(self._without(owner, start, end))

    def _without(self, owner: int, start: int, end: int) -> list[Lock]:
        kept: list[Lock] = []
        for lock in self.held:
            if lock.owner != owner or not lock.overlaps(start, end):
                kept.append(lock)
                continue
            if lock.start < start:
                kept.append(lock._replace(end=start - 1))
            if lock.end > end:
                kept.append(lock._replace(start=end + 1))
        return kept

    def _keep(self, kept: list[Lock]) -> bool:
        changed = kept != self.held
        self.held = kept
        if changed:
            self._changed(kept)
        return changed

    def release_handle(self, handle: int) -> bool:
        """Unlock all that was taken through a handle; return whether there was anything."""
        return self._keep([lock for lock in self.held if lock.handle != handle])


def means_writing(lock: Lock, *, writable: bool) -> bool:
    """Return whether a lock says that its owner writes: such a lock holds the VDI on this host.

    - Of QEMU's bytes, those of the permissions to write or resize. It locks them through a
      read-only file first and opens for writing only then. Under a format driver it keeps the byte
      for reading when it has given up writing, and the target of a migration waits for the VDI.
    - libvirt locks a byte of its own while it changes the owner of a disk, also on the host that a
      VM is about to move to.
    - Any other lock, if it was taken through a file that is open for writing.

    Source: QEMU block/file-posix.c, RAW_LOCK_PERM_BASE; libvirt src/security/security_manager.c,
    METADATA_OFFSET.
    """
    if _is_in_qemu_ranges(lock) and not lock.exclusive:
        return lock.overlaps(101, 103)
    return writable and (lock.start, lock.end) != _LIBVIRT_RANGE


def is_qemu_writer(lock: Lock) -> bool:
    """Return whether a lock covers the byte by which QEMU says that it writes."""
    return _is_in_qemu_ranges(lock) and lock.overlaps(101, 101)


def denies_writers(lock: Lock) -> bool:
    """Return whether a lock covers the byte by which QEMU says that nobody else may write."""
    return _is_in_qemu_ranges(lock) and lock.overlaps(201, 201)


_QEMU_RANGES = (range(100, 104), range(200, 204))
_QEMU_WRITER = (101, 103, 201, 203)
_LIBVIRT_RANGE = (1, 1)


def _is_in_qemu_ranges(lock: Lock) -> bool:
    return any(lock.start in span and lock.end in span for span in _QEMU_RANGES)


def foreign_conflict(wanted: Lock, *, writable: bool) -> Lock | None:
    """Return the lock in the way of `wanted` when another mount holds the VDI.

    The other mount's locks are not known here. It is assumed to be a QEMU that writes: read locks
    on the bytes of the permissions it has (write 101, resize 103) and of those it does not share
    (201, 203), so that a QEMU here finds what it finds beside one on the same host and prints
    `Failed to get "write" lock`. Any other writer finds everything locked.

    Source: QEMU block/file-posix.c, RAW_LOCK_PERM_BASE and RAW_LOCK_SHARED_BASE.
    """
    if _is_in_qemu_ranges(wanted):
        for byte in _QEMU_WRITER:
            if wanted.exclusive and wanted.start <= byte <= wanted.end:
                return Lock(0, 0, 0, byte, byte, exclusive=False)
        return None
    if means_writing(wanted, writable=writable):
        return Lock(0, 0, 0, 0, MAX_OFFSET, exclusive=True)
    return None
