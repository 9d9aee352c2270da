"""Loop devices over the files of the mount. The kernel has all their state.

Always holds:
- The lock belongs to the open file that the device has. So it lasts exactly as long as the device,
  with or without the driver.

Source: loop(4), linux/loop.h, and fcntl(2) for open file description locks.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

_CLR_FD, _GET_STATUS, _SET_CAPACITY, _CONFIGURE, _GET_FREE = 0x4C01, 0x4C05, 0x4C07, 0x4C0A, 0x4C82
_DIRECT_IO = 16
_CONFIG = struct.Struct("=II52xI240x")
"""struct loop_config: descriptor, block size, and the flags of its loop_info64."""
_STATUS = struct.Struct("=8xQ8xQQ192x")
"""struct loop_info64: the file's inode, and offset and size if the device has only a part of it."""
_WRITE_LOCK = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
_SYSFS = Path("/sys/block")
SECTOR_BYTES = 512
ATTACH_TRIES = 100
DETACH_S = 10.0
"""udev and others open a device for a moment, which postpones its end."""
POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class LoopDevice:
    """A device, for as long as it has this file."""

    name: str
    file: str

    @property
    def path(self) -> Path:
        """Its node in /dev."""
        return Path("/dev", self.name)

    @property
    def size(self) -> int:
        """In bytes."""
        return int((_SYSFS / self.name / "size").read_text()) * SECTOR_BYTES

    @property
    def is_attached(self) -> bool:
        """Whether it still has its file: the name is given to the next device."""
        return _file_of(self.name) == self.file

    @contextmanager
    def _opened(self, flags: int) -> Iterator[int]:
        """Open it, which keeps it from ending. Raises OSError: ENXIO if it has ended."""
        with _closing(os.open(self.path, flags)) as descriptor:
            if not self.is_attached:
                raise OSError(errno.ENXIO, f"{self.path} no longer has {self.file}")
            yield descriptor

    @contextmanager
    def claimed(self) -> Iterator[int]:
        """Yield a descriptor for child processes to inherit, once no earlier child has one.

        The mkfs of a killed driver may still be running.
        """
        with self._opened(os.O_RDWR) as descriptor:
            fcntl.fcntl(descriptor, fcntl.F_OFD_SETLKW, _WRITE_LOCK)
            yield descriptor

    def is_usable(self) -> bool:
        """Return False if its file has lost the disk (I6) or the mount, or it is about to end."""
        try:
            # O_DIRECT needs aligned memory, and keeps the page cache from answering.
            with self._opened(os.O_RDONLY | os.O_DIRECT) as device, mmap.mmap(-1, 4096) as page:
                os.preadv(device, [page], 0)
                return (_SYSFS / self.name / "loop/autoclear").read_text().strip() == "0"
        except OSError as error:
            if error.errno not in (errno.EIO, errno.ENXIO, errno.ENOSPC):
                raise
            return False

    def shows(self, inode: int) -> bool:
        """Return whether it has all of that file: the name may have gone to another disk."""
        with self._opened(os.O_RDONLY) as descriptor:
            status = fcntl.ioctl(descriptor, _GET_STATUS, bytes(_STATUS.size))
        return _STATUS.unpack(status) == (inode, 0, 0)

    def follow_size(self) -> None:
        """Give it the size that the kernel last saw its file have."""
        with self._opened(os.O_RDWR) as descriptor:
            fcntl.ioctl(descriptor, _SET_CAPACITY)

    def detach(self) -> bool:
        """End it. False: a program has it open, and it ends when that closes it."""
        try:
            with self._opened(os.O_RDONLY) as descriptor:
                fcntl.ioctl(descriptor, _CLR_FD)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
        end = time.monotonic() + DETACH_S
        while self.is_attached and time.monotonic() < end:
            time.sleep(POLL_S)
        return not self.is_attached


@contextmanager
def _closing(descriptor: int) -> Iterator[int]:
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _file_of(name: str) -> str:
    # Not LOOP_GET_STATUS: that waits for the file system of every device that it is asked about.
    with suppress(OSError):
        text = os.fsdecode((_SYSFS / name / "loop/backing_file").read_bytes())
        return text.removesuffix("\n").removesuffix(" (deleted)")
    return ""


def find(mountpoint: Path, name: str) -> list[LoopDevice]:
    """Return the devices of a disk, without touching the mount."""
    # The second is how the kernel names a file of a mount that was removed by force.
    files = (str(mountpoint / name), f"/{name}")
    devices = (LoopDevice(path.name, _file_of(path.name)) for path in _SYSFS.glob("loop*"))
    return [device for device in devices if device.file in files]


def attach(file: Path, inode: int, *, lock: bool) -> LoopDevice:
    """Make a device for a file; with `lock`, no other host can write to it meanwhile.

    Raises:
        BlockingIOError: it is locked, here or on another host.
        OSError: ESTALE if the file does not have that inode.
    """
    with _closing(os.open(file, os.O_RDWR | os.O_DIRECT | os.O_NOFOLLOW)) as backing:
        if os.fstat(backing).st_ino != inode:
            raise OSError(errno.ESTALE, f"{file} is another disk: is that the cluster's mount?")
        if lock:
            fcntl.fcntl(backing, fcntl.F_OFD_SETLK, _WRITE_LOCK)
        config = _CONFIG.pack(backing, SECTOR_BYTES, _DIRECT_IO)
        for _ in range(ATTACH_TRIES):
            with _closing(os.open("/dev/loop-control", os.O_RDWR)) as control:
                name = f"loop{fcntl.ioctl(control, _GET_FREE)}"
            try:
                with _closing(os.open(f"/dev/{name}", os.O_RDWR)) as device:
                    fcntl.ioctl(device, _CONFIGURE, config)
                    return LoopDevice(name, _file_of(name))
            except OSError as error:
                # Another program was faster, or is just removing the device.
                if error.errno not in (errno.EBUSY, errno.ENXIO):
                    raise
            time.sleep(POLL_S)
    raise OSError(errno.EBUSY, "no loop device is free")
