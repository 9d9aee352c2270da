"""The Node service: volumes as loop devices and mounts of this host.

Always holds:
- Each call reads the kernel's devices and mounts, and does what is missing. Its only state of its
  own is the file `RESTAGING`.
- No pod is given a volume that has failed: it is staged anew, once no other pod has it.
- A volume is marked as used before anybody can write to it, and is never formatted after that.
- A device is not detached while it is mounted: its name would soon be that of another volume.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from grpc import StatusCode

from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.disks import vdis
from sheepfs.admin.platforms import platform_volumes
from sheepfs.core.errors import SheepError, UsageError
from sheepfs_csi import filesystems, loop_devices, mount_table
from sheepfs_csi.arguments import Access, absolute_path, access_of, require, size_range
from sheepfs_csi.backend import Backend, InFlight
from sheepfs_csi.identity import require_mount
from sheepfs_csi.loop_devices import LoopDevice
from sheepfs_csi.messages import UNIT_BYTES, UNIT_INODES, Message, NodeCapability, Reply
from sheepfs_csi.mount_table import Mount
from sheepfs_csi.status import CallError
from sheepfs_csi.volume_ids import volume_name

log = logging.getLogger(__name__)

STAGED = "volume"
"""The mount's name in the staging directory, which is kubelet's; see `mount_table.remove`."""
RESTAGING = "restaging"
"""A file beside it: kubelet takes the volume for staged, though it may be unmounted for repair."""
VISIBLE_S = 30.0
"""The mount caches names and sizes for a second or two."""
POLL_S = 0.1


class Node:
    """Each public method is the call of that name."""

    def __init__(self, backend: Backend, mountpoint: Path) -> None:
        self._run = backend.run
        self._folder = backend.folder
        self._mountpoint = mountpoint
        self._in_flight = InFlight()

    def node_get_capabilities(self, request: Message) -> Reply:
        """Declare staging, statistics and growth."""
        return {"capabilities": [{"rpc": {"type": each}} for each in NodeCapability]}

    def node_get_info(self, request: Message) -> Reply:
        """Name this host. It has no topology: every host reaches every volume."""
        return {"node_id": socket.gethostname()}

    def node_stage_volume(self, request: Message) -> Reply:
        """Take a volume for this host, and mount its file system or its device."""
        require(request, "volume_id", "staging_target_path", "volume_capability")
        path, name = _staged_path(request), volume_name(self._folder, request.volume_id)
        access = _node_access(request)
        with self._in_flight.claim(name):
            self._ensure_staged(name, access, path)
        return {}

    def _ensure_staged(self, name: str, access: Access, path: Path) -> None:
        vdi = self._run(vdis.get, name)
        if access.shared and not platform_volumes.is_shared(vdi):
            raise _precondition(f"{name} was not created for ReadWriteMany")
        if mount_table.at(path) and not self._mounted(name, path):
            raise CallError(StatusCode.ALREADY_EXISTS, f"another volume is staged at {path}")
        devices = loop_devices.find(self._mountpoint, name)
        if any(_has_failed(device, access, path) for device in devices):
            log.warning("%s has failed on this host; it is staged anew", name)
            try:
                self._unstage(name, path)
            except CallError as error:
                advice = "end all pods that use it here"
                raise _precondition(f"{name} has failed on this host: {advice} ({error})") from None
            devices = []
        if devices and not devices[0].shows(vdi.id):
            raise _precondition(f"{devices[0].path} has another disk that was called {name}")
        device = devices[0] if devices else self._attach(vdi, access)
        try:
            if access.shared and not devices:
                self._take_from_dead_host(vdi.id)
            self._stage(vdi, device, access, path)
        except Exception:
            # kubelet does not unstage after a failure, and the lock would stay for ever.
            if not mount_table.at(path):
                with suppress(CallError):
                    self._unstage(name, path)
            raise

    def _attach(self, vdi: VdiInfo, access: Access) -> LoopDevice:
        file = self._visible_file(vdi)
        try:
            return loop_devices.attach(file, vdi.id, lock=not access.shared)
        except BlockingIOError:
            holder = self._run(vdis.get, vdi.id).held_by or "another program"
            raise _precondition(f"{vdi.name} is in use by {holder}") from None

    def _take_from_dead_host(self, vdi: int) -> None:
        """Free a shared volume after a failover, so that it can be snapshotted before any write.

        Call this once the file is open: the open waits for a restarted mount to hold its disks.
        """
        try:
            # A mount that has ended in order leaves its disks clean, and waits for a new process.
            if not self._run(vdis.get, vdi).record.clean:
                done = self._run(vdis.unlock, vdi, if_silent=True)
                if done.taken_from:
                    log.warning("%s was taken from the silent %s", done.name, done.taken_from)
        except SheepError as error:
            # The pod can start all the same: its first write takes the disk, too.
            log.warning("cannot check who holds disk %d: %s", vdi, error)

    def _visible_file(self, vdi: VdiInfo) -> Path:
        """Return a disk's file once the kernel knows it, and its present size."""
        require_mount(self._mountpoint)
        file = self._mountpoint / vdi.name

        def is_current() -> bool:
            with suppress(FileNotFoundError):
                status = file.stat()
                return status.st_ino == vdi.id and status.st_size >= vdi.size
            return False

        if not _becomes_true(is_current):
            raise CallError(StatusCode.UNAVAILABLE, f"the mount does not show {vdi.name} as it is")
        return file

    def _stage(self, vdi: VdiInfo, device: LoopDevice, access: Access, path: Path) -> None:
        with device.claimed() as claim:
            if staged := mount_table.at(path):
                if _filesystem_of(staged, device) != access.filesystem:
                    raise CallError(StatusCode.ALREADY_EXISTS, f"{vdi.name} is staged otherwise")
            else:
                mount_table.remove(path)
                self._prepare(vdi, device, claim, access, path)
                if access.filesystem:
                    filesystems.mount(
                        access.filesystem, device.path, claim, path, access.mount_flags
                    )
                else:
                    mount_table.bind(device.path, path)
            if access.filesystem and _is_writable(access):
                try:
                    # A clone may be larger than its source, and nobody asks to expand it.
                    filesystems.grow(access.filesystem, claim, path)
                except OSError as error:
                    log.warning("the file system of %s keeps its size: %s", vdi.name, error)

    def _prepare(
        self, vdi: VdiInfo, device: LoopDevice, claim: int, access: Access, path: Path
    ) -> None:
        if filesystem := access.filesystem:
            filesystems.require_mkfs(filesystem)
            os.fsync(claim)
            if self._run(platform_volumes.begin_formatting, vdi.id):
                log.info("formatting the new volume %s with %s", vdi.name, filesystem)
                filesystems.make(filesystem, device.path, claim)
            elif _is_writable(access) and not any(m.is_of(device.path) for m in mount_table.read()):
                filesystems.check(filesystem, device.path, claim, path)
        self._run(platform_volumes.mark_used, vdi.id)

    def node_unstage_volume(self, request: Message) -> Reply:
        """Let other hosts have a volume. The driver does not ask etcd for this."""
        require(request, "volume_id", "staging_target_path")
        path, name = _staged_path(request), volume_name(self._folder, request.volume_id)
        with self._in_flight.claim(name):
            self._unstage(name, path)
            path.with_name(RESTAGING).unlink(missing_ok=True)
        return {}

    def _unstage(self, name: str, path: Path) -> None:
        self._unmount(name, path)
        for device in loop_devices.find(self._mountpoint, name):
            if users := [mount.path for mount in mount_table.read() if mount.is_of(device.path)]:
                raise _precondition(f"{name} is still mounted at {users[0]}")
            if not device.detach():
                raise _precondition(f"a program still has {device.path} of {name} open")

    def _unmount(self, name: str, path: Path) -> None:
        if mount_table.at(path) and not self._mounted(name, path):
            raise _precondition(f"what is mounted at {path} is not {name}: was it renamed?")
        mount_table.remove(path)

    def _mounted(self, name: str, path: Path) -> tuple[Mount, LoopDevice] | None:
        """Return the mount at a path and its device, if they are of this volume."""
        if mount := mount_table.at(path):
            for device in loop_devices.find(self._mountpoint, name):
                if mount.is_of(device.path):
                    return mount, device
        return None

    def node_publish_volume(self, request: Message) -> Reply:
        """Show a staged volume to a pod."""
        require(request, "volume_id", "target_path", "volume_capability")
        target, access = absolute_path(request.target_path), _node_access(request)
        read_only = request.readonly or access.read_only
        if read_only and not access.filesystem:
            # A read-only mount of a device's node does not keep anybody from writing.
            raise _precondition("a block volume cannot be published read-only")
        if not request.staging_target_path:
            raise _precondition("staging_target_path is missing")
        path, name = _staged_path(request), volume_name(self._folder, request.volume_id)
        with self._in_flight.claim(name):
            if not mount_table.at(target):
                staged = self._working_mount(name, access, path)
                if _filesystem_of(*staged) != access.filesystem:
                    raise _precondition(f"{name} is staged otherwise")
                mount_table.bind(path, target, read_only=read_only)
                return {}
            # Also if the volume has failed: after an error kubelet might never unpublish it.
            published = self._mounted(name, target)
            if published and _filesystem_of(*published) != access.filesystem:
                raise _precondition(f"{name} is staged otherwise")
            if not published or published[0].read_only != (read_only or not _is_writable(access)):
                raise CallError(StatusCode.ALREADY_EXISTS, f"{target} is published otherwise")
        return {}

    def _working_mount(self, name: str, access: Access, path: Path) -> tuple[Mount, LoopDevice]:
        """Return a staged volume, which is staged anew if it has failed or was unmounted.

        kubelet stages only once while any pod of this host wants a volume, whatever fails later.
        """
        note = path.with_name(RESTAGING)
        found = self._mounted(name, path)
        if not found and (mount_table.at(path) or not (note.exists() or path.exists())):
            self._run(vdis.get, name)  # NOT_FOUND goes first.
            raise _precondition(f"{name} is not staged at {path}")
        if not found or _has_failed(found[1], access, path):
            note.touch()
            self._ensure_staged(name, access, path)
            found = self._mounted(name, path)
            if not found or _has_failed(found[1], access, path):
                raise _precondition(f"{name} has failed on this host again")
        note.unlink(missing_ok=True)
        return found

    def node_unpublish_volume(self, request: Message) -> Reply:
        """Take a volume from a pod."""
        require(request, "volume_id", "target_path")
        name = volume_name(self._folder, request.volume_id)
        with self._in_flight.claim(name):
            self._unmount(name, absolute_path(request.target_path))
        return {}

    def _in_use_at(self, name: str, text: str) -> tuple[Mount, LoopDevice]:
        """Find a volume at the path where it is published or staged (NOT_FOUND)."""
        with suppress(UsageError):
            path = absolute_path(text)
            if found := self._mounted(name, path) or self._mounted(name, path / STAGED):
                return found
        raise CallError(StatusCode.NOT_FOUND, f"{name} is not at {text}")

    def node_get_volume_stats(self, request: Message) -> Reply:
        """Return the bytes and inodes of a file system, or the size of a block volume."""
        require(request, "volume_id", "volume_path")
        name = volume_name(self._folder, request.volume_id)
        mount, device = self._in_use_at(name, request.volume_path)
        if not _filesystem_of(mount, device):
            return {"usage": [{"unit": UNIT_BYTES, "total": device.size}]}
        of = os.statvfs(mount.path)
        total, free, available = (n * of.f_frsize for n in (of.f_blocks, of.f_bfree, of.f_bavail))
        return {
            "usage": [
                _usage(UNIT_BYTES, total, free, available),
                _usage(UNIT_INODES, of.f_files, of.f_ffree, of.f_favail),
            ]
        }

    def node_expand_volume(self, request: Message) -> Reply:
        """Let the device and its file system follow a disk that has grown."""
        require(request, "volume_id", "volume_path")
        least, _ = size_range(request.capacity_range)
        name = volume_name(self._folder, request.volume_id)
        with self._in_flight.claim(name):
            mount, device = self._in_use_at(name, request.volume_path)
            vdi = self._run(vdis.get, name)
            if vdi.size < least:
                raise CallError(StatusCode.OUT_OF_RANGE, f"{name} has only {vdi.size} bytes")
            self._visible_file(vdi)
            device.follow_size()
            if filesystem := _filesystem_of(mount, device):
                # The pod's mount may be read-only.
                mounts = [mount, *(m for m in mount_table.read() if m.device == mount.device)]
                path = min(mounts, key=lambda each: each.read_only).path
                with device.claimed() as claim:
                    filesystems.grow(filesystem, claim, path)
            return {"capacity_bytes": device.size}


def _staged_path(request: Message) -> Path:
    return absolute_path(request.staging_target_path).resolve() / STAGED


def _node_access(request: Message) -> Access:
    """Read the capability; one that is complete but not supported has another code here."""
    capability = request.volume_capability
    require(capability.access_mode, "mode")
    require(capability, "block" if capability.HasField("block") else "mount")
    try:
        return access_of(capability)
    except UsageError as error:
        raise _precondition(str(error)) from None


def _is_writable(access: Access) -> bool:
    return not access.read_only and "ro" not in ",".join(access.mount_flags).split(",")


def _has_failed(device: LoopDevice, access: Access, staged: Path) -> bool:
    """Return whether a device, or the file system on it, is of no use until it is set up anew."""
    if not device.is_usable():
        return True
    # Pods' mounts count too: they keep a failed file system alive, and a new mount would join it.
    number = device.path.stat().st_rdev
    return any(
        filesystems.has_failed(
            mount.path,
            writable=_is_writable(access) and (mount.path == staged or not mount.read_only),
        )
        for mount in mount_table.read()
        if mount.device == number
    )


def _filesystem_of(mount: Mount, device: LoopDevice) -> str:
    return "" if mount.is_node_of(device.path) else mount.filesystem


def _usage(unit: int, total: int, free: int, available: int) -> Reply:
    return {"unit": unit, "total": total, "used": total - free, "available": available}


def _precondition(message: str) -> CallError:
    return CallError(StatusCode.FAILED_PRECONDITION, message)


def _becomes_true(condition: Callable[[], bool]) -> bool:
    end = time.monotonic() + VISIBLE_S
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(POLL_S)
    return True
