"""This host's part in encrypting a node's drive in place.

Always holds:
- No file records the progress. Until the drive has a LUKS header, fstab names it. From then on it
  is found by that header's UUID, which is derived from the old node's.
- A header is written only over the old node's own file system, or over its own unfinished attempt.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from uuid import NAMESPACE_OID, UUID, uuid5

from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.records import NodeRecord
from sheepfs.runtime import mountinfo
from sheephost.devices import devices, encrypted_drives
from sheephost.drives.drive_content import TEMPORARY_MOUNTS, has_data_of
from sheephost.machine import config_files
from sheephost.plan.steps import run
from sheephost.system import host_plan
from storaged.membership.drive_report import identify_drive

RELEASED_S = 60.0
"""How long programs may keep files open on a drive after it was unmounted."""
_POLL_S = 0.2


def header_uuid(old: NodeRecord) -> UUID:
    """Return the UUID that a node's drive gets when it is encrypted in place."""
    return uuid5(NAMESPACE_OID, f"sheepfs: the encrypted drive of {old.uuid}")


def find_device(old: NodeRecord, place: Path | None, *, is_removed: bool) -> Path:
    """Return a node's drive, at any stage of its conversion. Raises SheepError.

    Args:
        place: the node's data directory; None if it has none here any more.
    """
    if is_removed and (device := _resolve(f"UUID={header_uuid(old)}")) and _is_begun(device, old):
        return device
    if place and (device := _device_at(place)) and _is_plain_drive_of(device, old):
        return device
    if is_removed and _has_lost_its_header(Path(old.device), old):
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


def _device_at(place: Path) -> Path | None:
    if mount := mountinfo.at(place):
        return Path(mount.source)
    rows = config_files.rows(host_plan.FSTAB)
    return next((_resolve(words[0]) for words in rows if words[1:2] == [str(place)]), None)


def _resolve(source: str) -> Path | None:
    with suppress(TerminalError):
        return Path(run("findfs", source).strip())
    return None


def _is_begun(device: Path, old: NodeRecord) -> bool:
    header = host_plan.header_of(device)
    return header is not None and header.uuid == str(header_uuid(old))


def _is_plain_drive_of(device: Path, old: NodeRecord) -> bool:
    is_plain = host_plan.is_formatted(device) and not host_plan.header_of(device)
    return is_plain and has_data_of(device, old)


def _has_lost_its_header(device: Path, old: NodeRecord) -> bool:
    """cryptsetup clears a device before it writes a header, and the power may fail in between."""
    if not (old.serial and host_plan.needs_format(device)):
        return False
    return identify_drive(device).get("serial") == old.serial


def other_mounts(device: Path, place: Path | None) -> list[Path]:
    """Return where somebody else has mounted a drive."""
    paths = _mount_points(device)
    return [path for path in paths if path != place and not path.match(f"{TEMPORARY_MOUNTS}*")]


def _mount_points(device: Path) -> list[Path]:
    return [mount.path for mount in mountinfo.read() if mount.device == device.stat().st_rdev]


def give_up_file_system(device: Path, old: NodeRecord) -> None:
    """Unmount a removed node's drive, and give it an unfinished header. Raises SheepError."""
    if not (_is_plain_drive_of(device, old) or _has_lost_its_header(device, old)):
        raise UsageError(f"{device} has other content than the plan showed, and is left alone")
    for path in _mount_points(device):
        host_plan.unmount(path)
    deadline = time.monotonic() + RELEASED_S
    while devices.is_busy(device):
        if time.monotonic() > deadline:
            raise TerminalError(
                f"{device} is unmounted, but a program or container still has files open on it."
                " End that, and run this command again"
            )
        time.sleep(_POLL_S)
    encrypted_drives.begin(device, str(header_uuid(old)))
