"""Recognises the requests that QEMU repeats when they end with EINTR.

Always holds:
- In doubt a caller is not QEMU, because any other program would take EINTR for a failure.
- A thread is judged while it waits for its request, so its id cannot pass to another meanwhile.
- Nothing here waits for the mount, or for a lock that a blocked QEMU holds.

Source: QEMU 7.2, 10.0 and 11.1. block/io_uring.c submits a request again if it ends with EINTR;
    util/fdmon-io_uring.c submits no flush of its own. In block/file-posix.c, do_fallocate repeats a
    discard or zeroing. But handle_aiocb_flush (aio=threads) does not repeat a flush, and
    raw_regular_truncate does not repeat a preallocation.
    Linux 6.12. io_uring/sync.c runs every fsync in a worker thread, which io_uring/io-wq.c names.
    fs/fuse/dev.c (fuse_get_req) gives the thread's id in the mount's pid namespace, or 0.
"""

from __future__ import annotations

import logging
import os
import re
from contextlib import suppress

import trio

log = logging.getLogger(__name__)

CHECKED_VERSIONS = range(7, 12)
"""Major versions of QEMU. Read the files named above before you add one."""
_NAME = re.compile(r"(kvm|qemu-.+?)( \(deleted\))?")
"""Of the executable. It is deleted if QEMU's package was upgraded while the VM ran."""
_BANNER = re.compile(rb"QEMU emulator version (\d+)\.")
"""What `--version` prints. It is a constant in the executable."""
_WORKER = b"iou-wrk-"
"""The name of a worker thread of io_uring, before the id of the thread that it serves."""
_CHUNK_BYTES = 1 << 20
_OVERLAP_BYTES = 64


class QemuCallers:
    """What the mount has found out about the programs behind slow requests.

    Args:
        proc: where the proc file system is mounted.
    """

    def __init__(self, proc: str = "/proc") -> None:
        self._proc = proc
        self._verified: dict[int, str] = {}
        """Open file -> the executable of the QEMU that uses it as a disk."""
        self._versions: dict[tuple[int, int, int], int] = {}
        """Device, inode and ctime of an executable -> its major version; 0 if it is no QEMU."""

    async def repeats(self, thread: int, fh: int, inode: int, *, is_flush: bool) -> bool:
        """Return whether a thread would repeat its flush, or else its discard or zeroing."""
        directory = f"{self._proc}/{thread}"
        try:
            executable = os.readlink(f"{directory}/exe")
            if not _NAME.fullmatch(os.path.basename(executable)):
                return False
            if is_flush and not _is_io_uring_worker(directory):
                return False
            if self._verified.get(fh) != executable:
                if not await trio.to_thread.run_sync(
                    self._verify, directory, inode, abandon_on_cancel=True
                ):
                    return False
                self._verified[fh] = executable
        except OSError as error:
            log.debug("cannot tell which program thread %d belongs to: %s", thread, error)
            return False
        return True

    def is_submitter_blocked(self, worker: int) -> bool:
        """Return whether the thread that an io_uring worker serves may wait for a file's lock."""
        directory = f"{self._proc}/{worker}"
        try:
            with open(f"{directory}/comm", "rb") as file:
                submitter = int(file.read().removeprefix(_WORKER))
            with open(f"{directory}/task/{submitter}/stat", "rb") as file:
                return file.read().rpartition(b") ")[2].startswith(b"D")
        except (OSError, ValueError):
            return True  # The name has the id of the host's pid namespace, which may not be ours.

    def forget(self, fh: int) -> None:
        """A file was closed."""
        self._verified.pop(fh, None)

    def _verify(self, directory: str, inode: int) -> bool:
        return _uses_as_disk(directory, inode) and self._version(directory) in CHECKED_VERSIONS

    def _version(self, directory: str) -> int:
        status = os.stat(f"{directory}/exe")
        identity = status.st_dev, status.st_ino, status.st_ctime_ns
        if identity not in self._versions:
            self._versions[identity] = version = _read_version(f"{directory}/exe")
            if version and version not in CHECKED_VERSIONS:
                log.warning(
                    "this release does not know QEMU %d, which may freeze while a flush waits"
                    " unless its disks have aio=threads",
                    version,
                )
        return self._versions[identity]


def _is_io_uring_worker(directory: str) -> bool:
    with open(f"{directory}/comm", "rb") as file:
        return file.read().startswith(_WORKER)


def _uses_as_disk(directory: str, inode: int) -> bool:
    """Return whether a process has a file open, and only with O_DIRECT.

    QEMU also punches holes in files that hold a guest's memory, outside its block layer. It never
    opens those with O_DIRECT. The check also fails if /proc shows another pid namespace than the
    one in which the kernel has numbered the thread.
    """
    # Disks have small inode numbers, and so have /dev/null and the files in /run.
    with open(f"{directory}/mountinfo", "rb") as file:
        mounts = {line.split()[0] for line in file if b" - fuse" in line}
    flags = []
    for descriptor in os.listdir(f"{directory}/fd"):
        with suppress(FileNotFoundError):  # It was closed meanwhile.
            # Files only: the fdinfo of an io_uring needs the lock that a blocked submission holds.
            if os.readlink(f"{directory}/fd/{descriptor}").startswith("/"):
                with open(f"{directory}/fdinfo/{descriptor}", "rb") as file:
                    fields = dict(re.findall(rb"(?m)^(flags|mnt_id|ino):\s+(\d+)$", file.read()))
                if fields.get(b"ino") == b"%d" % inode and fields.get(b"mnt_id") in mounts:
                    flags.append(int(fields[b"flags"], 8))
    return bool(flags) and all(each & os.O_DIRECT for each in flags)


def _read_version(executable: str) -> int:
    with open(executable, "rb") as file:
        text = b""
        while chunk := file.read(_CHUNK_BYTES):
            text = text[-_OVERLAP_BYTES:] + chunk
            if found := _BANNER.search(text):
                return int(found[1])
    return 0
