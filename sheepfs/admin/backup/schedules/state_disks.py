"""State disks: each holds one VM's definition, UEFI variables and TPM state, as an archive.

Always holds:
- A state disk has a whole archive at every instant. A new archive is written to a temporary disk,
  which one transaction then puts in its place.
- Nothing is written to, or taken from, a file or folder that a user other than root controls.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace

import trio

from sheepfs.admin.backup.schedules import undefined
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import is_temporary
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.text import command
from sheepfs.admin.disks import snapshots, vdis
from sheepfs.admin.disks.open_vdi import OpenVdi
from sheepfs.admin.hypervisor.vm_archive import (
    LIBVIRT,
    MAX_BYTES,
    Archive,
    parse_domain,
    state_paths,
)
from sheepfs.admin.transfer.access import (
    Access,
    ImageInfo,
    as_temporary,
    free_name,
    image_info,
    incoming_name,
)
from sheepfs.cluster.holder_requests import ignore_progress
from sheepfs.core.errors import SheepError, UsageError, VdiExistsError, VdiNotFoundError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.core.names import OWN_TAG
from sheepfs.metadata.vm_sets import STATE_FOLDER, VmSet, is_state_disk

log = logging.getLogger(__name__)

_DRAFT = f"{STATE_FOLDER}/draft.raw"
_ABANDONED_S = 3600
_CLEAN_UP_S = 5.0


def name_of(vm_key: str) -> str:
    """Return the name of the state disk of the VM with this `VmSet.vm_key`."""
    return f"{STATE_FOLDER}/{vm_key}.raw"


def key_of(name: str) -> str:
    """Return the `VmSet.vm_key` of the VM with this state disk."""
    return name.removeprefix(f"{STATE_FOLDER}/").removesuffix(".raw")


def not_in(archive: Archive, disks: Collection[str]) -> list[str]:
    """Return those of a VM's disks that an earlier definition of it does not name."""
    if not archive.disks:  # Up to release 0.6, the archive of a Proxmox guest listed none.
        return []
    known = {disk.name for disk in (*archive.disks.values(), *archive.media.values())}
    return sorted(set(disks) - known)


def _is_private(disk: VdiInfo) -> bool:
    return disk.uid == 0 and not disk.mode & 0o077


async def _is_folder_trusted(client: Client) -> bool:
    folder = await client.catalog.entries.get(STATE_FOLDER)
    return folder is not None and not (folder.uid or folder.target or folder.mode & 0o022)


async def among(client: Client, disks: Sequence[VdiInfo]) -> dict[str, VdiInfo]:
    """Return the state disks that only root controls, by name."""
    found = {
        disk.name: disk
        for disk in disks
        if is_state_disk(disk.name) and _is_private(disk)
        if not is_temporary(disk.name, disk.record)
    }
    return found if found and await _is_folder_trusted(client) else {}


async def prepare_folder(client: Client) -> None:
    """Create the folder of state disks if it is missing. Raises UsageError if it is not root's."""
    if await client.catalog.entries.get(STATE_FOLDER) is None:
        with suppress(VdiExistsError):
            await client.catalog.entries.create(STATE_FOLDER, 0o700)
    if not await _is_folder_trusted(client):
        raise UsageError(
            f"{STATE_FOLDER} in the mount is not a folder that only root can change: move it away"
        )


async def _contents(access: Access, disk: VdiInfo) -> bytes:
    image = await access.image(image_info(disk))
    await access.confirm_images()
    return await image.read(0, min(image.size, MAX_BYTES))


async def read(client: Client, disk: VdiInfo) -> Archive:
    """Return the archive in a state disk. Raises SheepError."""
    async with client.connect() as cluster:
        return Archive.decode(await _contents(Access(cluster), disk))


async def write(
    client: Client,
    vm_key: str,
    archive: bytes,
    copies: int,
    *,
    is_of_host: bool = False,
    creating: trio.Lock | None = None,
) -> None:
    """Store a VM's archive, unless its state disk has it already. Call `prepare_folder` first.

    Args:
        copies: how many the state disk is to have.
        is_of_host: refuse it if the host has lost a file that the former archive has, or has not
            been given what a promoted standby has received.
        creating: shared by concurrent calls, whose transactions would otherwise conflict.

    Raises:
        SheepError: the state disk has the former archive, or the new one.
    """
    name = name_of(vm_key)
    try:
        old = VdiInfo.of(name, (await client.catalog.vdis.get(name))[0])
    except VdiNotFoundError:
        old = None
    if old and not _is_private(old):
        raise UsageError(f"{name} in the mount is not a file that only root can use: delete it")
    async with client.connect() as cluster:
        access = Access(cluster, exact_names=True)
        if not old:
            await _create(access, name, archive, copies, creating or trio.Lock())
            return
        former, stored = None, b""
        with suppress(SheepError):  # A damaged archive is replaced.
            stored = await _contents(access, old)
            former = None if stored.startswith(archive) else Archive.decode(stored)
        if former and is_of_host:
            _check_nothing_lost(former, Archive.decode(archive))
            if undefined.among([old]):
                _check_not_older(former, Archive.decode(archive))
        if not stored.startswith(archive):
            await _renew(access, old, archive)
    await undefined.mark(client, undefined.among([old]), is_set=False)
    if old.copies != copies or old.is_moving:
        try:
            await vdis.set_copies(client, old.id, copies, ignore_progress)
        except SheepError as error:  # The state is saved, and the next run tries again.
            log.warning("%s did not get the %d copies of its VM's disks: %s", name, copies, error)


async def _create(
    access: Access, name: str, archive: bytes, copies: int, creating: trio.Lock
) -> None:
    """A first run does this for every VM, so it avoids the steps of `Access` that look up names."""
    client, draft = Client.over(access.connection), incoming_name(_DRAFT)
    try:
        async with creating:
            new = await vdis.create(client, draft, 0, copies=copies, birth=as_temporary(draft))
        if new.uid or new.gid:
            await client.catalog.vdis.update(draft, lambda record: replace(record, uid=0, gid=0))
        await _fill(access, image_info(new), archive)
        await free_name(access, name)
        # The mark of a temporary disk stays, but has no effect under another name.
        async with creating:
            await client.catalog.vdis.rename(draft, name, vdi=new.id)
        client.on_change()
    except BaseException:
        await _discard(access, draft)
        raise


async def _renew(access: Access, old: VdiInfo, archive: bytes) -> None:
    draft = incoming_name(_DRAFT)
    try:
        await access.create_relative(image_info(old), draft, as_temporary(draft))
        await _fill(access, await access.find(draft), archive)
        await access.snapshot(draft, "new", {OWN_TAG: "new"})
        await access.roll_to(image_info(old), draft, "new")
    finally:
        await _discard(access, draft)


async def _discard(access: Access, draft: str) -> None:
    with trio.move_on_after(_CLEAN_UP_S, shield=True), suppress(SheepError):
        await access.delete(draft)


def _check_nothing_lost(former: Archive, new: Archive) -> None:
    """A domain that was moved by its XML alone must not replace its saved TPM by none."""
    needed = state_paths(parse_domain(new.definition)) if new.kind == LIBVIRT else {}
    for role, path in needed.items():
        if role in former.files and role not in new.files:
            remedy = command("sheepctl vm define --overwrite", new.name)
            raise SheepError(f"its host lacks {path}, which is saved. To put it back: {remedy}")


def _check_not_older(received: Archive, new: Archive) -> None:
    """After a failback, a host still has the VM as it was before the failover."""
    if (received.definition, received.files) != (new.definition, new.files):
        remedy = command("sheepctl vm define --overwrite", received.name)
        raise SheepError(
            "its host has not been given the definition and state that came from the other site."
            f" Stop the VM, and run: {remedy}"
        )


async def _fill(access: Access, draft: ImageInfo, archive: bytes) -> None:
    """Nobody else uses a draft, so this does not announce the writer as `open_vdi` would."""
    access.connection.catalog.vdis.remember(draft.vdi, draft.name)
    async with access.connection.opened(draft.vdi) as volume:
        await volume.attach()
        opened = OpenVdi(volume, writable=True)
        await opened.write(0, archive + bytes(-len(archive) % BLOCK_SIZE))
        await opened.flush()


async def delete_unused(client: Client, vm_keys: Collection[str]) -> None:
    """Delete the state disks of VMs whose disks are all gone, and the drafts of dead writers.

    Args:
        vm_keys: those of the VMs that are known to exist.
    """
    disks = await vdis.list_all(client)
    for disk in disks:
        is_draft = is_state_disk(disk.name) and disk.name.endswith("-draft.raw")
        is_old = abs(time.time() - disk.created) > _ABANDONED_S
        if is_draft and is_old and is_temporary(disk.name, disk.record):
            with suppress(SheepError):
                await vdis.delete(client, disk.id, keep_s=0, with_snapshots=True)
    used = set(map(name_of, vm_keys))
    for disk in (await among(client, disks)).values():
        if disk.name in used:
            continue
        # A restore's snapshot records no set, and the VM's disks may still be on their way.
        if last := await _last_set(client, disk):
            with suppress(SheepError):  # The next run tries again.
                if not await _has_disk(client, disk, last, disks):
                    await vdis.delete(client, disk.id)


async def _last_set(client: Client, disk: VdiInfo) -> VmSet | None:
    """Return the set of a disk's newest snapshot."""
    newest = max(await snapshots.list_all(client, disk.id), key=lambda each: each.id, default=None)
    return VmSet.of(newest.record.attributes) if newest else None


async def _has_disk(client: Client, state: VdiInfo, last: VmSet, disks: Sequence[VdiInfo]) -> bool:
    """Return whether a disk of a VM's last set is left. A shared disk does not count."""
    own = set(last.data_disks).difference(last.shared)
    if any(disk.id in own for disk in disks):
        return True
    # Disks that were deleted and then restored have new ids, but their old names.
    names = {saved.name for saved in (await read(client, state)).disks.values()}
    for disk in disks:
        if disk.name in names and disk.id not in (*last.disks, *last.left_out):
            its = await _last_set(client, disk)
            if its is None or its.vm_key == last.vm_key:
                return True
    return False
