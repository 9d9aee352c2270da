"""Mounting and unmounting: as root with mount(2), as an ordinary user through fusermount3.

Always holds:
- A mount is recognized by its source, whatever its type: that is an option, and older versions had
  another default.
- A mount whose process is gone is recognized by ENOTCONN and detached before the next one is made.
"""

from __future__ import annotations

import array
import ctypes
import errno
import logging
import os
import shutil
import socket
import stat
import subprocess
from pathlib import Path

from sheepfs.core.errors import SheepError, UsageError
from sheepfs.mount.protocol import MAX_BACKGROUND
from sheepfs.runtime import mountinfo

log = logging.getLogger(__name__)

_CONTROLS = Path("/sys/fs/fuse/connections")
SOURCE = "sheepfs"
"""First column of `df` and `mount`."""
SUBTYPE = "glusterfs"
"""The mount's type is `fuse.` and this.

libvirt treats disks as shared between hosts only on file systems that it knows; for FUSE these are
`fuse.glusterfs` and `fuse.quobyte` (9.0 to 11.3). The first has the same semantics as ours: what
one host writes the others read, whatever the disk's cache mode. systemd treats it as a network file
system, and unmounts it before the network goes down. Source: libvirt src/util/virfile.c.
"""
CONTAINER_OPTIONS = "--device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined"
"""What Docker and Podman need for a mount. Their default profiles of AppArmor deny every one."""
_NOT_ALLOWED = f". This system does not allow mounts; a container needs {CONTAINER_OPTIONS}"
_FUSERMOUNT_NOT_ALLOWED = (
    "mount failed: Operation not permitted",
    "mount failed: Permission denied",
)
_SYSCTLS = Path("/proc/sys/fs/fuse")
FUSERMOUNT_TIMEOUT_S = 10.0
_MS_RDONLY, _MS_NOSUID, _MS_NODEV = 1, 2, 4
_MNT_DETACH, _UMOUNT_NOFOLLOW = 2, 8
_libc = ctypes.CDLL(None, use_errno=True)


class MountError(SheepError):
    """The kernel or fusermount3 would not mount."""


def connection_at(mountpoint: str) -> str | None:
    """Return the kernel's number (`MAJOR:MINOR`) of the sheepfs mount at a path, if one is there.

    Does not touch the mount, which may have no process that answers.
    """
    return connections().get(mountpoint)


def connections() -> dict[str, str]:
    """Return all sheepfs mounts of this host, path -> number as `connection_at` gives it."""
    return {
        str(path): f"{os.major(found.device)}:{os.minor(found.device)}"
        for path, found in mountinfo.by_path().items()
        if is_sheepfs(found)
    }


def raise_queue_limit(mountpoint: str) -> None:
    """Give a mount that an older version made the current `MAX_BACKGROUND`; best effort."""
    _, _, number = (connection_at(mountpoint) or "").partition(":")
    limit = _CONTROLS / number / "max_background"
    try:
        if int(limit.read_text()) < MAX_BACKGROUND:
            limit.write_text(str(MAX_BACKGROUND))
    except OSError as error:
        log.debug("the mount keeps its queue limit: %s", error)


def is_sheepfs(described: mountinfo.Mount | str) -> bool:
    """Return whether a mount is one of ours.

    Args:
        described: the mount, or the part of its /proc/self/mountinfo line after ` - `.
    """
    if isinstance(described, str):
        kind, source = described.split(" ", 2)[:2]
    else:
        kind, source = described.filesystem, described.source
    return kind.startswith("fuse.") and source == SOURCE


def resolve(mountpoint: str) -> str:
    """Return the absolute path without symbolic links; a mount that is there is not touched."""
    absolute = os.path.abspath(mountpoint)
    parent = os.path.realpath(os.path.dirname(absolute))
    path = os.path.join(parent, os.path.basename(absolute))
    return path if connection_at(path) else os.path.realpath(path)


def check(path: str) -> None:
    """Make sure that `path` can be mounted on; a dead mount there is detached first.

    Raises:
        UsageError: not a directory, or a live sheepfs mount.
    """
    if is_dead(path):
        log.warning("%s has a mount whose process is gone; detaching it", path)
        unmount(path)
        return check(path)
    try:
        status = os.stat(path)
    except FileNotFoundError:
        raise UsageError(f"mount point {path} does not exist") from None
    except OSError as error:
        raise UsageError(f"mount point {path}: {error.strerror}") from error
    if not stat.S_ISDIR(status.st_mode):
        raise UsageError(f"mount point {path} is not a directory")
    if connection_at(path):
        raise UsageError(f"{path} already has a sheepfs mount")


def is_dead(mountpoint: str) -> bool:
    """Return whether there is a mount whose process is gone or has lost the kernel."""
    try:
        # Not stat(2), which returns cached attributes for a second after the process exits.
        os.close(os.open(mountpoint, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
    except OSError as error:
        return error.errno in (errno.ENOTCONN, errno.ECONNABORTED)
    return False


def mount(
    mountpoint: str,
    *,
    allow_other: bool,
    read_only: bool,
    subtype: str = SUBTYPE,
    source: str = SOURCE,
) -> int:
    """Mount and return the connection's /dev/fuse descriptor, not blocking.

    Args:
        allow_other: let other users use what an ordinary user mounts. What root mounts is for all
            (libvirt runs each VM as a user of its own); the modes of the files decide.
        subtype: see `SUBTYPE`.
        source: see `SOURCE`.

    Raises:
        MountError: with a sentence that says why.
    """
    if os.geteuid() == 0:
        device = _mount_as_root(mountpoint, source, subtype, read_only=read_only)
    else:
        device = _mount_as_user(
            mountpoint, source, subtype, allow_other=allow_other, read_only=read_only
        )
    os.set_blocking(device, False)
    warn_of_request_timeouts()
    return device


def warn_of_request_timeouts() -> None:
    """Log each setting by which the kernel aborts a new mount that leaves a request waiting.

    A mount cannot opt out: it can only ask for another limit, and never exceed the maximum.
    Source: Linux's fs/fuse/inode.c, `init_server_timeout`.
    """
    for name in ("default_request_timeout", "max_request_timeout"):
        try:
            limit_s = int((_SYSCTLS / name).read_text())
        except OSError:
            continue  # Older kernels wait for ever.
        if limit_s:
            log.warning(
                "fs.fuse.%s is %d: if a request waits for that many seconds, as in an outage, the"
                " kernel ends this mount and all its disks. Set it to 0, and mount again",
                name, limit_s,
            )  # fmt: skip


def _mount_as_root(mountpoint: str, source: str, subtype: str, *, read_only: bool) -> int:
    try:
        device = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        raise MountError(f"cannot open /dev/fuse: {error.strerror} (modprobe fuse?)") from error
    options = (
        f"fd={device},rootmode={stat.S_IFDIR:o},user_id={os.getuid()},group_id={os.getgid()},"
        "default_permissions,allow_other"
    )
    flags = _MS_NOSUID | _MS_NODEV | (_MS_RDONLY if read_only else 0)
    if _libc.mount(
        source.encode(),
        os.fsencode(mountpoint),
        f"fuse.{subtype}".encode(),
        flags,
        options.encode(),
    ):
        code = ctypes.get_errno()
        os.close(device)
        advice = _NOT_ALLOWED if code in (errno.EPERM, errno.EACCES) else ""
        raise MountError(f"cannot mount {mountpoint}: {os.strerror(code)}{advice}")
    return device


def _run_fusermount(*arguments: str, commfd: int | None = None) -> str:
    """Run fusermount3; return why it failed, or an empty string."""
    program = shutil.which("fusermount3")
    if program is None:
        return "fusermount3 is not installed (package fuse3)"
    try:
        result = subprocess.run(
            [program, *arguments],
            env=None if commfd is None else {**os.environ, "_FUSE_COMMFD": str(commfd)},
            pass_fds=() if commfd is None else (commfd,),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            timeout=FUSERMOUNT_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"fusermount3 did not end within {FUSERMOUNT_TIMEOUT_S:.0f} s"
    if not result.returncode:
        return ""
    return result.stderr.decode(errors="replace").strip() or "fusermount3 failed"


def _mount_as_user(
    mountpoint: str, source: str, subtype: str, *, allow_other: bool, read_only: bool
) -> int:
    options = [f"fsname={source}", f"subtype={subtype}", "default_permissions", "nosuid", "nodev"]
    options += ["allow_other"] if allow_other else []
    options += ["ro"] if read_only else []
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            why = _run_fusermount("-o", ",".join(options), "--", mountpoint, commfd=theirs.fileno())
        if why:
            advice = _NOT_ALLOWED if why.endswith(_FUSERMOUNT_NOT_ALLOWED) else ""
            raise MountError(f"cannot mount {mountpoint}: {why}{advice}")
        _, ancillary, _, _ = ours.recvmsg(1, socket.CMSG_SPACE(array.array("i").itemsize))
    descriptors = array.array("i")
    for level, kind, data in ancillary:
        if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
            descriptors.frombytes(data[: len(data) - len(data) % descriptors.itemsize])
    if len(descriptors) != 1:
        raise MountError(f"cannot mount {mountpoint}: fusermount3 sent no descriptor")
    os.set_inheritable(descriptors[0], False)
    return descriptors[0]


def unmount(mountpoint: str) -> None:
    """Take the mount out of the tree at once; files still open keep working until its end.

    A mount that is not there any more is no error; others are logged.
    """
    if os.geteuid() == 0:
        if _libc.umount2(os.fsencode(mountpoint), _MNT_DETACH | _UMOUNT_NOFOLLOW):
            code = ctypes.get_errno()
            if code not in (errno.EINVAL, errno.ENOENT):
                log.error("cannot unmount %s: %s", mountpoint, os.strerror(code))
        return
    why = _run_fusermount("-u", "-z", "--", mountpoint)
    if why and connection_at(mountpoint):
        log.error("cannot unmount %s: %s", mountpoint, why)
