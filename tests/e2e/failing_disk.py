"""Disks that fail: file systems whose block layer gives EIO when it is told to.

What fails is below the kernel's block layer, so that page cache, journal and error reporting are
real: file system, loop device, a file that qemu-storage-daemon exports by FUSE, and there blkdebug.

The loop device has no direct I/O: that sends writes at the same time, and QEMU's export (seen in
7.2) lets one overwrite another one's buffer. Without, the kernel sends one after the other, and
keeps what it has read in the exported file's page cache as well: `forget` empties that, too.
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import signal
import socket
import struct
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from e2e.mounted_cluster import run
from e2e.power import missing as missing_for_mkfs
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.local_cluster import is_mounted, unmount_lazily
from sheepctl.quickstart.processes import StartError, wait_for

FIBMAP = 1
BLOCK = 4096


def sectors_of(path: Path, *chosen: int) -> list[int]:
    """Return the device's first sector of some blocks of a file, or of all, without its holes."""
    with path.open("rb") as file:
        blocks = chosen or range(-(-os.fstat(file.fileno()).st_size // BLOCK))
        found = (struct.unpack("i", fcntl.ioctl(file, FIBMAP, struct.pack("i", n))) for n in blocks)
        return [place * BLOCK // 512 for (place,) in found if place]


def missing(kind: str) -> str:
    """Return what such a disk needs and is not there."""
    if shutil.which("qemu-storage-daemon") is None:
        return "needs qemu-storage-daemon"
    return missing_for_mkfs(kind)


class BlockLayer:
    """A file whose reads, writes and flushes fail as told.

    Attributes:
        path: the file.
    """

    def __init__(self, directory: Path, size: str) -> None:
        image, self.path = directory / "image", directory / "exported"
        run("truncate", "-s", size, image)
        self.path.touch()
        monitor = directory / "monitor"
        self._rules = 0
        self._socket = socket.socket(socket.AF_UNIX)
        self._received = b""
        self._process = subprocess.Popen(
            [
                "qemu-storage-daemon",
                *("--blockdev", f"driver=file,node-name=disk,discard=unmap,filename={image}"),
                *("--blockdev", "driver=raw,node-name=top,discard=unmap,file=disk"),
                *("--export", f"fuse,id=export,node-name=top,mountpoint={self.path},writable=on"),
                *("--chardev", f"socket,id=monitor,path={monitor},server=on,wait=off"),
                *("--monitor", "chardev=monitor"),
            ],
            # Linux shares processor time by session: a starved disk would get its node taken out.
            start_new_session=True,
        )
        try:
            wait_for(lambda: is_mounted(self.path), DEADLINE_S, f"{self.path} to be exported")
            self._socket.settimeout(DEADLINE_S)
            wait_for(
                lambda: not self._socket.connect_ex(str(monitor)),
                DEADLINE_S,
                f"{monitor} to listen",
            )
            self._answer()  # The greeting.
            self._tell("qmp_capabilities")
        except BaseException:
            self.end()
            raise

    def fail(self, *kinds: str, once: bool = False, sectors: Sequence[int] = ()) -> None:
        """Give EIO from now on.

        Args:
            kinds: "read", "write", "flush"; nothing else fails, not even what failed before.
            once: the first of each kind only.
            sectors: only requests that touch one of these.
        """
        lower = "disk"
        if kinds:
            # A blkdebug node's rules are what it was made with: another one takes its place.
            self._rules += 1
            lower = f"rules{self._rules}"
            rules = [{"event": "none", "iotype": kind, "errno": 5, "once": once} for kind in kinds]
            rules = [rule | {"sector": sector} for rule in rules for sector in sectors] or rules
            faulty = {"driver": "blkdebug", "image": "disk", "inject-error": rules}
            self._tell("blockdev-add", **faulty, **{"node-name": lower, "discard": "unmap"})
        # Without "unmap" a hole that is punched would keep what it held.
        top = {"driver": "raw", "node-name": "top", "file": lower, "discard": "unmap"}
        self._tell("blockdev-reopen", options=[top])

    @contextmanager
    def hanging(self) -> Iterator[None]:
        """Neither answer nor fail in the block."""
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def _tell(self, command: str, **arguments: Any) -> None:
        line = json.dumps({"execute": command, "arguments": arguments}) + "\n"
        self._socket.sendall(line.encode())
        while "return" not in (answer := self._answer()):
            assert "error" not in answer, f"{line}: {answer}"

    def _answer(self) -> dict[str, Any]:
        while b"\n" not in self._received:
            piece = self._socket.recv(1 << 16)
            assert piece, "qemu-storage-daemon has ended"
            self._received += piece
        line, _, self._received = self._received.partition(b"\n")
        answer: dict[str, Any] = json.loads(line)
        return answer

    def end(self) -> None:
        """Take it away; nobody uses it any more."""
        self._socket.close()
        self._process.terminate()
        try:
            self._process.wait(DEADLINE_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait(DEADLINE_S)
        if is_mounted(self.path):
            unmount_lazily(self.path)


class FailingDisk:
    """A file system of its own at `path`, and below it a block layer that fails as told.

    Args:
        directory: is made, for all that belongs to it.
        kind: "ext4" or "xfs".
    """

    def __init__(self, directory: Path, kind: str, size: str = "1G") -> None:
        self.path = directory / "mounted"
        self.path.mkdir(parents=True)
        self._layer = BlockLayer(directory, size)
        self.fail = self._layer.fail
        self.hanging = self._layer.hanging
        try:
            run(f"mkfs.{kind}", "-q", self._layer.path)
            self.mount()
        except BaseException:
            self.destroy()
            raise

    def mount(self) -> None:
        """Mount it on a loop device that goes with the last mount of it."""
        loop = run("losetup", "--find", "--show", self._layer.path).strip()
        try:
            run("mount", loop, self.path)
        finally:
            run("losetup", "--detach", loop)

    def unmount(self) -> None:
        """Take the file system away; whoever used it has ended, or ends soon."""

        def unmounted() -> bool:
            run("umount", self.path, check=False)
            return not is_mounted(self.path)

        wait_for(unmounted, DEADLINE_S, f"{self.path} to be free")

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Have every change of a file wait in the block; what is in memory can be read."""
        run("fsfreeze", "--freeze", self.path)
        try:
            yield
        finally:
            run("fsfreeze", "--unfreeze", self.path)

    def forget(self) -> None:
        """Have everything that is not dirty read from below the next time."""
        files = (path for path in self.path.rglob("*") if path.is_file())
        for path in (*files, self._layer.path):
            # A running daemon renames its temporary files.
            with suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def destroy(self) -> None:
        """Take everything away, whatever state it is in."""
        try:
            self.fail()  # Nothing from here on: a file system that can write goes sooner.
            if is_mounted(self.path):
                self.unmount()
        except (AssertionError, OSError, StartError, ValueError):
            unmount_lazily(self.path)
        finally:
            self._layer.end()
