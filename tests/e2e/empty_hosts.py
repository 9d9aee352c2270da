"""Booted hosts that have the packages and empty drives, and are in no cluster yet.

Host N is at 10.0.0.N, and at 10.1.0.N in a second network. Its drives are loop devices, which it
sees as /dev/sdb, /dev/sdc and /dev/sdd.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import struct
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from e2e.debian_hosts import Layer, System
from e2e.mounted_cluster import run
from e2e.partition import Hosts
from harness.scratch import SCRATCH

STORAGE_NETWORK = "10.1.0.0/24"
DRIVES = ("sdb", "sdc", "sdd")
DRIVE_BYTES = 2 << 30
_SHUT_DOWN, _WITHOUT_FLUSH = 0x8004587D, 2
"""EXT4_IOC_SHUTDOWN: from then on, the file system answers with EIO."""
# A container has no udev, and its systemd ignores the devices in fstab. This unit does both jobs.
_UNIT = """
[Unit]
DefaultDependencies=no
Before=local-fs.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'cp -a /root/drives/* /dev; blkid /dev/sd?; mount -a'
"""


class Site:
    """The hosts, by name in `systems`. They are off at first."""

    def __init__(self, trees: Sequence[Path], names: Sequence[str], cleanup: ExitStack) -> None:
        self._trees, self._cleanup = trees, cleanup
        self._directory = Path(SCRATCH, f"sheepfs-empty-hosts-{os.getpid()}")
        self._directory.mkdir()
        cleanup.callback(shutil.rmtree, self._directory, ignore_errors=True)
        self.network = Hosts(names, "10.0.0")
        cleanup.callback(self.network.remove)
        self.network.make()
        self._drives = {name: {d: self._loop(f"{name}-{d}") for d in DRIVES} for name in names}
        self._installations = 0
        self.systems: dict[str, System] = {}
        for number, name in enumerate(names, 1):
            self.install(name).give_address(f"10.1.0.{number}/24")

    def install(self, name: str) -> System:
        """Give a host a fresh system, which is off. Its drives keep their content."""
        if name in self.systems:
            self.systems[name].switch_off()
        self._installations += 1
        layer = Layer(self._directory / f"system{self._installations}", *self._trees)
        self._cleanup.callback(layer.remove)
        (layer.root / "root/drives").mkdir()
        for drive, device in self._drives[name].items():
            os.mknod(layer.root / "root/drives" / drive, device.st_mode, device.st_rdev)
        units = layer.root / "etc/systemd/system"
        (units / "drives.service").write_text(_UNIT)
        (units / "local-fs.target.wants").mkdir(exist_ok=True)
        (units / "local-fs.target.wants/drives.service").symlink_to("../drives.service")
        system = self.systems[name] = System(name, layer.root, self.network.network(name), None)
        self._cleanup.callback(system.switch_off)
        return system

    def move_drives(self, source: str, target: str) -> System:
        """Switch a host off for good, and put its drives into another with a fresh system."""
        self.systems[source].switch_off()
        self._drives[target] = self._drives.pop(source)
        return self.install(target)

    def break_drive(self, name: str, drive: str) -> None:
        """Have a mounted drive fail every request, and vanish from its host for good."""
        system = self.systems[name]
        place = system.type(f"findmnt --noheadings --output TARGET /dev/{drive}").strip()
        assert system.path(place).stat().st_dev == self._drives[name].pop(drive).st_rdev
        fd = os.open(system.path(place), os.O_RDONLY)
        try:
            fcntl.ioctl(fd, _SHUT_DOWN, struct.pack("I", _WITHOUT_FLUSH))
        finally:
            os.close(fd)
        system.type(f"rm /dev/{drive} /root/drives/{drive}")

    def _loop(self, name: str) -> os.stat_result:
        image = self._directory / f"{name}.img"
        with image.open("wb") as file:
            file.truncate(DRIVE_BYTES)
        device = run("losetup", "--find", "--show", image).strip()
        self._cleanup.callback(run, "losetup", "--detach", device)
        return os.stat(device)


@contextmanager
def empty_hosts(trees: Sequence[Path], names: Sequence[str]) -> Iterator[Site]:
    """Give hosts for the time of the block. `trees` is from `three_hosts.installed`."""
    with ExitStack() as cleanup:
        yield Site(trees, names, cleanup)
