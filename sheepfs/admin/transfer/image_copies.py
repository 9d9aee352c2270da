"""The rules of image_disks.py for import and export: a file is what its name or `--format` says."""

from __future__ import annotations

import os
import posixpath

from sheepfs.admin.base.client import Client
from sheepfs.admin.disks import snapshots
from sheepfs.admin.disks.image_disks import ImageDisk, image_in, may_be_image, promised_format
from sheepfs.admin.disks.qemu_commands import convert_command, mount_of, mount_of_cluster
from sheepfs.admin.transfer.access import Access, ImageInfo, Readable
from sheepfs.admin.transfer.files import STREAM, absolute
from sheepfs.admin.transfer.image_formats import decompressed_name, shown
from sheepfs.admin.transfer.sources import Piece
from sheepfs.core.errors import UsageError
from sheepfs.core.image_header import HEAD, format_by_name, read_header
from sheepfs.runtime.feedback import note


async def check_import(access: Access, name: str, first: Piece) -> None:
    """Refuse to store raw data under a name that promises an image (UsageError).

    Args:
        first: the first data that the disk would get.
    """
    named = promised_format(name)
    offset, data = first
    header = None if offset else read_header(data[:HEAD])
    if not named or (header and header.format == named):
        return
    mount = await mount_of_cluster(Client.over(access.connection))
    raw = posixpath.splitext(name)[0] + ".raw"
    paths = posixpath.join(mount, raw), posixpath.join(mount, name)
    raise UsageError(
        f"an import makes a raw disk, but the name {shown(name, 255)} says {named}. Import it as"
        f" {shown(raw, 255)}. If you need {named}, then run:"
        f" {convert_command(paths[0], 'raw', paths[1], named)}"
    )


async def check_export(
    access: Access, found: ImageInfo, contents: Readable, file: str, wanted: str
) -> str:
    """Return the format of a disk that holds an image, and is to be copied as it is; else empty.

    Args:
        wanted: the format that the user has asked for, if any.

    Raises:
        UsageError: such a copy would not be the guest's disk in that format.
    """
    if not may_be_image(found.name):
        return ""
    image = image_in(str(found), await contents.read(0, min(HEAD, contents.size)))
    if image is None:
        return ""
    if other := image.header.other_file:
        why = f"and its file lacks the data that is in {shown(other, 200)}"
    elif not wanted:
        note(f"{image}: its file is copied as it is, and not converted to raw")
        return image.format if image.is_certain else ""
    elif wanted == image.format and image.is_certain:
        return image.format
    else:
        why = "and an export converts only raw disks"
    item = await snapshots.get_either(Client.over(access.connection), found.snapshot or found.vdi)
    source = posixpath.join(await mount_of(item), item.name)
    target_format = wanted or "raw"
    target = _plain_target(image, file, target_format)
    as_image = image.convert_command(source, target, target_format)
    as_raw = convert_command(source, "raw", target, target_format)
    raise image.refusal(why, f"Run: {as_image}", f"Run: {as_raw}")


def _plain_target(image: ImageDisk, file: str, target_format: str) -> str:
    """Return a file for qemu-img, which neither compresses nor writes to a pipe."""
    if file != STREAM and decompressed_name(file) == file:
        return absolute(file)
    name = f"{posixpath.basename(image.name)}-export.{target_format}"
    return os.path.join(os.path.dirname(absolute(file)), name)


def check_restored_file(disk: str, head: bytes, file: str) -> None:
    """Refuse to copy a disk's bytes to a file whose name promises another format (UsageError).

    Args:
        head: the disk's first `HEAD` bytes.
    """
    named, header, image = format_by_name(file), read_header(head), image_in(disk, head)
    if image and named not in ("", image.format):
        copy = f"{absolute(file)}.{image.format if image.is_certain else 'img'}"
        restore = f"Restore it to {shown(copy, 1024)}, and then run:"
        as_image = image.convert_command(copy, absolute(file), named)
        as_raw = convert_command(copy, "raw", absolute(file), named)
        why = f"and a restore does not convert it to {named}"
        raise image.refusal(why, f"{restore} {as_image}", f"{restore} {as_raw}")
    if image and (other := image.header.other_file):
        note(f"warning: {image}, which also needs {shown(other, 200)}")
    is_as_named = named == format_by_name(disk) or (header and header.format == named)
    if named not in ("", "raw") and not is_as_named:
        copy = f"{absolute(file)}.raw"
        raise UsageError(
            f"{shown(disk, 255)} is a raw disk, and a restore does not convert it to {named}."
            f" Restore it to {shown(copy, 1024)}, and then run:"
            f" {convert_command(copy, 'raw', absolute(file), named)}"
        )
