"""Unlocking an encrypted drive with the saved cluster key, without etcd."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import NamedTuple

from sheepfs.core.errors import UsageError
from sheepfs.identity.cluster_key import ClusterKey
from sheephost.devices import drive_keys, encrypted_drives, luks
from sheephost.machine.machine import Machine
from sheephost.plan.guard import run_plan
from sheephost.plan.operator import Operator
from sheephost.plan.plan import Plan
from sheephost.plan.steps import Step
from sheephost.system import host_plan


class Opened(NamedTuple):
    """The device that shows the drive decrypted, and where this host keeps the drive's key."""

    mapping: Path
    key_file: Path


async def open_drive(
    machine: Machine, operator: Operator, device: Path, key: ClusterKey | None = None
) -> Opened:
    """Unlock a drive, and store its own key on this host. Raises SheepError."""
    header = checked_header(machine, device)
    drive_keys.offer(machine, [key] if key else [])
    mapping = luks.mapping_of(machine, device) or machine.mapper / encrypted_drives.name_of(header)
    unlock = partial(encrypted_drives.unlock, machine, device, header)
    plan = Plan([Step(f"store the key of {device}, and unlock it", unlock)])
    await run_plan(operator, plan)
    return Opened(mapping, drive_keys.key_file(machine, header.uuid))


def checked_header(machine: Machine, device: Path) -> luks.Header:
    """Return a drive's header. Raises UsageError if no key would let this process open it."""
    machine.require_root()
    if (header := host_plan.header_of(machine, device)) is None:
        raise UsageError(f"{device} is no encrypted drive. `lsblk --fs` lists those as crypto_LUKS")
    return header
