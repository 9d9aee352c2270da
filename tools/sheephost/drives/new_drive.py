"""The plan for putting a drive to use, which `cluster init`, `join` and `drive add` share.

Always holds:
- A drive with other files or another cluster's data is refused before anything is changed.
- If the node does not start, its unit, settings, mount and line in fstab are taken back. The
  files of a node that the cluster knows are never deleted by that.
- A cluster that requires encryption starts no new node on a plain drive. A node that exists always
  comes back, because the cluster may need its data.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from pathlib import Path

import trio

from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import some_of
from sheepfs.admin.repair.files import all_files
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import UsageError
from sheepfs.core.quoting import quoted
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import format_size
from sheephost.devices import devices, encrypted_drives, node_files
from sheephost.drives import host_disks
from sheephost.drives.conversion_check import groups_short_of_copies
from sheephost.drives.drive_content import erase, erasure_warning, node_on, opened, plan_erasure
from sheephost.drives.drive_sealing import CONFIRM_THE_KEY, Encryption
from sheephost.machine import config_files
from sheephost.machine.machine import Machine
from sheephost.plan.plan import Erasure, Plan
from sheephost.plan.proof import OpenSession, Proof
from sheephost.plan.steps import Step
from sheephost.system import host_plan

SMALLEST_BYTES = 64 << 20
"""A node allocates at least this much in advance. Less is a slip, such as a boot partition."""
_LUKS_HEADER_BYTES = 16 << 20
_NO_ENCRYPTION = Encryption()
_CHECKED_WHOLE = (
    "All of it will be checked or overwritten with zeros, which can take hours. Then it will be"
    " encrypted."
)
_ONLY_SAMPLED = (
    "The cluster lacks copies, so the drive will be encrypted at once. Only samples of it were"
    " read: if it was used before, old plain data may remain on it."
)


async def plan_drive(
    machine: Machine,
    drive: Path,
    place: Path,
    cluster: str,
    removed: Collection[int] = (),
    encryption: Encryption = _NO_ENCRYPTION,
    *,
    is_urgent: bool = False,
) -> Plan:
    """Return what using a drive erases. Its steps belong between mounting and the daemon's start.

    Args:
        drive: a device or directory that `host_plan.check_disk` accepts, or `place` itself.
        cluster: the id of the cluster that is to use it; empty if that does not exist yet.
        removed: the nodes that have left that cluster.
        encryption: that cluster's. The steps that encrypt the drive come from `before_mount`.
        is_urgent: see `lacks_copies`.

    Raises:
        UsageError: the drive will not do.
    """
    node, undo = node_on(machine, drive, cluster), _Attempt(machine, drive, place).undo
    if (not node or node in removed) and _must_encrypt(machine, drive, encryption):
        plan = _plan_new_encrypted(machine, drive, node, encryption)
        if is_urgent and _looks_blank(machine, drive):
            plan = _without_full_check(plan)
        return replace(plan, undo=undo)
    if node in removed:
        return replace(
            plan_erasure(machine, drive),
            steps=[Step(f"erase the data of node {node}", partial(erase, machine, place))],
            warnings=[erasure_warning(drive, node, removed)],
            refusals=_other_files(machine, drive),
            undo=undo,
        )
    if node is not None:
        return Plan(undo=undo)
    if not host_plan.needs_format(machine, drive):
        return Plan(refusals=_other_files(machine, drive), undo=undo)
    erasure = devices.formatting(machine, drive)
    _check_size(erasure, SMALLEST_BYTES)
    # That a device is blank is judged from samples, so a person gets to check its name.
    return Plan(erases=[erasure], asks_at_terminal=True, undo=undo)


async def lacks_copies(session: Session) -> bool:
    """Return whether a rebuild may be waiting for a new drive. Raises SheepError."""
    found = await session.cluster_map()
    up = [node.id for node in found.nodes.values() if node.state is not NodeState.DOWN]
    if not groups_short_of_copies(found, up):
        return False
    # A new cluster with fewer hosts than copies has nothing to rebuild.
    return bool(found.restore or await all_files(session.catalog))


def _looks_blank(machine: Machine, drive: Path) -> bool:
    """Return whether a drive is yet to be checked for plain data, and samples show none."""
    header = host_plan.header_of(machine, drive)
    start_bytes = header.data_offset_bytes if header else 0
    return encrypted_drives.may_have_plain_data(header) and devices.looks_blank(drive, start_bytes)


def _without_full_check(plan: Plan) -> Plan:
    erases = [replace(erasure, is_only_sampled=True) for erasure in plan.erases]
    notes = [_ONLY_SAMPLED if note == _CHECKED_WHOLE else note for note in plan.notes]
    return replace(plan, erases=erases, notes=notes)


def _check_size(erasure: Erasure, least_bytes: int) -> None:
    if erasure.size_bytes < least_bytes:
        raise UsageError(
            f"{erasure.label} is too small: a node needs at least {format_size(least_bytes)}."
            " `lsblk -o NAME,SIZE,SERIAL` lists this host's drives"
        )


def _must_encrypt(machine: Machine, drive: Path, encryption: Encryption) -> bool:
    """Return whether a drive needs `encrypted_drives.encrypt` before a new node may use it."""
    if header := host_plan.header_of(machine, drive):
        return encrypted_drives.is_unfinished(header)
    existing = next(path for path in (drive, *drive.absolute().parents) if path.exists())
    return encryption.is_required and not machine.is_encrypted(existing)


def _plan_new_encrypted(
    machine: Machine, drive: Path, node: int | None, encryption: Encryption
) -> Plan:
    if not machine.is_device(drive):
        raise UsageError(
            f"this cluster encrypts its drives, but {drive} is a directory on a plain file system:"
            " name a whole drive or a partition, such as with --drive /dev/sdb"
        )
    if host_plan.header_of(machine, drive):
        what = "its encryption is unfinished"
        return plan_encryption(machine, drive, encryption, what, is_harmless=True)
    if not host_plan.is_formatted(machine, drive):
        found = devices.formatting(machine, drive)
        what, is_harmless = found.what, found.is_harmless
        return plan_encryption(machine, drive, encryption, what, is_harmless=is_harmless)
    if machine.is_busy(drive) or any(host_plan.listed_places(machine, drive).values()):
        raise UsageError(
            f"this cluster encrypts its drives, but {drive} is plain and still set up here. Release"
            f" it first: `sheepctl drive remove {quoted(drive)}`, or `sheepctl host reset` on a"
            " host that is in no cluster"
        )
    what = f"the old data of node {node}, which was removed" if node else "a plain file system"
    return plan_encryption(machine, drive, encryption, what, node=node or 0)


def plan_encryption(
    machine: Machine,
    drive: Path,
    encryption: Encryption,
    what: str,
    *,
    is_harmless: bool = False,
    node: int = 0,
) -> Plan:
    """Return what encrypting a device erases, without steps. Raises SheepError.

    `what`, `is_harmless` and `node` describe its content, as in `Erasure`.
    """
    encrypted_drives.check_host(machine)
    found = devices.formatting(machine, drive)
    erasure = replace(found, what=what, is_harmless=is_harmless, node=node)
    _check_size(erasure, SMALLEST_BYTES + _LUKS_HEADER_BYTES)
    note = "It will be encrypted."
    if encrypted_drives.may_have_plain_data(host_plan.header_of(machine, drive)):
        note = _CHECKED_WHOLE
    notes = [note, *unsaved_key_warning(encryption)]
    refusals = _other_files(machine, drive) if host_plan.is_formatted(machine, drive) else []
    refusals += [f"no drive can be encrypted: {encryption.problem}"] if encryption.problem else []
    return Plan(erases=[erasure], notes=notes, refusals=refusals, asks_at_terminal=True)


def unsaved_key_warning(encryption: Encryption) -> list[str]:
    """Return a sentence if the administrator has not confirmed a copy of the cluster key."""
    keyring = encryption.keyring
    if keyring is None or keyring.saved_id == keyring.current.id:
        return []
    return [f"No saved copy of the cluster key is confirmed. {CONFIRM_THE_KEY}"]


def prove_unneeded(plan: Plan, session: Session | OpenSession, advice: str) -> list[Step]:
    """Return the step that must come first if a plan from `plan_drive` erases a removed node."""
    nodes = [erasure.node for erasure in plan.erases if erasure.node]
    return [Proof(session, nodes, "reuse", advice).step] if nodes else []


def before_mount(machine: Machine, drive: Path, plan: Plan, encryption: Encryption) -> list[Step]:
    """Return the step that encrypts a drive, if its plan from `plan_drive` calls for that."""
    is_formatted_anew = any(each.is_format for each in plan.erases)
    if not (is_formatted_anew and _must_encrypt(machine, drive, encryption)):
        return []

    def encrypt() -> None:
        header = host_plan.header_of(machine, drive)
        is_known = header or host_plan.needs_format(machine, drive)
        if not (is_known or host_plan.is_formatted(machine, drive)):
            raise UsageError(f"{drive} has other content than the plan showed, and is left alone")
        is_sampled = any(each.is_only_sampled for each in plan.erases)
        keyring, check = encryption.keyring, trio.from_thread.check_cancelled
        encrypted_drives.encrypt(
            machine, drive, header, keyring, check_cancelled=check, trusts_samples=is_sampled
        )

    return [Step(f"encrypt {drive}", partial(trio.to_thread.run_sync, encrypt))]


def _other_files(machine: Machine, drive: Path) -> list[str]:
    """Return a refusal if a drive has files beside which no new node would start."""
    if not drive.exists():
        return []
    with opened(machine, drive) as directory:
        names = [path.name for path in node_files.other_entries(machine, directory)]
    if not names:
        return []
    return [f"{drive} has other files ({some_of(names)}): move them away, or use another drive"]


class _Attempt:
    """How a data directory is before a drive is put there, so that a failure can be undone."""

    def __init__(self, machine: Machine, drive: Path, place: Path) -> None:
        self._machine = machine
        self._drive, self._place = drive, place
        settings = host_disks.settings_of(machine, place)
        self._settings = config_files.read(settings) if settings.exists() else None
        self._directory = drive.stat() if drive.is_dir() else None
        self._was_empty = drive.is_dir() and set(os.listdir(drive)) <= {"lost+found"}
        self._was_enabled = host_disks.is_enabled(machine, place)
        is_listed = place in host_plan.listed_places(machine, place)
        self._was_prepared = is_listed or host_plan.is_mounted(machine, place) or place.is_symlink()

    def undo(self) -> None:
        """Bring that state back. Raises SheepError or OSError."""
        machine, drive, place = self._machine, self._drive, self._place
        if self._was_enabled or not os.path.lexists(place) or host_plan.is_running(machine, place):
            return  # This attempt has left no broken node.
        if not (stop := host_disks.stop_daemon(machine, place)).is_done():
            stop.do()
        if self._was_empty and not host_plan.has_node(drive):
            node_files.delete(node_files.own_entries(machine, drive))
        if self._directory:
            os.chown(drive, self._directory.st_uid, self._directory.st_gid)
        if not self._was_prepared:
            host_disks.release_place(machine, place, keeps_settings=True).do()
        if self._settings is None:
            host_disks.settings_of(machine, place).unlink(missing_ok=True)
        else:
            config_files.save(host_disks.settings_of(machine, place), self._settings)
        note(f"the attempt is undone: this host does not use {drive}")
        if self._was_prepared:
            note(f"{place} was there before. To take it away: sheepctl drive remove {place}")
