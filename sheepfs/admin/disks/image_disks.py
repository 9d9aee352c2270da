"""Keeps operations from taking a qcow2 disk, or another image, for its guest's raw data.

Only a VM's definition knows a disk's format, and a guest can write any header into a raw disk. So:

- A disk that is named `.raw` is raw, and is never read here.
- Another disk is an image if it begins like one. That is certain only if its suffix agrees.
- A header only ever leads to a refusal, a warning or a plain copy. No file that it names is opened.
- Unless the format is certain, a refusal also gives the command for a raw disk. So a guest cannot
  block its administrator.
"""

from __future__ import annotations

import posixpath
import re
from contextlib import suppress
from dataclasses import dataclass
from textwrap import indent

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import SnapshotInfo, VdiInfo
from sheepfs.admin.disks.qemu_commands import (
    convert_command,
    exact_size,
    mount_of,
    mount_of_cluster,
    with_folder,
)
from sheepfs.core.errors import UnreachableError, UsageError, VdiNotFoundError
from sheepfs.core.image_header import HEAD, ImageHeader, format_by_name, read_header
from sheepfs.core.names import folder_of, full_name, split_name
from sheepfs.core.quoting import command, printable, quoted
from sheepfs.runtime.callbacks import OperationError, read_bytes
from sheepfs.runtime.feedback import note
from sheepfs.runtime.units import format_size

_RESIZABLE = ("qcow2", "qed")
"""The formats that qemu-img can resize."""


@dataclass(frozen=True, slots=True)
class ImageDisk:
    """A disk or a snapshot that begins like an image.

    Attributes:
        name: its file in the mount.
    """

    name: str
    header: ImageHeader

    @property
    def format(self) -> str:
        """As its header says."""
        return self.header.format

    @property
    def is_certain(self) -> bool:
        """Whether its name, which no guest chooses, confirms the format."""
        return format_by_name(split_name(self.name)[0]) == self.format

    def __str__(self) -> str:
        verb = "is" if self.is_certain else "looks like"
        return f"{printable(self.name)} {verb} a {self.format} image"

    def completed(self, typed: str) -> str:
        """Return the name for a copy of it: with its own suffix, where a raw disk gets `.raw`."""
        if format_by_name(typed) or not self.is_certain:
            return typed
        return typed + posixpath.splitext(split_name(self.name)[0])[1]

    def note_misnamed(self, name: str) -> None:
        """Warn if the name for a copy of it promises another format."""
        if (named := format_by_name(name)) not in ("", self.format):
            note(f"warning: {self}, but the name {printable(name)} says that it is {named}")

    def convert_command(self, source: str, target: str, target_format: str) -> str:
        """Return the command that copies its guest's disk between two absolute paths."""
        convert = convert_command(source, self.format, target, target_format)
        if self.format == "qcow2" and self.header.data_file[:1] not in ("", "/"):
            # QEMU looks for a relative data file in its working directory.
            return f"({command('cd', posixpath.dirname(source))} && {convert})"
        return convert

    def refusal(self, why: str, as_image: str, as_raw: str) -> UsageError:
        """Return an error with the advice for an image, and for a raw disk if it may be one."""
        if self.is_certain:
            return UsageError(f"{self}, {why}. {as_image}")
        return UsageError(
            f"{self}, {why}. A guest can make a raw disk look so: check the format in its VM's"
            f" definition.\nIf that is {self.format}:\n{indent(as_image, '  ')}"
            f"\nIf that is raw:\n{indent(as_raw, '  ')}"
        )


def may_be_image(name: str) -> bool:
    """Return whether a disk's or a snapshot's name leaves its format open."""
    return not split_name(name)[0].endswith(".raw")


def image_in(name: str, head: bytes) -> ImageDisk | None:
    """Return the image that a disk holds, given its first `HEAD` bytes; None if it is raw."""
    header = read_header(head) if may_be_image(name) else None
    return ImageDisk(name, header) if header else None


async def inspect(client: Client, item: VdiInfo | SnapshotInfo) -> ImageDisk | None:
    """Return the image that a disk or a snapshot holds, also while it is in use."""
    is_written = bool(item.size and item.record.maps)
    if not (may_be_image(item.name) and is_written):
        return None
    async with client.connect() as cluster:
        cluster.names_changed()  # It may be too new for the cached listing.
        cluster.catalog.snapshots.remember(item.record)
        async with cluster.opened(item.id) as volume:
            try:
                head = await read_bytes(volume, 0, min(HEAD, volume.size))
            except OperationError:  # A damaged disk must still be cloned for its rescue.
                note(f"the start of {printable(item.name)} cannot be read: it is taken for raw")
                return None
    return image_in(item.name, head)


async def _inspect_for_rename(client: Client, item: VdiInfo | SnapshotInfo) -> ImageDisk | None:
    """Like `inspect`, but a disk that is not named like an image needs no storage daemon."""
    try:
        return await inspect(client, item)
    except UnreachableError:
        if promised_format(split_name(item.name)[0]):
            raise
        note(f"{printable(item.name)} cannot be read now, so it is taken for raw")
        return None


# -- the rules of each operation ------------------------------------------------------------


async def name_for(client: Client, source: VdiInfo | SnapshotInfo, typed: str) -> str:
    """Complete the typed name of a clone or a renamed disk. Only a raw disk gets `.raw`."""
    if typed != full_name(typed) and (image := await _inspect_for_rename(client, source)):
        return image.completed(typed)
    return full_name(typed)


def name_like(original: str, typed: str) -> str:
    """Complete a typed name where only the original's name is known, and not its contents."""
    named = promised_format(original)
    if named and format_by_name(typed) == named:
        return typed
    if named:
        note(
            f"warning: {printable(original)} is named like a {named} image, but the name"
            f" {printable(full_name(typed))} says that it is raw"
        )
    return full_name(typed)


def promised_format(name: str) -> str:
    """Return the format that a disk's name promises, unless raw data would suit the name too."""
    named = format_by_name(name)
    # sheepfs calls every disk a VDI, and a fixed VHD and the extent of a VMDK have no header.
    is_extent = re.search(r"-(flat|f\d{3,})\.vmdk$", name)
    return "" if named in ("raw", "vdi", "vhd") or is_extent else named


async def is_taken(client: Client, name: str) -> bool:
    """Return whether a disk has a name. No advised command may write to such a file."""
    return await _family_of(client, name) is not None


async def why_not_empty(client: Client, name: str, size: int) -> str:
    """Return why an empty disk should not have a name and a size; empty if it may."""
    if not (size and (named := promised_format(name))) or await is_taken(client, name):
        return ""
    path = posixpath.join(await mount_of_cluster(client), name)
    create = command(f"qemu-img create -f {named}", path, exact_size(size))
    return (
        f"an empty disk is raw, so no VM could open {printable(name)} as {named}. To make such an"
        f" image, run: {with_folder(create, path)}"
    )


async def check_resize(
    client: Client, disk: VdiInfo, size: int, *, shrink: bool, is_relative: bool
) -> None:
    """Refuse to resize an image's file, which is not the size that its guest sees (UsageError)."""
    if not (image := await inspect(client, disk)):
        return
    path = posixpath.join(await mount_of(disk), disk.name)
    as_raw = _resize_advice(path, "raw", disk.size, size, shrink)
    if image.format in _RESIZABLE:
        present = image.header.guest_size or 0
        wanted = max(0, present + size - disk.size) if is_relative else size
        as_image = _resize_advice(path, image.format, present, wanted + -wanted % 512, shrink)
    else:
        as_image = await _raw_copy_advice(client, image, path)
    raise image.refusal("so resizing its file would not resize its guest's disk", as_image, as_raw)


async def _raw_copy_advice(client: Client, image: ImageDisk, path: str) -> str:
    name = split_name(image.name)[0]
    while await is_taken(client, f"{name}.raw"):
        name += "-copy"
    target = posixpath.join(posixpath.dirname(path), f"{posixpath.basename(name)}.raw")
    convert = image.convert_command(path, target, "raw")
    return f"qemu-img cannot resize it either. While its VM is off, make a raw disk: {convert}"


def _resize_advice(path: str, image_format: str, present: int, size: int, shrink: bool) -> str:
    options = f"-f {image_format} --shrink" if shrink else f"-f {image_format}"
    resize = command(f"qemu-img resize {options}", path, exact_size(size))
    advice = f"While its VM is off, run: {resize}"
    if size > present:  # virsh would shrink a disk without asking.
        live = command("virsh blockresize VM", path, exact_size(size))
        advice += f"\nWhile it runs, put its name in place of VM: {live}"
    return advice


async def check_clone(
    client: Client, source: VdiInfo | SnapshotInfo, name: str, size: int | None
) -> None:
    """Refuse a clone of an image that would not be a disk of its own, as asked (UsageError)."""
    if not (image := await inspect(client, source)) or await is_taken(client, name):
        return
    await _check_suffix(image, source, name)
    if image.header.data_file:
        why = f"and a clone would write into the same data file, {_shown(image.header.data_file)}"
    elif lost := await _lost_file(client, image, name):
        why = f"and in another folder it would not find {_shown(lost)}, whose name is relative"
    elif size is not None and size != source.size:
        raise await _refused_size(client, image, source, name, size)
    else:
        return
    mount = await mount_of(source)
    old, new = posixpath.join(mount, source.name), posixpath.join(mount, name)
    raise image.refusal(why, _copy_advice(image, old, new), _copy_advice(None, old, new))


async def _refused_size(
    client: Client, image: ImageDisk, source: VdiInfo | SnapshotInfo, name: str, size: int
) -> UsageError:
    mount, why = await mount_of(source), "so the size of a clone's file is not its guest's"
    path = posixpath.join(mount, name)

    def advice(image_format: str) -> str:
        resize = command(f"qemu-img resize -f {image_format}", path, exact_size(size))
        return f"Clone it without a size, and then run: {resize}"

    if image.format in _RESIZABLE:
        return image.refusal(why, advice(image.format), advice("raw"))
    as_image = await _raw_copy_advice(client, image, posixpath.join(mount, source.name))
    return image.refusal(why, as_image, advice("raw"))


def _copy_advice(image: ImageDisk | None, old: str, new: str) -> str:
    if image:
        convert = image.convert_command(old, new, image.format)
    else:
        convert = convert_command(old, "raw", new, "raw")
    return f"While its VM is off, make a whole copy: {with_folder(convert, new)}"


async def check_rename(client: Client, disk: VdiInfo, new: str) -> None:
    """Refuse a name under which an image would be misread, or be incomplete (UsageError)."""
    is_in_place = folder_of(new) == folder_of(disk.name)
    if is_in_place and format_by_name(new) in ("", format_by_name(disk.name)):
        return  # Nothing can go wrong, so the storage daemons need not answer.
    if (image := await _inspect_for_rename(client, disk)) and not await is_taken(client, new):
        await _check_suffix(image, disk, new)
        if lost := await _lost_file(client, image, new):
            raise await _refused_move(image, disk, new, lost)


async def check_folder_rename(client: Client, inside: list[VdiInfo], old: str, new: str) -> None:
    """Refuse to move a folder away from a file that one of its images needs (UsageError)."""
    if folder_of(old) == folder_of(new):
        return
    for disk in inside:
        name = new + disk.name.removeprefix(old)
        if not (image := await _inspect_for_rename(client, disk)) or await is_taken(client, name):
            continue
        lost = await _lost_file(client, image, name)
        if lost and not _beside(disk.name, lost).startswith(f"{old}/"):
            raise await _refused_move(image, disk, name, lost)


async def _refused_move(image: ImageDisk, disk: VdiInfo, new: str, lost: str) -> UsageError:
    mount, header = await mount_of(disk), image.header
    path, new_path = posixpath.join(mount, disk.name), posixpath.join(mount, new)
    if header.backing_format and not header.data_file:
        backing = f"-F {quoted(header.backing_format)} -b {quoted(_beside(path, lost))}"
        rebase = command(f"qemu-img rebase -u -f qcow2 {backing}", path)
        as_image = f"While its VM is off, make that name absolute, and then try again: {rebase}"
    else:
        as_image = _copy_advice(image, path, new_path)
    move = with_folder(command("mv", path, new_path), new_path)
    why = f"and in another folder it would not find {_shown(lost)}, whose name is relative"
    return image.refusal(why, as_image, f"Move it in the mount: {move}")


async def _check_suffix(image: ImageDisk, source: VdiInfo | SnapshotInfo, name: str) -> None:
    """Refuse a name that promises another format. In doubt, the administrator knows better."""
    named = format_by_name(name)
    if named in ("", image.format) or not image.is_certain:
        image.note_misnamed(name)
        return
    mount = await mount_of(source)
    old, new = posixpath.join(mount, source.name), posixpath.join(mount, name)
    raise UsageError(
        f"{image}, but the name {printable(name)} says {named}. Keep its suffix, or convert it"
        f" while its VM is off: {with_folder(image.convert_command(old, new, named), new)}"
    )


async def _lost_file(client: Client, image: ImageDisk, new: str) -> str:
    """Return a relative name in the header that would lead elsewhere under the new name."""
    for file in filter(None, (image.header.backing_file, image.header.data_file)):
        before, after = _beside(image.name, file), _beside(new, file)
        is_protocol = ":" in file.partition("/")[0]
        if before == after or is_protocol:
            continue
        # The file may have been moved, or cloned, ahead of the image.
        needed, found = await _family_of(client, before), await _family_of(client, after)
        if found is None or needed not in (None, found):
            return file
    return ""


async def _family_of(client: Client, file: str) -> int | None:
    with suppress(VdiNotFoundError, UsageError):
        return (await client.catalog.vdis.get(split_name(file)[0]))[0].family
    return None


def _beside(name: str, file: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(name), file))


async def note_partial_rollback(client: Client, disk: VdiInfo) -> None:
    """Warn if a disk that was rolled back keeps its guest's data in another file."""
    if (image := await inspect(client, disk)) and image.header.data_file:
        file = _shown(image.header.data_file)
        note(f"warning: {image}, whose data is in {file}. Roll that back to the same time, too")


def describe(header: ImageHeader) -> str:
    """Describe an image for a table of facts."""
    parts = [f"{header.format}, by its header"]
    if header.guest_size is not None:
        parts.append(f"its guest sees {format_size(header.guest_size)}")
    if header.backing_file:
        parts.append(f"backing file {_shown(header.backing_file)}")
    if header.data_file:
        parts.append(f"data file {_shown(header.data_file)}")
    return "; ".join(parts)


def _shown(file: str) -> str:
    return printable(file[:200])
