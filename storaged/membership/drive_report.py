"""What a node tells the cluster about its drive: which one it is, and that it has failed.

Always holds:
- What the kernel does not say about a drive stays empty, and is no error.
- A failure is recorded for one incarnation, so the record lapses when the node joins again.
- The record only ends the leader's wait for the node. If it cannot be written, the node is given
  up after the usual time.
"""

from __future__ import annotations

import errno
import re
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from sheepfs.core.errors import CorruptError
from sheepfs.core.records import NodeWish
from sheepfs.core.security_records import OTHERWISE_ENCRYPTED, PLAIN
from sheepfs.metadata.node_places import read_places
from sheepfs.metadata.stored_map import read_map
from sheepfs.metadata.transactions import Draft, Records
from storaged.membership.device_class import MOUNTS, SYSFS, device_of, drives_below

LONGEST_TEXT = 300
_SERIAL_FILES = ("device/serial", "serial", "device/vpd_pg80", "device/wwid")
"""In sysfs: for NVMe, for virtio, for SCSI and SATA, and a unique name as the last resort."""
_VPD_HEADER_BYTES = 4
_HARDWARE_ERRORS = (errno.EIO, errno.ENXIO, errno.ENODEV, errno.EUCLEAN, errno.EBADMSG)


def identify_drive(data_dir: Path, sysfs: Path = SYSFS, mounts: Path = MOUNTS) -> dict[str, str]:
    """Return `device`, `model` and `serial`. With RAID or LVM, each lists all the drives below."""
    try:
        drives = drives_below(data_dir, sysfs, mounts)
    except OSError:
        return {}
    found = {
        "device": [f"/dev/{drive.name}" for drive in drives],
        "model": [_attribute(drive, "device/model") for drive in drives],
        "serial": [serial_number(drive) for drive in drives],
    }
    return {name: ", ".join(t or "?" for t in texts) for name, texts in found.items() if any(texts)}


def encryption_of(data_dir: Path, sysfs: Path = SYSFS, mounts: Path = MOUNTS) -> str:
    """Return `NodeRecord.encryption` for a directory or a device. In doubt, it is plain."""
    try:
        device = device_of(data_dir, sysfs, mounts)
    except OSError:
        return PLAIN
    if luks2 := re.match(r"CRYPT-LUKS2-([0-9a-f]{32})-", _attribute(device, "dm/uuid")):
        return luks2[1]
    return OTHERWISE_ENCRYPTED if _is_on_dm_crypt(device) else PLAIN


def is_encrypted(path: Path) -> bool:
    """Return whether all that is written to a directory or a device passes through dm-crypt."""
    return encryption_of(path) != PLAIN


def _is_on_dm_crypt(device: Path) -> bool:
    if (device / "partition").exists():
        device = device.parent
    if _attribute(device, "dm/uuid").startswith(("CRYPT-LUKS", "CRYPT-PLAIN")):
        return True
    below = [each.resolve() for each in (device / "slaves").glob("*")]
    return bool(below) and all(map(_is_on_dm_crypt, below))


def serial_number(drive: Path) -> str:
    """Return the serial number of a drive, given by its directory in sysfs."""
    return _attribute(drive, *_SERIAL_FILES)


def _attribute(drive: Path, *names: str) -> str:
    """Return the text of the first of these files that has any."""
    for name in names:
        with suppress(OSError):
            raw = (drive / name).read_bytes()[_VPD_HEADER_BYTES if "vpd" in name else 0 :]
            if words := raw.replace(b"\0", b" ").decode("ascii", "replace").split():
                return " ".join(words)[:LONGEST_TEXT]
    return ""


async def node_that_cannot_start(records: Records, data_dir: Path, error: BaseException) -> int:
    """Return the node whose drive is too broken for a start; 0 if the drive may not be to blame.

    The node is found by its place, because its id may be unreadable too. Raises UnreachableError.
    """
    if not _is_damage(error):
        return 0
    here = _host_and_directory(data_dir)
    places = await read_places(records)
    node = max((each.id for each in places if (each.host, each.directory) == here), default=0)
    # If that node runs, this host is a clone of the node's host.
    return 0 if await records.store.get(records.keys.alive_node(node)) else node


def _host_and_directory(data_dir: Path) -> tuple[str, str]:
    return socket.gethostname(), str(data_dir.resolve())


def _is_damage(error: BaseException | None) -> bool:
    """Tell damage from mistakes such as a wrong owner or a read-only mount."""
    while error is not None:
        if isinstance(error, OSError):
            return error.errno in _HARDWARE_ERRORS
        if isinstance(error, CorruptError):
            return True
        error = error.__cause__
    return False


async def report_failure(records: Records, node: int, reason: str) -> None:
    """Record that a node has ended because of its drive. Raises SheepError."""
    found = await read_map(records.store, records.keys)
    if found is None or node not in found.map.nodes:
        return
    key, run = records.keys.wish(node), found.map.nodes[node].incarnation

    async def decide(draft: Draft) -> None:
        wish = await draft.get(key, NodeWish) or NodeWish(node)
        if not wish.drive_failure(run):  # The first error says the most.
            draft.put(key, replace(wish, failure=reason[:LONGEST_TEXT], failure_of=run))

    await records.commit(decide)
