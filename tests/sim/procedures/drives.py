"""A host's block devices and mounts, and the programs for them.

A device is a sparse file that has only a mark of its format. Its file system is a real directory,
which is moved to the mount point. A second mount of it is a symbolic link. Nothing is ever lost for
want of a sync, because no host loses power here.
"""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

from sheepfs.runtime.mountinfo import Mount
from sheephost.machine import config_files
from sim.procedures.programs import ExitError, NotSimulatedError, parse

if TYPE_CHECKING:
    from sim.procedures.cryptsetup import Header
    from sim.procedures.host import SimMachine

SIZE_BYTES = 96 << 20


@dataclass(eq=False)
class FileSystem:
    """`directory` is where its files are at the moment."""

    label: str
    directory: Path
    uuid: str = field(default_factory=lambda: str(uuid4()))


@dataclass(eq=False)
class Device:
    """A drive, or the mapping that shows the drive `below` decrypted."""

    path: Path
    number: int
    below: Device | None = None
    header: Header | None = None
    file_system: FileSystem | None = None

    @property
    def content(self) -> Device | Header:
        """What keeps its file system. That of a mapping is lost with the header."""
        return self.below.header if self.below else self

    @property
    def stored(self) -> FileSystem | None:
        """The file system on a drive, encrypted or not."""
        return (self.header or self).file_system

    def erase(self, mark: bytes) -> None:
        """Destroy all that it has, and begin another format."""
        if old := (self.content if self.below else self.header or self).file_system:
            shutil.rmtree(old.directory)
        self.header = self.content.file_system = None
        with self.path.open("r+b") as file:
            file.write(mark)


class Drives:
    """See the module."""

    def __init__(self, machine: SimMachine, shelf: Path) -> None:
        """`shelf` has the file systems that are not mounted, and what the mounted ones hide."""
        self._machine, self._shelf = machine, shelf
        self.devices: dict[Path, Device] = {}
        self.mounted: dict[Path, Device] = {}
        self._hidden: dict[Path, Path] = {}

    def plug_in(self, name: str) -> Device:
        """Add a blank drive."""
        path = self._machine.add_device(name, SIZE_BYTES)
        self.devices[path] = Device(path, os.makedev(8, 16 * len(self._machine.devices)))
        return self.devices[path]

    def at(self, path: str | Path) -> Device:
        """Return the device with a name. Raises ExitError."""
        if Path(path) not in self.devices:
            raise ExitError(f"{path}: no such device")
        return self.devices[Path(path)]

    def mapping_of(self, device: Device) -> Device | None:
        return next((each for each in self.devices.values() if each.below is device), None)

    def is_busy(self, device: Device) -> bool:
        return device in self.mounted.values() or bool(self.mapping_of(device))

    def table(self) -> list[Mount]:
        return [
            Mount(path, device.number, "/", "ext4", False, str(device.path))
            for path, device in self.mounted.items()
        ]

    # The programs.

    def wipefs(self, arguments: list[str]) -> str:
        (path,), _ = parse(arguments, "--noheadings --output:")
        device = self.at(path)
        if device.header:
            return f"crypto_LUKS {device.header.label}\n" * 2
        return f"ext4 {found.label}\n" if (found := device.content.file_system) else ""

    def blkid(self, arguments: list[str]) -> str:
        (path,), _ = parse(arguments, "-s: -o:")
        if not (uuid := self._uuid(self.at(path))):
            raise ExitError("", 2)
        return f"{uuid}\n"

    def findfs(self, arguments: list[str]) -> str:
        (source,), _ = parse(arguments, "")
        if not source.startswith("UUID="):
            return f"{self.at(source).path}\n"
        for device in self.devices.values():
            if source == f"UUID={self._uuid(device)}":
                return f"{device.path}\n"
        raise ExitError(f"unable to resolve '{source}'")

    def partx(self, arguments: list[str]) -> str:
        raise ExitError("failed to read partition table")

    def mkfs(self, arguments: list[str]) -> str:
        (path,), options = parse(arguments, "-q -F -m: -L:")
        if self.is_busy(device := self.at(path)):
            raise ExitError(f"{path} is apparently in use by the system")
        device.erase(b"ext4")
        made = FileSystem(options["-L"], self._place_on_shelf())
        (made.directory / "lost+found").mkdir(parents=True)
        device.content.file_system = made
        return ""

    def mount(self, arguments: list[str]) -> str:
        (*sources, target), options = parse(arguments, "-o:")
        rows = config_files.rows(self._machine.fstab)
        if not (sources := sources or [row[0] for row in rows if row[1] == target]):
            raise ExitError(f"{target}: can't find in /etc/fstab")
        device, path = self.at(self.findfs(sources[:1]).strip()), Path(target)
        if not (path.is_dir() and device.content.file_system):
            raise ExitError(f"{target}: no mount point, or wrong fs type", 32)
        if self.mounted.get(path) is device:
            raise ExitError(f"{target}: already mounted", 32)
        if path in self.mounted:
            raise NotSimulatedError(f"a mount over another, at {target}")
        if options.get("-o") == "ro" and any(
            each is device and not self._is_temporary(at) for at, each in self.mounted.items()
        ):
            raise ExitError(f"{target}: already mounted for writing", 32)
        self._arrange({**self.mounted, path: device})
        return ""

    def umount(self, arguments: list[str]) -> str:
        (target,), _ = parse(arguments, "--lazy --no-canonicalize")
        if Path(target) not in self.mounted:
            raise ExitError(f"{target}: not mounted", 32)
        self._arrange({at: each for at, each in self.mounted.items() if at != Path(target)})
        return ""

    def _uuid(self, device: Device) -> str:
        found = device.header or device.content.file_system
        return found.uuid if found else ""

    def _is_temporary(self, path: Path) -> bool:
        return str(path).startswith(str(self._machine.temporary_mounts))

    def _place_on_shelf(self) -> Path:
        self._shelf.mkdir(parents=True, exist_ok=True)
        return self._shelf / uuid4().hex

    def _arrange(self, wanted: dict[Path, Device]) -> None:
        """Take all mounts away, and make these."""
        for path, device in self.mounted.items():
            if path.is_symlink():
                path.unlink()
            else:
                device.content.file_system.directory = path.rename(self._place_on_shelf())
            self._hidden.pop(path).rename(path)
        self.mounted = wanted
        for path in sorted(wanted, key=self._is_temporary):
            self._hidden[path] = path.rename(self._place_on_shelf())
            file_system = wanted[path].content.file_system
            if file_system.directory.parent == self._shelf:
                file_system.directory = file_system.directory.rename(path)
            else:
                path.symlink_to(file_system.directory)
