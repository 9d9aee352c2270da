"""One running QEMU: lists, attaches, changes and detaches its disks through its monitor.

Always holds:
- QEMU itself remembers what is attached, so a restarted service loses nothing. A block node is
  named after the volume's id, and its device after that id plus the device name (`/` as `_`).
- A block node of ours without a device is left over from an interrupted attach or detach. It keeps
  the volume in use, so each poll removes it.
"""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import trio

from ebs.api_errors import ApiError, invalid
from sheepfs.admin.hypervisor.qmp import Monitor, QemuError
from sheepfs.core.ebs_ids import VOLUME, VOLUME_LENGTH, is_id
from sheepfs.core.errors import UsageError

_CONTROLLER = "child<virtio-scsi-"
ADD_CONTROLLER = "-device virtio-scsi-pci,id=sheepfs"
_PART = "/virtio-backend"
"""QEMU reports this child of a virtio-blk device. Limits go to the child, unplugs to the parent."""
MIB = 1 << 20


class Drive(NamedTuple):
    """A disk as QEMU reports it.

    Attributes:
        qdev: name or path of the device in QEMU.
        node: name of its block node.
        device: the name it was attached under, such as `/dev/sdf`; otherwise QEMU's name for it.
        size: in bytes, as the guest sees it.
    """

    qdev: str
    node: str
    device: str
    file: str
    size: int


class AttachedDisk(NamedTuple):
    """A drive whose file is a VDI.

    Attributes:
        since: when it was first seen, in seconds since 1970.
        limits: IOPS and MiB/s set by this service, 0 for unlimited; None: not looked up yet.
    """

    drive: Drive
    since: float
    limits: tuple[int, int] | None = None


def name_with(volume: str, device: str) -> str:
    """Return the name by which QEMU remembers a volume's id and its device."""
    return volume + device.replace("/", "_")


def device_in(name: str) -> str:
    """Return the device in a name built by `name_with`; empty for other names."""
    volume, device = name[:VOLUME_LENGTH], name[VOLUME_LENGTH:]
    return device.replace("_", "/") if is_id(volume, VOLUME) else ""


def drives(blocks: Sequence[Mapping[str, Any]]) -> Iterator[Drive]:
    """Yield the disks in an answer to `query-block`; without empty ones."""
    for block in blocks:
        inserted, qdev = block.get("inserted"), block.get("qdev")
        if not inserted or not qdev:
            continue
        node = inserted.get("node-name", "")
        device = device_in(qdev) or block["device"] or qdev.removesuffix(_PART).rpartition("/")[2]
        size = inserted["image"]["virtual-size"]
        yield Drive(qdev, node, device, inserted["file"], size)


async def disks_of(
    there: Iterable[Drive],
    known: Mapping[int, AttachedDisk],
    find: Callable[[str], Awaitable[int]],
    *,
    is_same_run: bool = True,
) -> dict[int, AttachedDisk]:
    """Return the drives that are VDIs, by their numbers.

    Args:
        known: the previous poll's result. A drive keeps its VDI even if the file is renamed or
            deleted.
        find: returns a file's VDI number, or 0.
        is_same_run: the machine has kept running since that poll. Otherwise it reopens the file,
            which may be another VDI by now.
    """
    before = {(disk.drive.qdev, disk.drive.file): vdi for vdi, disk in known.items()}
    disks = {}
    for drive in there:
        old = before.get((drive.qdev, drive.file), 0)
        vdi = old if old and is_same_run else await find(drive.file) or old
        if vdi:
            disk = known[vdi] if vdi == old else AttachedDisk(drive, time.time())
            disks[vdi] = disk._replace(drive=drive)
    return disks


async def check_file(file: Path, vdi: int, find: Callable[[str], Awaitable[int]]) -> None:
    """Refuse a file that is not this VDI: it was renamed just now (ApiError)."""
    if await find(str(file)) != vdi:
        raise ApiError("Unavailable", f"{file} is not the volume, or cannot be read now: try again")


def ident_of(uuid: str) -> str:
    """Return a virtual machine's instance id."""
    return f"i-{uuid.replace('-', '')[:17]}"


def check_device(device: str) -> None:
    """Refuse a device's name that QEMU could not keep (ApiError)."""
    if not re.fullmatch(r"[A-Za-z0-9/.-]{1,64}", device):
        raise invalid(f"Value ({device[:200]}) for parameter device is invalid: use /dev/sdf")


def state_of(status: str) -> str:
    """Return Amazon's word for a state of QEMU (`query-status`); empty: it runs elsewhere."""
    if status in ("inmigrate", "postmigrate"):
        return ""
    if status == "prelaunch":
        return "pending"
    return "running" if status == "running" else "stopped"


class QemuMachine:
    """A virtual machine.

    Args:
        find: returns a file's VDI number, or 0.

    Attributes:
        state: as Amazon calls it; empty: it runs on the other host of a migration.
        disks: those that are VDIs, by their numbers.
        is_silent: it does not answer any more; the rest is as it was last seen.
    """

    def __init__(self, monitor: Monitor, find: Callable[[str], Awaitable[int]]) -> None:
        self._monitor = monitor
        self._find = find
        self._lock = trio.Lock()
        self.uuid = ""
        self.name = ""
        self.state = "pending"
        self.disks: Mapping[int, AttachedDisk] = {}
        self.is_silent = False

    @property
    def ident(self) -> str:
        """The id that clients know."""
        return ident_of(self.uuid)

    async def start(self, path: Path) -> None:
        """Query its identity and disks. Raises MonitorError, or UsageError if it has no UUID."""
        self.uuid = (await self._monitor.execute("query-uuid"))["UUID"]
        if not self.uuid.strip("0-"):
            raise UsageError(f"the QEMU of {path} has no id: start it with -uuid $(uuidgen)")
        self.name = (await self._monitor.execute("query-name")).get("name", "")
        await self.look()

    async def look(self) -> None:
        """Refresh its state and disks. Raises MonitorError."""
        async with self._lock:
            await self._look()

    async def _look(self) -> None:
        self.state = state_of((await self._monitor.execute("query-status"))["status"])
        there = list(drives(await self._monitor.execute("query-block")))
        self.disks = await disks_of(there, self.disks, self._find)
        nodes = {drive.node for drive in there}
        for node in await self._monitor.execute("query-named-block-nodes", {"flat": True}):
            name = node.get("node-name", "")
            if is_id(name, VOLUME) and name not in nodes:
                with suppress(QemuError):  # A block job may still use it.
                    await self._monitor.execute("blockdev-del", {"node-name": name})

    async def attach(self, vdi: int, volume: str, device: str, file: Path) -> None:
        """Plug in a disk: `file`, which is this VDI, under the id of its volume.

        Raises:
            ApiError: it is in use, or there is no place for it.
            MonitorError: the outcome is unknown.
        """
        async with self._lock:
            await check_file(file, vdi, self._find)
            controller = await self._controller()
            direct = {"direct": True}
            protocol = {
                "driver": "file", "filename": str(file), "aio": "threads", "discard": "unmap",
                "cache": direct,
            }  # fmt: skip
            node = {
                "driver": "raw", "node-name": volume, "file": protocol, "discard": "unmap",
                "cache": direct,
            }  # fmt: skip
            disk = {
                "driver": "scsi-hd", "id": name_with(volume, device), "drive": volume,
                "bus": f"{controller}.0", "serial": volume.replace("-", ""),
            }  # fmt: skip
            try:
                await self._monitor.execute("blockdev-add", node)
                await self._monitor.execute("device_add", disk)
            except QemuError as error:
                is_used = re.search('"write" lock|Duplicate', str(error))
                code = "VolumeInUse" if is_used else "UnsupportedOperation"
                raise ApiError(code, f"QEMU cannot attach {volume}: {error}") from error
            finally:
                await self._look()

    async def _controller(self) -> str:
        """Return the name of a virtio-scsi controller. Raises ApiError: there is none."""
        found = await self._monitor.execute("qom-list", {"path": "/machine/peripheral"})
        for each in found:
            if each["type"].startswith(_CONTROLLER):
                return str(each["name"])
        raise ApiError(
            "UnsupportedOperation",
            f"{self.name or self.ident} has no virtio-scsi controller with an id: start QEMU with"
            f" {ADD_CONTROLLER}",
        )

    async def detach(self, vdi: int) -> None:
        """Unplug a disk; the guest may take a while to release it.

        Raises:
            ApiError: the disk cannot be unplugged.
            MonitorError: the outcome is unknown.
        """
        async with self._lock:
            if vdi not in self.disks:
                return
            whole = self.disks[vdi].drive.qdev.removesuffix(_PART)
            try:
                await self._monitor.execute("device_del", {"id": whole})
            except QemuError as error:
                raise ApiError("IncorrectState", f"QEMU cannot detach it: {error}") from error
            await self._monitor.event("DEVICE_DELETED", whole)
            await self._look()

    async def grow(self, vdi: int, size: int) -> None:
        """Notify the guest that a disk has grown to `size` bytes. Raises SheepError."""
        async with self._lock:
            disk = self.disks.get(vdi)
            # Never pass a smaller size: QEMU would truncate the disk.
            if disk and disk.drive.size < size:
                where = {"node-name": disk.drive.node, "size": size}
                await self._monitor.execute("block_resize", where)
                await self._look()

    async def limit(self, vdi: int, iops: int, throughput: int) -> None:
        """Limit a disk's IOPS and MiB/s; 0 means unlimited. Raises SheepError.

        A disk that this service never limited keeps the limits that its user set.
        """
        async with self._lock:
            disk = self.disks.get(vdi)
            if disk is None:
                return
            if (iops, throughput) != (disk.limits or (0, 0)):
                none = dict.fromkeys(("bps_rd", "bps_wr", "iops_rd", "iops_wr"), 0)
                limits = {"id": disk.drive.qdev, "iops": iops, "bps": throughput * MIB, **none}
                await self._monitor.execute("block_set_io_throttle", limits)
            self.disks = {**self.disks, vdi: disk._replace(limits=(iops, throughput))}
