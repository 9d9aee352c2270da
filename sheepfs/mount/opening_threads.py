"""Finds out in /proc whether a thread that opens a file could follow a link to a worker.

Always holds:
- In doubt it could not. The front then serves the file, which is slower but always works.
Source: proc_pid_syscall(5), proc_pid_fdinfo(5), proc_pid_attr(5).
"""

from __future__ import annotations

import os
import platform
import re
import stat
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from sheepfs.runtime import mountinfo

_RETRYING_CALLS = {"x86_64": ("2", "76", "257"), "aarch64": ("45", "56")}
"""open, truncate and openat: they walk the path again after ESTALE, and follow links. openat2 may
forbid links, and the kernel's NFS server would hand the error to its client."""
ASLEEP_S = 0.5
_ASLEEP_POLL_S = 0.001


class Opener(NamedTuple):
    """The process of a thread that waits in an open.

    Attributes:
        files: (connection, inode) of each file that it has open in a FUSE mount.
        sees: the mount points that it can write to, with their connections.
    """

    is_qemu: bool
    files: frozenset[tuple[str, int]]
    sees: dict[str, str]


def is_qemu(thread: int) -> bool:
    """Return whether a thread belongs to QEMU or one of its tools. Blocks, and raises OSError."""
    return os.path.basename(os.readlink(f"/proc/{thread}/exe")).startswith(("qemu", "kvm"))


def inspect(thread: int, folder: str) -> Opener | None:
    """Describe a thread if it could follow a link into `folder`. Blocks, and raises OSError."""
    proc = Path(f"/proc/{thread}")
    if os.readlink("/proc/self") != str(os.getpid()):
        return None  # These are the numbers of another pid namespace.
    if _system_call(proc) not in _RETRYING_CALLS.get(platform.machine(), ()) or _is_confined(proc):
        return None
    if not _reaches(proc, folder):
        return None
    sees = {
        str(path): f"{os.major(mount.device)}:{os.minor(mount.device)}"
        for path, mount in mountinfo.by_path(proc / "mountinfo").items()
        if not mount.read_only
    }
    return Opener(is_qemu(thread), _open_files(proc), sees)


def _reaches(proc: Path, folder: str) -> bool:
    """A thread may have come through a bind mount, or from its working directory."""
    if not os.path.samestat(os.stat(f"{proc}/root{folder}"), os.stat(folder)):
        return False
    is_root = re.search(rb"(?m)^Uid:.*\s0$", (proc / "status").read_bytes())
    return bool(is_root) or all(each.stat().st_mode & stat.S_IXOTH for each in Path(folder).parents)


def _system_call(proc: Path) -> str:
    # The thread may not have gone to sleep yet, although its request has arrived.
    give_up = time.monotonic() + ASLEEP_S
    while (call := (proc / "syscall").read_text().split()[0]) == "running":
        if time.monotonic() > give_up:
            break
        time.sleep(_ASLEEP_POLL_S)
    return call


def _is_confined(proc: Path) -> bool:
    """AppArmor judges the path that a link leads to, and libvirt allows only the disk's own."""
    for name in ("attr/apparmor/current", "attr/current"):
        with suppress(OSError):
            return (
                (proc / name).read_bytes().strip().endswith((b"(enforce)", b"(kill)", b"(mixed)"))
            )
    return False


def _open_files(proc: Path) -> frozenset[tuple[str, int]]:
    lines = (proc / "mountinfo").read_bytes().splitlines()
    connections = {
        line.split()[0]: line.split()[2].decode() for line in lines if b" - fuse" in line
    }
    files = set()
    for descriptor in os.listdir(proc / "fd"):
        with suppress(FileNotFoundError):  # It was closed meanwhile.
            # Files only: the fdinfo of an io_uring needs the lock that a blocked submission holds.
            if os.readlink(proc / "fd" / descriptor).startswith("/"):
                text = (proc / "fdinfo" / descriptor).read_bytes()
                fields = dict(re.findall(rb"(?m)^(mnt_id|ino):\s+(\d+)$", text))
                if connection := connections.get(fields.get(b"mnt_id", b"")):
                    files.add((connection, int(fields.get(b"ino", 0))))
    return frozenset(files)
