"""Keeps an import from copying a file that a VM uses.

QEMU puts a shared lock on byte 100 + N for each permission N that it has, and on byte 200 + N for
each that it denies to others. It locks first and then looks for conflicts, and so does this module.

Always holds:
- A QEMU that takes locks cannot begin to write a file while it is imported.
- Imports do not refuse each other, because they leave the byte for reading alone.

Source: QEMU block/file-posix.c, `raw_apply_lock_bytes` and `raw_check_lock_bytes`.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import struct
from contextlib import ExitStack, suppress

from sheepfs.core.errors import StillHeldError
from sheepfs.mount import worker_paths

_READS, _WRITES, _RESIZES = 100, 101, 103
_DENIES_WRITING, _DENIES_RESIZING = 201, 203
_FLOCK = struct.Struct("hhqqi4x")
_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL)
"""How a file system without locks answers."""
_ADVICE = "Shut the VM down, or import it anyway with --force"
_WRITTEN = f"in use by a VM or another program, so a copy would be inconsistent. {_ADVICE}"
_READ = f"in use by a VM that reads it. If it is a backing file, it lacks newer data. {_ADVICE}"


class SourceLocks:
    """The locks of one import. All methods block.

    Args:
        files: releases the locks.
        force: take no locks, and refuse nothing.
    """

    def __init__(self, files: ExitStack, force: bool = False) -> None:
        self._files = files
        self._force = force
        self._locked: list[int] = []

    def lock(self, fd: int) -> None:
        """Keep VMs from writing an open file or device.

        Raises:
            StillHeldError: it is in use.
            OSError: its locks cannot be read.
        """
        if self._force:
            return
        try:
            self._deny_writers(fd)
            _refuse_locked(fd)
        except OSError as error:
            if error.errno in (errno.EAGAIN, errno.EACCES):
                raise StillHeldError(_WRITTEN) from error
            if error.errno not in _NO_LOCKS:
                raise
        _refuse_unlocked_writer(fd)
        self._locked.append(fd)

    def check_again(self) -> None:
        """Raise StillHeldError if a VM that ignores locks has started meanwhile."""
        for fd in self._locked:
            _refuse_unlocked_writer(fd)

    def _deny_writers(self, fd: int) -> None:
        for byte in (_DENIES_WRITING, _DENIES_RESIZING):
            _request(fd, fcntl.F_OFD_SETLK, fcntl.F_RDLCK, byte)
            # Closing is not enough: standard input stays open.
            self._files.callback(_unlock, fd, byte)


def _request(fd: int, command: int, kind: int, start: int, length: int = 1) -> int:
    """Send a request about a lock; return the kind of lock that the answer names."""
    answer = fcntl.fcntl(fd, command, _FLOCK.pack(kind, os.SEEK_SET, start, length, 0))
    return int(_FLOCK.unpack(answer)[0])


def _unlock(fd: int, byte: int) -> None:
    with suppress(OSError):
        _request(fd, fcntl.F_OFD_SETLK, fcntl.F_UNLCK, byte)


def _refuse_locked(fd: int) -> None:
    def is_blocked(kind: int, start: int, length: int = 1) -> bool:
        return _request(fd, fcntl.F_OFD_GETLK, kind, start, length) != fcntl.F_UNLCK

    is_qemu_writing = any(is_blocked(fcntl.F_WRLCK, byte) for byte in (_WRITES, _RESIZES))
    # Other programs, such as libvirt's virtlockd, take an exclusive lock somewhere in the file.
    if is_qemu_writing or is_blocked(fcntl.F_RDLCK, 0, length=0):
        raise StillHeldError(_WRITTEN)
    if is_blocked(fcntl.F_WRLCK, _READS):
        raise StillHeldError(_READ)


def _refuse_unlocked_writer(fd: int) -> None:
    """Look for a QEMU on this host that has the file open for writing: Proxmox's takes no locks."""
    ours = os.fstat(fd)
    name = os.path.basename(os.readlink(f"/proc/self/fd/{fd}"))
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # It has ended, or belongs to another user.
            if _is_qemu(pid) and any(
                _writes(f"/proc/{pid}/fd/{number}", name, ours)
                for number in os.listdir(f"/proc/{pid}/fd")
            ):
                raise StillHeldError(f"QEMU (process {pid}) has it open for writing. {_ADVICE}")


def _is_qemu(pid: str) -> bool:
    return os.path.basename(os.readlink(f"/proc/{pid}/exe")).startswith(("qemu", "kvm"))


def _writes(link: str, name: str, file: os.stat_result) -> bool:
    """Return whether a descriptor in /proc is open for writing to a file."""
    try:
        # The name comes first, because `stat` of an unrelated file may wait for a dead server.
        # A worker of a mount shows the name that the file had when it was opened.
        path = os.readlink(link)
        if os.path.basename(path) != name and not worker_paths.is_in_worker(path):
            return False
        is_writable = bool(os.lstat(link).st_mode & stat.S_IWUSR)
        return is_writable and worker_paths.is_same_file(os.stat(link), file)
    except OSError:  # It was closed meanwhile.
        return False
