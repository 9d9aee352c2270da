"""The virtual machines of this host: libvirt's, and each QEMU whose monitor is in a directory.

Always holds:
- A monitor that hangs, closes or is not QEMU's does not affect the other machines.
- State is polled every few seconds or queried on demand; nothing is persisted.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from ebs.api_errors import ApiError
from ebs.libvirt import Domain, look
from ebs.qemu_machine import QemuMachine
from sheepfs.admin.disks.attachments import attached_vdi
from sheepfs.admin.hypervisor.qmp import MonitorError, QemuError, SilentError, connected
from sheepfs.admin.platforms.ebs.records import InstanceRecord, VolumeFacts, facts_of
from sheepfs.core.ebs_ids import Ids
from sheepfs.core.errors import MALFORMED, SheepError
from sheepfs.core.names import split_name
from sheepfs.runtime.tasks import sleep_about

if TYPE_CHECKING:
    from sheepfs.metadata.catalog import Catalog

log = logging.getLogger(__name__)

LOOK_S = 2.0
LIBVIRT_S = 4.0
FILE_S = 2.0
FIRST_LOOK_S = 10.0


class LocalMachines:
    """Finds this host's virtual machines, and changes their disks.

    Args:
        name: of this host, for people.
        mountpoint: where its QEMUs find the files of VDIs; None: nowhere.
        sockets: the directory with their monitors; it need not be there.
        libvirt: its URI; empty: it is left alone.

    Attributes:
        has_looked: set after the first successful poll of libvirt.
    """

    def __init__(
        self,
        name: str,
        catalog: Catalog,
        ids: Ids,
        mountpoint: Path | None,
        sockets: Path,
        libvirt: str = "",
    ) -> None:
        self.name = name
        self._catalog = catalog
        self._ids = ids
        self._mountpoint = mountpoint.absolute() if mountpoint else None
        self._sockets = sockets
        self._libvirt = libvirt
        self._machines: dict[Path, QemuMachine] = {}
        self._domains: dict[str, Domain] = {}
        self._said: dict[Path, str] = {}
        self.has_looked = trio.Event()
        # A hung mount blocks one thread, not another one with each poll.
        self._one_look = trio.CapacityLimiter(1)

    def instances(self) -> dict[str, InstanceRecord]:
        """Return the virtual machines by their ids."""
        return {
            machine.ident: InstanceRecord(
                self.name,
                machine.uuid,
                machine.name,
                machine.state,
                machine.is_silent,
                {str(vdi): disk.drive.device for vdi, disk in machine.disks.items()},
                {str(vdi): repr(disk.since) for vdi, disk in machine.disks.items()},
            )
            for machine in self._all()
            if machine.state
        }

    def switched_off(self) -> set[str]:
        """Return the ids of libvirt's persistent machines that are off and have disks."""
        return {
            domain.ident
            for domain in self._domains.values()
            if domain.is_kept and domain.is_off and domain.disks
        }

    async def ready(self) -> None:
        """Wait for the first poll of libvirt, with a timeout."""
        if self._libvirt:
            with trio.move_on_after(FIRST_LOOK_S):
                await self.has_looked.wait()

    async def run(self) -> None:
        """Discover and poll virtual machines until cancelled."""
        followed: set[Path] = set()

        async def follow(path: Path) -> None:
            try:
                await self._follow(path)
            finally:
                followed.discard(path)

        async with trio.open_nursery() as nursery:
            if self._libvirt:
                nursery.start_soon(self._follow_libvirt)
            while True:
                there = self._list()
                for gone in self._said.keys() - there:
                    del self._said[gone]
                for ended in self._machines.keys() - there - followed:
                    del self._machines[ended]
                for path in there - followed:
                    followed.add(path)
                    nursery.start_soon(follow, path)
                await sleep_about(LOOK_S)

    def _list(self) -> set[Path]:
        try:
            return {path for path in self._sockets.iterdir() if path.is_socket()}
        except OSError:
            return set()

    async def _follow(self, path: Path) -> None:
        """Poll a QEMU for as long as it answers."""
        try:
            async with connected(path) as monitor:
                machine = QemuMachine(monitor, self._vdi_of)
                await machine.start(path)
                self._machines[path] = machine
                self._say(path, f"{machine.ident} ({machine.name}) runs here: {path}")
                while True:
                    await self._limit_new(machine)
                    await sleep_about(LOOK_S)
                    await machine.look()
        except SilentError as error:
            self._say(path, str(error))
            if path in self._machines:
                self._machines[path].is_silent = True
        except (SheepError, *MALFORMED) as error:
            self._say(path, str(error) or repr(error))
            self._machines.pop(path, None)

    async def _follow_libvirt(self) -> None:
        said = ""
        while True:
            try:
                self._domains = await look(self._libvirt, self._domains, self._vdi_of)
                self.has_looked.set()
                for domain in self._domains.values():
                    await self._limit_new(domain)
                text = f"libvirt ({self._libvirt}) has {len(self._domains)} virtual machines"
            except (SheepError, *MALFORMED) as error:
                text = f"libvirt ({self._libvirt}): {error}"
                for domain in self._domains.values():
                    domain.is_silent = True
            if text != said:
                log.info("%s", text)
            said = text
            await sleep_about(LIBVIRT_S)

    def _say(self, path: Path, text: str) -> None:
        """Log a message unless it repeats the last one for this socket."""
        if self._said.get(path) != text:
            self._said[path] = text
            log.info("%s", text)

    async def _vdi_of(self, file: str) -> int:
        """Return a file's VDI number; 0 if it is not a VDI or the mount does not answer."""

        def look() -> int:
            found = os.stat(file)
            is_here = self._mountpoint and found.st_dev == os.stat(self._mountpoint).st_dev
            return found.st_ino if is_here and not split_name(Path(file).name)[1] else 0

        with trio.move_on_after(FILE_S):
            try:
                return await trio.to_thread.run_sync(
                    look, abandon_on_cancel=True, limiter=self._one_look
                )
            except OSError:
                return 0
        return 0

    def _all(self) -> list[QemuMachine | Domain]:
        return [*self._machines.values(), *self._domains.values()]

    def _machine(self, instance: str) -> QemuMachine | Domain:
        found = [each for each in self._all() if each.ident == instance and each.state]
        if not found:
            raise no_instance(instance)
        if len(found) > 1:
            names = ", ".join(each.name or each.uuid for each in found)
            raise ApiError(
                "IncorrectState", f"{names} are all {instance}: give each its own UUID (uuidgen)"
            )
        return found[0]

    async def attach(self, instance: str, vdi: int, device: str) -> None:
        """Plug a VDI into an instance. Raises ApiError, SheepError."""
        machine = self._machine(instance)
        if self._mountpoint is None:
            raise ApiError("IncorrectState", f"sheepfs-ebs on {self.name} runs --without-mount")
        name = (await attached_vdi(self._catalog, vdi)).name
        await machine.attach(vdi, self._ids.volume(vdi), device, self._mountpoint / name)
        await self._limit_new(machine)

    async def detach(self, instance: str, vdi: int) -> None:
        """Unplug a VDI; the guest may take a while to release it. Raises ApiError, SheepError."""
        await self._machine(instance).detach(vdi)

    async def change(self, instance: str, vdi: int, size: int) -> None:
        """Notify an instance that a VDI has grown, and apply the volume's limits.

        Args:
            size: in bytes. Of two concurrent resizes, the larger wins.

        Raises: ApiError, SheepError.
        """
        machine = self._machine(instance)
        try:
            await machine.grow(vdi, size)
            await self._limit(machine, vdi)
        except QemuError as error:
            raise ApiError("IncorrectState", f"QEMU cannot change the disk: {error}") from error

    async def _limit_new(self, machine: QemuMachine | Domain) -> None:
        """Apply their volumes' limits to newly found disks. Raises MonitorError."""
        for vdi, disk in machine.disks.items():
            if disk.limits is None:
                try:
                    await self._limit(machine, vdi)
                except MonitorError:
                    raise
                except SheepError as error:  # The next poll retries.
                    log.warning("%s has disk %d without its limits: %s", machine.ident, vdi, error)

    async def _limit(self, machine: QemuMachine | Domain, vdi: int) -> None:
        record = (await attached_vdi(self._catalog, vdi)).record
        facts = facts_of(record.attributes, VolumeFacts) or VolumeFacts()
        await machine.limit(vdi, facts.iops, facts.throughput)


def no_instance(ident: str) -> ApiError:
    """Return the error for an id that no instance has."""
    return ApiError("InvalidInstanceID.NotFound", f"The instance ID '{ident[:200]}' does not exist")
