"""The rules of image_disks.py for a restore to a file, or under another name."""

from __future__ import annotations

from contextlib import suppress

from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.random_access import first_bytes
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import mount_name
from sheepfs.admin.disks import image_disks
from sheepfs.admin.transfer.files import check_target
from sheepfs.admin.transfer.image_copies import check_restored_file
from sheepfs.core.image_header import HEAD, format_by_name


async def check_file(repository: Repository, point: Point, file: str, force: bool) -> None:
    """Refuse a file whose name promises another format than the point has (UsageError)."""
    if image_disks.may_be_image(point.name) or format_by_name(file) not in ("", "raw"):
        check_target(file, force)  # First: the advised command would replace the file.
        check_restored_file(point.name, await _head(repository, point), file)


async def name_for(client: Client, repository: Repository, point: Point, typed: str) -> str:
    """Complete the typed name of a restored disk. Only a raw disk gets `.raw`."""
    usual = mount_name(typed)
    # An update goes on with the disk that an earlier restore has made.
    if not image_disks.may_be_image(point.name) or await image_disks.is_taken(client, usual):
        return usual
    if not (image := image_disks.image_in(point.name, await _head(repository, point))):
        return usual
    name = image.completed(typed)
    image.note_misnamed(name)
    return name


async def _head(repository: Repository, point: Point) -> bytes:
    """Return a point's first bytes; none if they are damaged, which the restore will report."""
    with suppress(DamagedError):
        return await first_bytes(repository, point, HEAD)
    return b""
