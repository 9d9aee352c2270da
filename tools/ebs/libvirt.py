"""libvirt's virtual machines, controlled by running `virsh`.

Always holds:
- Every change goes through libvirt, which also saves it in a persistent machine's definition.
- The alias of a disk has the volume's id and the device's name, so libvirt remembers both.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from itertools import product
from pathlib import Path
from string import ascii_lowercase
from xml.etree import ElementTree
from xml.etree.ElementTree import Element
from xml.sax.saxutils import quoteattr

import trio

from ebs.api_errors import ApiError
from ebs.qemu_machine import (
    MIB,
    AttachedDisk,
    Drive,
    check_file,
    device_in,
    disks_of,
    ident_of,
    name_with,
)
from sheepfs.admin.hypervisor.qmp import MonitorError, QemuError
from sheepfs.admin.hypervisor.virsh import run_virsh

ANSWER_S = 20.0
ADD_CONTROLLER = "<controller type='scsi' model='virtio-scsi'/>"
_ALIAS = "ua-"
"""The prefix that libvirt requires of user-defined aliases."""
_END = "</domain>"

virsh = partial(run_virsh, timeout_s=ANSWER_S, env={"PATH": "/usr/local/bin:/usr/bin:/bin"})


def drives(domain: Element) -> Iterator[Drive]:
    """Yield the disks in a domain's XML that are files."""
    for disk in domain.iterfind("devices/disk"):
        source, target, alias = disk.find("source"), disk.find("target"), disk.find("alias")
        if source is None or target is None or not source.get("file"):
            continue
        name = target.get("dev", "")
        given = "" if alias is None else alias.get("name", "").removeprefix(_ALIAS)
        yield Drive(name, "", device_in(given) or name, source.get("file", ""), 0)


def state_of(said: str) -> str:
    """Return Amazon's word for a state (`domstate --reason`); empty: it runs elsewhere."""
    state, _, reason = said.strip().partition(" (")
    if reason in ("migrating)", "migrated)") and state != "running":
        return ""
    return "running" if state in ("running", "in shutdown") else "stopped"


def disk_xml(volume: str, device: str, file: Path, taken: set[str]) -> str:
    """Return the XML of a volume's disk.

    Args:
        taken: target names in use, like `sda`. libvirt derives the SCSI address from the name.
    """
    letters = ("", *ascii_lowercase)
    target = next(
        name for a, b in product(letters, ascii_lowercase) if (name := f"sd{a}{b}") not in taken
    )
    return f"""
<disk type="file" device="disk">
  <driver name="qemu" type="raw" cache="none" io="threads" discard="unmap"/>
  <source file={quoteattr(str(file))}/>
  <target dev="{target}" bus="scsi"/>
  <serial>{volume.replace("-", "")}</serial>
  <alias name="{_ALIAS}{name_with(volume, device)}"/>
</disk>"""


class Domain:
    """A libvirt virtual machine, with the same interface as `QemuMachine`."""

    def __init__(self, uri: str, uuid: str, find: Callable[[str], Awaitable[int]]) -> None:
        self._uri = uri
        self._find = find
        self._lock = trio.Lock()
        self._xml = Element("domain")
        self.uuid = uuid
        self.ident = ident_of(uuid)
        self.name = ""
        self.state = ""
        self.is_kept = False
        """Whether it is persistent: it stays defined while it does not run."""
        self.is_silent = False
        self.changes = 0
        """Counts refreshes, so that a poll that started before one is discarded as stale."""
        self.disks: Mapping[int, AttachedDisk] = {}

    @property
    def is_off(self) -> bool:
        """Whether it is switched off. A paused machine is "stopped" too, but holds its disks."""
        return self.state == "stopped" and not self._xml.get("id")

    async def _look(self) -> None:
        self.changes += 1
        await self.take(await virsh(self._uri, asking(self.uuid)))

    async def take(self, said: str) -> None:
        """Update from the output of the commands in `asking`. Raises MonitorError."""
        state, _, xml = said.partition("<")
        run = self._xml.get("id")
        self._xml = self._parsed("<" + xml)
        self.is_silent = False
        self.name = self._xml.findtext("name", "")
        self.state = state_of(state)
        self.disks = await disks_of(
            drives(self._xml),
            self.disks,
            self._find,
            is_same_run=run is not None and run == self._xml.get("id"),
        )

    def _parsed(self, xml: str) -> Element:
        try:
            return ElementTree.fromstring(xml)
        except ElementTree.ParseError as error:
            raise MonitorError(f"libvirt describes {self.uuid} in invalid XML: {error}") from error

    async def _stored(self) -> Element:
        """Return the XML of the next start, which may differ from what runs. Raises SheepError."""
        if not self.is_kept:
            return Element("domain")
        return self._parsed(await virsh(self._uri, "dumpxml", "--inactive", self.uuid))

    def _where(self, *, is_stored: bool) -> list[str]:
        """Return virsh's options to change the running machine, its saved definition, or both."""
        live = ["--live"] if self._xml.get("id") else []
        return [*live, "--config"] if is_stored else live

    async def attach(self, vdi: int, volume: str, device: str, file: Path) -> None:
        """Plug in a disk: `file`, which is this VDI, under the id of its volume.

        Raises: ApiError, MonitorError.
        """
        async with self._lock:
            await check_file(file, vdi, self._find)
            await self._look()
            if self._xml.find("devices/controller[@type='scsi'][@model='virtio-scsi']") is None:
                raise ApiError(
                    "UnsupportedOperation",
                    f"{self.name} has no virtio-scsi controller: add {ADD_CONTROLLER}",
                )
            taken = {
                each.get("dev", "")
                for domain in (self._xml, await self._stored())
                for each in domain.iterfind("devices/disk/target")
            }
            xml = disk_xml(volume, device, file, taken)
            where = self._where(is_stored=self.is_kept)
            try:
                await virsh(self._uri, "attach-device", self.uuid, "/dev/stdin", *where, given=xml)
            except QemuError as error:
                code = "VolumeInUse" if '"write" lock' in str(error) else "UnsupportedOperation"
                raise ApiError(code, f"libvirt cannot attach {volume}: {error}") from error
            await self._look()

    async def detach(self, vdi: int) -> None:
        """Unplug a disk; the guest may take a while to release it.

        Raises: ApiError, MonitorError.
        """
        async with self._lock:
            await self._look()
            if vdi in self.disks:
                try:
                    await self._change("detach-disk", vdi)
                except QemuError as error:
                    raise ApiError(
                        "IncorrectState", f"libvirt cannot detach it: {error}"
                    ) from error
                await self._look()

    async def grow(self, vdi: int, size: int) -> None:
        """Notify the guest that a disk has grown to `size` bytes. Raises SheepError."""
        async with self._lock:
            if vdi in self.disks and self._xml.get("id"):
                target = self.disks[vdi].drive.qdev
                told = await virsh(self._uri, "domblkinfo", self.uuid, target)
                if int(told.partition("Capacity:")[2].split()[0]) < size:
                    await virsh(self._uri, "blockresize", self.uuid, target, f"{size}B")

    async def limit(self, vdi: int, iops: int, throughput: int) -> None:
        """Limit a disk as `QemuMachine.limit` does. Raises SheepError."""
        async with self._lock:
            disk = self.disks.get(vdi)
            if disk is None:
                return
            if (iops, throughput) != (disk.limits or (0, 0)):
                limits = ("--total-iops-sec", str(iops), "--total-bytes-sec", str(throughput * MIB))
                await self._change("blkdeviotune", vdi, *limits)
            self.disks = {**self.disks, vdi: disk._replace(limits=(iops, throughput))}

    async def _change(self, command: str, vdi: int, *options: str) -> None:
        drive = self.disks[vdi].drive
        stored = {each.qdev: each.file for each in drives(await self._stored())}
        where = self._where(is_stored=stored.get(drive.qdev) == drive.file)
        await virsh(self._uri, command, self.uuid, drive.qdev, *options, *where)


def asking(uuid: str) -> str:
    """Return the virsh commands that print a machine's state, then its XML."""
    return f"domstate --reason {uuid}; dumpxml {uuid}"


async def look(
    uri: str, known: Mapping[str, Domain], find: Callable[[str], Awaitable[int]]
) -> dict[str, Domain]:
    """Return libvirt's machines by UUID, reusing the objects in `known`.

    Raises:
        MonitorError, QemuError: libvirt does not answer.
    """
    listed = await virsh(uri, "list --all --uuid --persistent; echo /; list --uuid --transient")
    kept = listed.partition("/")[0].split()
    found = {uuid: known.get(uuid) or Domain(uri, uuid, find) for uuid in listed.split()}
    found.pop("/")
    changes = {uuid: domain.changes for uuid, domain in found.items()}
    # One process for all, as virsh is slow to start. `echo` succeeds even if a machine is gone.
    said = await virsh(uri, "; ".join([*map(asking, found), "echo"]))
    there = {}
    for text in said.split(_END)[:-1]:
        uuid = text.partition("<uuid>")[2].partition("<")[0]
        domain = there[uuid] = found[uuid]
        domain.is_kept = uuid in kept
        if domain.changes == changes[uuid]:
            await domain.take(text + _END)
    return there
