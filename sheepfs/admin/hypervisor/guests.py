"""The virtual machines of this host: which disks each has, and freezing its file systems."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self
from xml.etree import ElementTree

import trio

from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.hypervisor import guest_agent
from sheepfs.admin.hypervisor.guest_agent import Frozen, GuestAgentError
from sheepfs.admin.hypervisor.virsh import run_virsh
from sheepfs.core.errors import SheepError
from sheepfs.metadata.vm_sets import proxmox_vm
from sheepfs.mount.worker_paths import front_of

LIBVIRT = "qemu:///system"
AGENTS = "/run/sheepfs/qga"
PROXMOX_AGENTS = "/run/qemu-server"
"""Proxmox VE connects to `VMID.qga` there only for each of its own commands."""
ANSWER_S = 30.0


@dataclass(frozen=True, slots=True)
class Guest:
    """A libvirt domain, which has a UUID, or a QEMU whose agent has a socket."""

    name: str
    uuid: str = ""
    socket: str = ""


@dataclass(frozen=True, slots=True)
class Domain:
    """A libvirt domain, running or not."""

    name: str
    uuid: str
    xml: str = field(repr=False)
    """Its definition, with passwords."""
    is_running: bool
    disks: Sequence[ElementTree.Element]
    """The disks of `definitions`, without CD and floppy drives."""
    pools: Mapping[str, str]
    """The directory of each storage pool."""
    definitions: Sequence[ElementTree.Element] = ()
    """The one that it runs with, if it runs, and then that of its next start."""

    @classmethod
    def of(
        cls,
        definitions: Sequence[ElementTree.Element],
        xml: str,
        is_running: bool,
        pools: Mapping[str, str],
    ) -> Self:
        """Return the domain with these definitions, of which there is at least one."""
        name, uuid = (definitions[-1].findtext(tag, "") for tag in ("name", "uuid"))
        drives = (disk for each in definitions for disk in each.iterfind("devices/disk"))
        disks = [disk for disk in drives if disk.get("device") not in ("cdrom", "floppy")]
        return cls(name, uuid, xml, is_running, disks, pools, definitions)


@dataclass(frozen=True, slots=True)
class Hypervisor:
    """Where this host's guests are found.

    Attributes:
        agents: a directory with a socket `NAME.qga` for each guest that libvirt does not run.
            Those of Proxmox VE are found as well.
    """

    libvirt: str = LIBVIRT
    agents: str = AGENTS

    def with_sockets(self, disks: Sequence[VdiInfo]) -> dict[Guest, list[VdiInfo]]:
        """Group disks by agent socket.

        `vm1.qga` has `vm1.raw`, `vm1-*` and `vm1/*`. Proxmox VE's VM 100 has `images/100/*`.
        """
        sockets = sorted(Path(self.agents).glob("*.qga"), key=lambda path: -len(path.name))
        found: dict[Guest, list[VdiInfo]] = {}
        for disk in disks:
            parts = disk.name.removesuffix(".raw").split("/")
            named = (s for s in sockets if s.stem in parts or parts[-1].startswith(f"{s.stem}-"))
            if path := next(named, None) or _proxmox_socket(disk.name):
                found.setdefault(Guest(path.stem, socket=str(path)), []).append(disk)
        return found

    async def socket_for(self, disks: Sequence[VdiInfo]) -> str:
        """Return the socket of the one guest that has these disks, if it can be frozen.

        Raises:
            GuestAgentError: there is no such guest, or see `ping`.
        """
        guests = self.with_sockets(disks)
        if [len(its) for its in guests.values()] != [len(disks)]:
            raise GuestAgentError(
                f"no single guest agent in {PROXMOX_AGENTS} or {self.agents} belongs to these"
                " disks: run this on the VM's host, or name the socket with --freeze SOCKET"
            )
        (guest,) = guests
        await self.ping(guest)
        return guest.socket

    async def in_libvirt(self, disks: Sequence[VdiInfo]) -> dict[Guest, list[VdiInfo]]:
        """Group disks by the running domain that has them. Raises GuestAgentError."""
        domains = await self._described("dumpxml", (await self._virsh("list --uuid")).split())
        names = {each.attrib["pool"] for each in domains.iterfind("*/devices/disk/source[@pool]")}
        # Not `vol-path`: it fails once the pool is stopped, while the guest keeps its disk.
        pools = await self._described("pool-dumpxml --pool", names)
        # In a thread that can be abandoned: any of these files may be on a mount that hangs.
        with trio.move_on_after(ANSWER_S):
            return await trio.to_thread.run_sync(
                _match, domains, pools, disks, abandon_on_cancel=True
            )
        raise GuestAgentError("the files of libvirt's domains do not answer")

    async def domains(self, only: Collection[str] | None = None) -> list[Domain]:
        """Return all domains, or those with these UUIDs. Raises GuestAgentError."""
        running = set((await self._virsh("list --uuid")).split())
        uuids = running.union((await self._virsh("list --all --uuid")).split())
        uuids = uuids if only is None else uuids.intersection(only)
        live = {e.findtext("uuid"): e for e in await self._described("dumpxml", running & uuids)}
        said = await self._for_each("dumpxml --inactive --security-info", sorted(uuids))
        found, folders = [], dict[str, str]()
        for text in re.split(r"^(?=<domain[ >])", said, flags=re.MULTILINE)[1:]:
            defined = _parsed(text)
            uuid = defined.findtext("uuid", "")
            both = [live[uuid], defined] if uuid in live else [defined]
            found.append(Domain.of(both, text.strip() + "\n", uuid in live, folders))
        if len(found) < len(uuids) or len(live) < len(running & uuids):
            await self._virsh("list --uuid")  # Either a domain has just gone, or libvirt has.
        definitions = (definition for each in found for definition in each.definitions)
        names = {s.attrib["pool"] for d in definitions for s in d.iterfind(".//source[@pool]")}
        for pool in await self._described("pool-dumpxml --pool", names):
            folders[pool.findtext("name", "")] = pool.findtext("target/path", "")
        return found

    async def ping(self, guest: Guest) -> None:
        """Refuse a guest whose agent does not answer: no thaw could be confirmed either.

        With a socket, also refuse one that another program has frozen (`guest_agent.ping`).
        """
        if guest.socket:
            await guest_agent.ping(guest.socket)
        else:
            await self._virsh(f"domtime {guest.uuid}")

    @asynccontextmanager
    async def frozen(self, guest: Guest) -> AsyncIterator[Frozen]:
        """Keep a guest frozen for the block, as `guest_agent.frozen` does."""
        if guest.socket:
            async with guest_agent.frozen(guest.socket) as state:
                yield state
            return
        try:
            # Not interrupted: a thaw must not overtake the freeze.
            with trio.CancelScope(shield=True):
                await self._virsh(f"domfsfreeze {guest.uuid}")
            yield Frozen(0)
        except BaseException as error:
            try:
                await self.thaw(guest)
            except GuestAgentError as failure:
                error.add_note(f"it was not thawed: {failure}")
            raise
        await self.thaw(guest)

    async def thaw(self, guest: Guest) -> None:
        """Thaw a guest; one that is not frozen, or has ended, is left as it is.

        Raises:
            GuestAgentError: it may still be frozen.
        """
        if guest.socket:
            await guest_agent.thaw(guest.socket)
            return
        with trio.CancelScope(shield=True):
            try:
                await self._virsh(f"domfsthaw {guest.uuid}")
            except GuestAgentError:
                if guest.uuid in await self._virsh("list --uuid"):
                    raise

    async def _described(self, command: str, names: Iterable[str]) -> ElementTree.Element:
        """Return the XML that `command` prints for each name, under one root."""
        return _parsed(f"<all>{await self._for_each(command, names)}</all>")

    async def _for_each(self, command: str, names: Iterable[str]) -> str:
        # One process for all, as virsh is slow to start. `echo` succeeds even if one is gone.
        commands = "".join(f"{command} {shlex.quote(name)}; " for name in names)
        return commands and await self._virsh(f"{commands}echo")

    async def _virsh(self, commands: str) -> str:
        try:
            return await run_virsh(self.libvirt, commands, timeout_s=ANSWER_S, env=os.environ)
        except SheepError as error:
            raise GuestAgentError(f"libvirt: {error}") from error


def _parsed(xml: str) -> ElementTree.Element:
    try:
        return ElementTree.fromstring(xml)
    except ElementTree.ParseError as error:
        raise GuestAgentError(f"libvirt answers with invalid XML: {error}") from error


def _proxmox_socket(name: str) -> Path | None:
    """Return the agent's socket of the Proxmox VM that owns a disk, if that runs here with one."""
    vmid = proxmox_vm(name)
    path = vmid and Path(PROXMOX_AGENTS, f"{vmid}.qga")
    return path if path and os.path.exists(path) else None


def _match(
    domains: ElementTree.Element, pools: ElementTree.Element, disks: Sequence[VdiInfo]
) -> dict[Guest, list[VdiInfo]]:
    """Compare inodes, not paths: a domain may name a disk by a link, or by its former name."""
    folders = {pool.findtext("name"): pool.findtext("target/path") for pool in pools}
    by_inode = {}
    for disk in disks:
        mountpoint = front_of((disk.held_by or "").split(":", 2)[-1])
        with suppress(OSError):
            by_inode[os.stat(mountpoint).st_dev, disk.id] = disk
    found: dict[Guest, list[VdiInfo]] = {}
    for domain in domains:
        guest = Guest(domain.findtext("name", ""), domain.findtext("uuid", ""))
        for source in domain.iterfind("devices/disk/source"):
            folder = folders.get(source.get("pool"))
            path = f"{folder}/{source.get('volume')}" if folder else source.get("file", "")
            with suppress(OSError, KeyError):
                file = os.stat(path)
                disk = by_inode.pop((file.st_dev, file.st_ino))
                found.setdefault(guest, []).append(disk)
    return found
