"""Clusters that lose power: their disks forget whatever no cache flush has covered."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import struct
import subprocess
from collections.abc import Sequence
from pathlib import Path

from e2e.mounted_cluster import Mounted, QuickCluster
from e2e.volatile_device import Receipts, VolatileDevice
from sheepctl.quickstart.local_cluster import is_mounted, unmount_lazily
from sheepctl.quickstart.processes import wait_for

HEALTHY_S = 180.0
"""For nodes to start, replay their logs and catch up, all at once, on a machine that is busy."""
_SHUTDOWN = 0x8004587D
"""_IOR('X', 125, u32), of ext4 and XFS."""
_WITHOUT_LOG_FLUSH = 2


def missing(kind: str) -> str:
    """Return what such a disk needs and is not there."""
    if os.geteuid() != 0:
        return "needs root to mount"
    if not Path("/dev/loop-control").exists():
        return "needs loop devices"
    if not Path("/dev/fuse").exists():
        return "needs FUSE"
    return "" if shutil.which(f"mkfs.{kind}") else f"needs mkfs.{kind}"


class LosableDisk:
    """A file system of its own at `path`, on a device with a volatile write cache.

    Args:
        kind: "ext4" or "xfs".
        options: for mkfs.
        is_watched: keep `receipts`.

    Attributes:
        receipts: what the device has made durable; None unless it `is_watched`.
    """

    def __init__(
        self, image: Path, path: Path, kind: str, size: str = "1G", options: Sequence[str] = (),
        *, is_watched: bool = False,
    ) -> None:  # fmt: skip
        self.path = path
        self.receipts = Receipts(image.with_suffix(".receipts")) if is_watched else None
        self._image = image
        self._options = ("-o", "nouuid") if kind == "xfs" else ()
        _run("truncate", "-s", size, image)
        _run(f"mkfs.{kind}", "-q", *options, image)
        path.mkdir(parents=True)
        self.mount()

    def mount(self) -> None:
        """Bring the power back: the file system replays its log.

        On a loop device of its own each time: another mount namespace that was made meanwhile
        may keep the one without power, and `mount -o loop` would give just that again.
        """
        self._device = VolatileDevice(self._image, self.receipts.path if self.receipts else None)
        loop = self._device.path
        try:
            _run("mount", *self._options, loop, self.path)
        finally:
            # It goes with the last mount of it.
            _run("losetup", "--detach", loop)

    def hang(self) -> None:
        """Let every request to the device wait, until `resume`."""
        self._device.hang()

    def resume(self) -> None:
        """Have the device answer again."""
        self._device.resume()

    def cut(self) -> None:
        """Cut the power: the cache is lost, and nothing reaches the disk from here on."""
        fd = os.open(self.path, os.O_RDONLY)
        try:
            # The device first: shutting a file system down may flush the cache.
            self._device.cut()
            fcntl.ioctl(fd, _SHUTDOWN, struct.pack("I", _WITHOUT_LOG_FLUSH))
        finally:
            os.close(fd)

    def unmount(self) -> None:
        """Take it away; whoever used it has ended, and what it had under way ends soon."""
        wait_for(lambda: _succeeds("umount", self.path), 30, f"{self.path} to be free")
        self._device.cut()


class Powered:
    """A mounted cluster whose nodes have disks of their own. The arguments are `LosableDisk`'s."""

    def __init__(self, directory: Path, kind: str, *, is_watched: bool = False) -> None:
        cluster = QuickCluster(directory / "data")
        cluster.directory.mkdir(parents=True)
        self.disks = {}
        for number in cluster.nodes:
            image, path = directory / f"{number}.img", directory / f"disk{number}"
            disk = LosableDisk(image, path, kind, is_watched=is_watched)
            (disk.path / "data").mkdir()
            cluster.node_directory(number).symlink_to(disk.path / "data")
            self.disks[number] = disk
        self.mounted = Mounted(cluster, directory / "mnt")

    def start(self) -> None:
        """Start everything; nodes may come and go as often as power is cut."""
        self.mounted.start()
        self.mounted.cluster.sheepctl("node", "patience", "--longest", "0")

    def cut(self, *numbers: int) -> None:
        """Cut the power of these nodes, and bring it back."""
        for number in numbers:
            self.disks[number].cut()
        for number in numbers:
            self.mounted.cluster.nodes[number].kill()
        for number in numbers:
            self.disks[number].unmount()
            self.disks[number].mount()
            self.mounted.cluster.start_node(number, wait=False)
        self.mounted.wait_healthy(HEALTHY_S)

    def cut_all(self, user: subprocess.Popen[bytes], *, etcd: bool) -> None:
        """Cut the power of the whole site, and bring it back; `user` stays dead.

        Args:
            user: a program that has files of the mount open.
            etcd: whether etcd is killed as well.
        """
        cluster = self.mounted.cluster
        for disk in self.disks.values():
            disk.cut()
        user.kill()
        dying = [process for process in cluster.processes() if etcd or process is not cluster.etcd]
        for process in dying:
            process.signal(signal.SIGKILL)
        for process in dying:
            process.kill()
        # The host is gone, and its mounts with it: nobody answers what `user` still waits for.
        unmount_lazily(self.mounted.path)
        user.wait(30)
        for disk in self.disks.values():
            disk.unmount()
            disk.mount()
        cluster.start()
        cluster.mount(self.mounted.path)
        self.mounted.wait_healthy(HEALTHY_S)

    def destroy(self) -> None:
        """Take everything away."""
        self.mounted.cluster.destroy()
        for disk in self.disks.values():
            if is_mounted(disk.path):
                disk.unmount()


def _succeeds(*argv: str | Path) -> bool:
    words = [str(word) for word in argv]
    return not subprocess.run(words, capture_output=True, check=False).returncode


def _run(*argv: str | Path) -> str:
    """Run a program; give what it prints."""
    words = [str(word) for word in argv]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words}: {done.stderr}"
    return done.stdout
