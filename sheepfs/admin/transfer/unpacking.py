"""Finds the disk in what a user hands in: through compressors and archives, to its format.

Always holds:
- What is named `.raw`, or declared raw, is taken byte for byte, at any depth.
- The only other host files that are opened are the extents of a VMDK descriptor: regular files in
  its directory that are named after it.
- Raw data is streamed. Only what needs seeking and has no file of its own is spooled, to a file
  without a name.

All of it blocks, and runs in a worker thread of trio.
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

from sheepfs.admin.transfer import image_formats as formats
from sheepfs.admin.transfer.access import without_zeros
from sheepfs.admin.transfer.archives import Member, join_chunks, tar_members, zip_members
from sheepfs.admin.transfer.compression import decompress
from sheepfs.admin.transfer.file_copy import pwrite_all
from sheepfs.admin.transfer.files import check_spool_space, spool_file
from sheepfs.admin.transfer.image_formats import AS_RAW, HEAD, SECTOR, ImageError, shown
from sheepfs.admin.transfer.image_headers import Ranges, check_image
from sheepfs.admin.transfer.sources import FileRange, Piece, Source
from sheepfs.core.errors import UsageError
from sheepfs.runtime.feedback import note

MAX_DEPTH = 4
"""Compressors and archives around a disk."""
MAX_DESCRIPTOR_BYTES = 1 << 20
_NAMES_SHOWN = 6
_NOT_DISK_SUFFIXES = ("iso", "nvram", "fd", "rom", "efi", "vmem", "vmsn", "vmss", "sav")
"""What comes with a virtual machine and may pass for a raw disk."""
_NO_DESCRIPTOR = "the archive also has a VMDK extent without its descriptor"

OpenExtent = Callable[[str], Source]


@dataclass(frozen=True, slots=True)
class CheckedImage:
    """An image that passed `check_image`, for QEMU to read."""

    format: str
    file: FileRange
    data: Ranges | None
    """None: QEMU knows where the data is."""
    offset: int = 0
    """Of its first byte in the disk."""
    extent_size: int | None = None
    """Its bytes in the disk, if it is a sparse extent of a VMDK."""


@dataclass(frozen=True, slots=True)
class _Place:
    """Where in the input a file is."""

    depth: int = 0
    path: str = ""
    """The members that lead here, each with a slash."""
    member: str | None = None
    """What is left of the user's choice."""


@dataclass(slots=True)
class _Extents:
    """The VMDK extents seen in an archive."""

    kept: dict[str, Callable[[], Source]] = field(default_factory=dict)
    imported: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Offset and size of the flat extents that went into the disk before the descriptor came."""


@contextmanager
def naming(name: str) -> Iterator[None]:
    """Put a file's name before the cause of a refusal."""
    try:
        yield
    except (ImageError, UsageError) as error:
        error.args = (f"{name}: {error}",)
        raise


class Unpacker:
    """Unpacks one input.

    Args:
        files: closes the files that are opened.
        image_format: what the disk must be; None: any.
        on_open: gets the descriptor of each extent that is opened, and may refuse it.

    Attributes:
        images: what QEMU has to read of the disk, once `pieces` has ended.
        format: of the disk, by then.
    """

    def __init__(
        self,
        files: ExitStack,
        image_format: str | None,
        on_open: Callable[[int], None] = lambda _fd: None,
    ) -> None:
        self._on_open = on_open
        self._files = files
        self._wanted = image_format
        self.images: list[CheckedImage] = []
        self.format = "raw"

    def pieces(self, source: Source, member: str | None, path: str | None) -> Iterator[Piece]:
        """Yield the raw data of the disk. An empty piece marks its end.

        Args:
            member: which file of an archive is the disk.
            path: of the input, if extents may be looked for beside it.

        Raises:
            ImageError, UsageError, OSError: discard what was yielded.
        """
        beside = partial(self._open_beside, path) if path else None
        return self._file(source, _Place(member=member), beside)

    def _file(
        self, source: Source, place: _Place, open_extent: OpenExtent | None = None
    ) -> Iterator[Piece]:
        if not (head := source.peek(HEAD)):
            raise ImageError("empty: there is no disk in it")
        kind = self._kind(source, head)
        if kind in (*formats.COMPRESSORS, *formats.ARCHIVES):
            if place.depth == MAX_DEPTH:
                raise ImageError(f"more than {MAX_DEPTH} compressors and archives are nested")
            yield from self._container(kind, source, replace(place, depth=place.depth + 1))
        elif place.member is not None:
            raise UsageError(f"not an archive, so it has no member {shown(place.member)}")
        elif kind == "raw":
            yield from self._raw(source, head, is_packed=place.depth > 0)
        elif kind == formats.DESCRIPTOR:
            self._found("vmdk")
            if open_extent is None:
                raise UsageError("a VMDK descriptor without its extents: put all in one archive")
            yield from self._extents(_descriptor(source), open_extent, {})
        elif not source.file:  # Its last sector may yet show that it is a fixed VHD.
            yield from self._file(Source(source.name, self._seekable(source)), place)
        else:
            self._found(kind)
            if kind == "vmdk" and not head[SECTOR : 2 * SECTOR].strip(b"\0"):
                raise UsageError("truncated, or one extent of a split VMDK: give its descriptor")
            self.images.append(self._checked(kind, source))

    def _promised(self, name: str) -> str:
        return self._wanted or formats.kind_by_name(name)

    def _kind(self, source: Source, head: bytes) -> str:
        name, kind = source.name, formats.identify(head)
        if (promised := self._promised(name)) == "raw":
            if kind != "raw" and not self._wanted:
                note(f"{shown(name)} looks like {kind}, but its name says raw: taken as it is")
            return "raw"
        # A flat extent and a fixed VHD begin with whatever their guest wrote.
        if _is_flat(name) and kind not in ("vmdk", formats.DESCRIPTOR):
            return "raw"
        if (file := source.file) and _is_fixed_vhd(file.size, _last_sector(file)):
            return "raw"
        if kind != "raw":
            return kind
        if why := formats.why_no_disk(head):
            raise ImageError(f"this is {why}")
        if head.startswith(b"LUKS\xba\xbe"):
            note(f"{shown(name)} is encrypted with LUKS: the disk stays encrypted")
        if promised == "vmdk" and formats.extent_of(posixpath.basename(name)):
            # Taken as raw, it would be only a part of the disk.
            raise UsageError("one extent of a split VMDK: give its descriptor")
        if promised not in ("", "vhd"):
            raise ImageError(f"not readable as {promised}: damaged or misnamed; {AS_RAW}")
        return "raw"

    def _found(self, image_format: str) -> None:
        if self._wanted not in (None, image_format):
            raise ImageError(f"this is {image_format}, not {self._wanted}")
        self.format = image_format

    def _raw(self, source: Source, head: bytes, is_packed: bool) -> Iterator[Piece]:
        disk_size = partial(self._raw_size, source.name, head, is_packed)
        if file := source.file:  # Refuse it before anything is imported.
            disk_size(file.size, _last_sector(file))
        elif len(head) < HEAD:
            disk_size(len(head), head[-SECTOR:])
        offset, last = 0, b""
        for offset, data in source.pieces():
            if source.peek(1) or offset + len(data) < source.position:
                yield offset, data
            else:
                last = data
        size = disk_size(source.position, last[-SECTOR:])
        if not self._wanted and (end := formats.partitioned_size(head)) > size:
            note(f"{shown(source.name)} may be truncated: it has {size} bytes, partitions {end}")
        elif size % SECTOR and not self._promised(source.name):
            note(f"{shown(source.name)} is taken as raw, but {size} bytes are no whole sectors")
        yield (offset, last[: size - offset]) if last else (size, b"")

    def _raw_size(self, name: str, head: bytes, is_packed: bool, size: int, tail: bytes) -> int:
        """Return how many of a file's bytes are the disk; refuse a file that is none."""
        if (promised := self._promised(name)) == "raw":
            return size
        if not _is_flat(name) and _is_fixed_vhd(size, tail):
            self._found("vhd")
            return size - SECTOR
        if promised == "vhd":
            raise ImageError(f"truncated: the footer of a VHD is missing; {AS_RAW}")
        if size % SECTOR and formats.is_text(head):
            raise ImageError(f"this is text, not a disk image; {AS_RAW}")
        if size < SECTOR:
            raise ImageError(f"truncated: {size} bytes are less than one sector")
        self._found("raw")
        # A container proves itself complete, and some vendors trim the last partition.
        if not is_packed and (end := formats.partitioned_size(head)) > size:
            raise ImageError(f"truncated: it has {size} bytes, its partitions {end}; {AS_RAW}")
        return size

    def _checked(self, image_format: str, source: Source) -> CheckedImage:
        file = self._seekable(source)
        return CheckedImage(image_format, file, check_image(image_format, file.read, file.size))

    def _seekable(self, source: Source) -> FileRange:
        if source.file:
            return source.file
        fd, folder = self._files.enter_context(spool_file())
        for offset, data in source.pieces():
            check_spool_space(fd, folder, len(data))
            for start, part in without_zeros(offset, data):
                pwrite_all(fd, part, start)
        os.ftruncate(fd, source.position)
        return FileRange(fd, 0, source.position)

    # -- archives ---------------------------------------------------------------------------

    def _container(self, kind: str, source: Source, place: _Place) -> Iterator[Piece]:
        if kind in formats.COMPRESSORS:
            inner = Source(formats.decompressed_name(source.name), decompress(kind, source))
            yield from self._file(inner, place)
        elif kind == "tar" and not source.file:
            yield from self._streamed_archive(join_chunks(tar_members(source), True), place)
        else:
            members = tar_members(source) if kind == "tar" else zip_members(self._seekable(source))
            yield from self._indexed_archive(list(join_chunks(members, False)), place)

    def _indexed_archive(self, members: list[Member], place: _Place) -> Iterator[Piece]:
        is_alone = len(members) == 1 and place.member is None
        disks = [m for m in members if is_alone or _is_chosen(m, place)]
        _check_one([m.name for m in disks], [m.name for m in members], place)
        name = disks[0].name
        if not is_alone:
            _check_no_other_extent([m.name for m in members], name, place)
        open_extent = partial(_open_member, {m.name: m.open for m in members}, name)
        with naming(shown(name)):
            yield from self._file(disks[0].open(), _inside(place, name), open_extent)

    def _streamed_archive(self, members: Iterable[Member], place: _Place) -> Iterator[Piece]:
        """Import the first disk as it passes; a second one shows only later."""
        names: list[str] = []
        disks: list[str] = []
        extents, descriptor = _Extents(), None
        for member in members:
            names.append(member.name)
            source = member.open()
            with naming(shown(member.name)):
                if _is_chosen(member, place, source):
                    disks.append(member.name)
                    if len(disks) > 1:
                        continue
                    if self._kind(source, source.peek(HEAD)) == formats.DESCRIPTOR:
                        descriptor = _descriptor(source)
                    else:
                        yield from self._file(source, _inside(place, member.name))
                elif (extent := formats.extent_of(member.name)) and _matches(extent[0], place):
                    yield from self._passing_extent(source, extent[1], extents)
        _check_one(disks, names, place)
        _check_no_other_extent(names, disks[0], place)
        with naming(shown(disks[0])):
            if descriptor is not None:
                self._found("vmdk")
                open_extent = partial(_open_member, extents.kept, disks[0])
                folder = posixpath.join(posixpath.dirname(disks[0]), "")
                if not all(name.startswith(folder) for name in extents.imported):
                    raise ImageError(_NO_DESCRIPTOR)
                imported = {k.removeprefix(folder): v for k, v in extents.imported.items()}
                yield from self._extents(descriptor, open_extent, imported)
            elif extents.imported:
                raise ImageError(_NO_DESCRIPTOR)

    def _passing_extent(self, source: Source, number: str, extents: _Extents) -> Iterator[Piece]:
        """Import a flat extent if its name tells its offset; spool any other."""
        done = extents.imported
        if number == f"f{len(done) + 1:03}" or (number == "flat" and not done):
            offset = sum(size for _, size in done.values())
            yield from source.pieces(offset)
            done[source.name] = offset, source.position
        else:
            extents.kept[source.name] = partial(Source, source.name, self._seekable(source))

    # -- VMDK in several files --------------------------------------------------------------

    def _extents(
        self,
        extents: list[formats.Extent],
        open_extent: OpenExtent,
        imported: dict[str, tuple[int, int]],
    ) -> Iterator[Piece]:
        offset = 0
        for extent in extents:
            with naming(shown(extent.file)):
                if passed := imported.pop(extent.file, None):
                    is_plain = extent.kind == "flat" and not extent.file_offset
                    if not is_plain or passed != (offset, extent.size):
                        raise ImageError("truncated, or not as its descriptor says")
                elif extent.kind == "flat":
                    source = open_extent(extent.file)
                    if source.file:
                        source.file.part(extent.file_offset, extent.size)
                    source.skip(extent.file_offset)
                    yield from Source("", source.take_exactly(extent.size)).pieces(offset)
                    source.skip()
                elif extent.kind == "sparse":
                    image = self._checked("vmdk", open_extent(extent.file))
                    self.images.append(replace(image, offset=offset, extent_size=extent.size))
            offset += extent.size
        if imported:
            raise ImageError(_NO_DESCRIPTOR)
        yield offset, b""

    def _open_beside(self, descriptor: str, name: str) -> Source:
        folder, own = os.path.split(descriptor)
        stem = os.path.splitext(own)[0]
        extent = formats.extent_of(name)
        if not extent or extent[0] != f"{stem}.vmdk":
            raise UsageError(f"not read: an extent must be named like {shown(stem)}-flat.vmdk")
        path = os.path.join(folder, name)
        try:
            if not stat.S_ISREG(os.lstat(path).st_mode):
                raise UsageError("not read: an extent must be a regular file, not a link")
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        except OSError as error:
            raise ImageError(f"this extent cannot be opened: {error.strerror}") from error
        self._files.callback(os.close, fd)
        self._on_open(fd)
        return Source(name, FileRange(fd, 0, os.fstat(fd).st_size))


def _is_flat(name: str) -> bool:
    return name.lower().endswith("-flat.vmdk")


def _last_sector(file: FileRange) -> bytes:
    return file.read(max(file.size - SECTOR, 0), min(file.size, SECTOR))


def _is_fixed_vhd(size: int, last_sector: bytes) -> bool:
    return formats.fixed_vhd_size(last_sector) == size - SECTOR > 0


def _descriptor(source: Source) -> list[formats.Extent]:
    content = source.read(MAX_DESCRIPTOR_BYTES)
    if source.peek(1):
        raise ImageError("damaged: too large for a VMDK descriptor")
    return formats.parse_descriptor(content)


def _open_member(members: dict[str, Callable[[], Source]], descriptor: str, name: str) -> Source:
    if (member := members.get(posixpath.join(posixpath.dirname(descriptor), name))) is None:
        raise ImageError("this extent is not in the archive")
    return member()


def _matches(name: str, place: _Place) -> bool:
    """Return whether the user's choice, if there is one, is this member or lies inside it."""
    choice = place.member
    names = (None, name, f"./{name}", posixpath.basename(name))
    return choice in names or str(choice).startswith(name + "/")


def _inside(place: _Place, name: str) -> _Place:
    choice = place.member or ""
    rest = choice.removeprefix(name + "/") if choice.startswith(name + "/") else None
    return _Place(place.depth, f"{place.path}{name}/", rest)


def _is_chosen(member: Member, place: _Place, opened: Source | None = None) -> bool:
    """Return whether the user chose a member or, without a choice, whether it is a disk."""
    if place.member is not None:
        return _matches(member.name, place)
    name = posixpath.basename(member.name)
    inner = formats.decompressed_name(name)
    # macOS adds `._NAME` with the attributes of each file.
    if name.startswith("._") or formats.extent_of(name):
        return False
    if name.lower().endswith("-ctk.vmdk"):  # ESXi's changed block tracking.
        return False
    if formats.suffix_of(inner) in _NOT_DISK_SUFFIXES:
        return False
    by_name = formats.kind_by_name(inner)
    if by_name in (*formats.FORMATS, *formats.ARCHIVES) or formats.suffix_of(inner) == "img":
        return True
    if member.size < HEAD:
        return False
    # It may hold a disk: passing over it could leave a lesser file as the only choice.
    if by_name not in ("", "ovf") or (inner != name and not formats.suffix_of(inner)):
        return True
    head = (opened or member.open()).peek(HEAD)
    if (kind := formats.identify(head)) != "raw":
        return kind in formats.FORMATS
    return not (member.size % SECTOR or formats.is_text(head) or formats.why_no_disk(head))


def _check_no_other_extent(names: list[str], disk: str, place: _Place) -> None:
    """Refuse to choose `disk` over an extent that has no descriptor."""
    if place.member is not None:
        return
    for name in names:
        extent = formats.extent_of(name)
        if (
            extent
            and not posixpath.basename(name).startswith("._")
            and formats.suffix_of(disk) != "vmdk"
        ):
            _check_one([disk, name], names, place)


def _check_one(disks: list[str], names: list[str], place: _Place) -> None:
    def listed(some: list[str]) -> str:
        more = f" and {len(some) - _NAMES_SHOWN} more" if len(some) > _NAMES_SHOWN else ""
        return ", ".join(shown(place.path + name) for name in some[:_NAMES_SHOWN]) + more

    if len(disks) > 1:
        raise UsageError(f"has {len(disks)} disks, choose one with --member: {listed(disks)}")
    if disks:
        return
    if not names:
        raise ImageError("empty: the archive has no regular file")
    if place.member is not None:
        raise UsageError(f"has no member {shown(place.member)}, only {listed(names)}")
    raise ImageError(f"no disk is recognised (--member chooses one) among {listed(names)}")
