"""This host's part in encrypting a node's drive in place.

Always holds:
- No file records the progress. Until the drive has a LUKS header, fstab names it. From then on it
  is found by that header's UUID, which is derived from the old node's.
- A header is written only over the old node's own file system, or over its own unfinished attempt.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from uuid import NAMESPACE_OID, UUID, uuid5

from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.records import NodeRecord
from sheephost.devices import encrypted_drives
from sheephost.drives.drive_content import has_data_of
from sheephost.machine import config_files
from sheephost.machine.machine import Machine
from sheephost.system import host_plan

RELEASED_S = 60.0
"""How long programs may keep files open on a drive after it was unmounted."""
_POLL_S = 0.2


def header_uuid(old: NodeRecord) -> UUID:
    """Return the UUID that a node's drive gets when it is encrypted in place."""
    return uuid5(NAMESPACE_OID, f"sheepfs: the encrypted drive of {old.uuid}")


def find_device(machine: Machine, old: NodeRecord, place: Path | None, *, is_removed: bool) -> Path:
    """Return a node's drive, at any stage of its conversion. Raises SheepError.

    Args:
        place: the node's data directory; None if it has none here any more.
    """
    device = _resolve(machine, f"UUID={header_uuid(old)}") if is_removed else None
    if device and _is_begun(machine, device, old):
        return device
    device = _device_at(machine, place) if place else None
    if device and _is_plain_drive_of(machine, device, old):
        return device
    if is_removed and _has_lost_its_header(machine, Path(old.device), old):
        return Path(old.device)
    if is_removed:
        raise UsageError(
            f"node {old.id} was removed, and its drive is not found. To encrypt a drive and use it"
            " again: sheepctl drive add DEVICE"
        )
    raise UsageError(
        f"node {old.id} is not on a drive that sheepctl has formatted, or that drive is missing."
        f" Move to another one: sheepctl drive replace {old.id} DEVICE"
    )


def _device_at(machine: Machine, place: Path) -> Path | None:
    if sources := [mount.source for mount in machine.mounts() if mount.path == place]:
        return Path(sources[-1])
    rows = config_files.rows(machine.fstab)
    return next((_resolve(machine, words[0]) for words in rows if words[1:2] == [str(place)]), None)


def _resolve(machine: Machine, source: str) -> Path | None:
    with suppress(TerminalError):
        return Path(machine.run("findfs", source).strip())
    return None


def _is_begun(machine: Machine, device: Path, old: NodeRecord) -> bool:
    header = host_plan.header_of(machine, device)
    return header is not None and header.uuid == str(header_uuid(old))


def _is_plain_drive_of(machine: Machine, device: Path, old: NodeRecord) -> bool:
    is_plain = host_plan.is_formatted(machine, device) and not host_plan.header_of(machine, device)
    return is_plain and has_data_of(machine, device, old)


def _has_lost_its_header(machine: Machine, device: Path, old: NodeRecord) -> bool:
    """cryptsetup clears a device before it writes a header, and the power may fail in between."""
    if not (old.serial and host_plan.needs_format(machine, device)):
        return False
    return machine.identify_drive(device).get("serial") == old.serial


def other_mounts(machine: Machine, device: Path, place: Path | None) -> list[Path]:
    """Return where somebody else has mounted a drive."""
    paths, temporary = _mount_points(machine, device), f"{machine.temporary_mounts}*"
    return [path for path in paths if path != place and not path.match(temporary)]


def _mount_points(machine: Machine, device: Path) -> list[Path]:
    number = machine.device_number(device)
    return [mount.path for mount in machine.mounts() if mount.device == number]


def give_up_file_system(machine: Machine, device: Path, old: NodeRecord) -> None:
    """Unmount a removed node's drive, and give it an unfinished header. Raises SheepError."""
    if not (_is_plain_drive_of(machine, device, old) or _has_lost_its_header(machine, device, old)):
        raise UsageError(f"{device} has other content than the plan showed, and is left alone")
    for path in _mount_points(machine, device):
        host_plan.unmount(machine, path)
    deadline = machine.clock() + RELEASED_S
    while machine.is_busy(device):
        if machine.clock() > deadline:
            raise TerminalError(
                f"{device} is unmounted, but a program or container still has files open on it."
                " End that, and run this command again"
            )
        machine.sleep(_POLL_S)
    encrypted_drives.begin(machine, device, str(header_uuid(old)))
