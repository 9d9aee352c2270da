"""The points of a target as files, in a folder for each disk: `images/vm1/<id>@<tag>.raw`.

Always holds:
- A file's name has the id of its point. So a path never leads to other data after a new mount,
  which would corrupt an overlay that has it as its backing file.
- A file ends in `.qcow2` if its disk's name did. The contents never decide, because a guest can
  write a qcow2 header to its raw disk, and name any file of the host as the backing file.
- The folders come from the catalogue. A point's manifest is read only when its file is asked for,
  and only a few facts of it are kept, since a manifest grows with its disk.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from os.path import splitext
from typing import NamedTuple

from sheepfs.admin.backup.targets.fetch_cache import FetchCache
from sheepfs.admin.backup.targets.index import PAGE_BYTES
from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.random_access import PointReader
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.targets.store import DamagedError
from sheepfs.core.errors import UsageError, VdiNotFoundError
from sheepfs.core.geometry import MAX_VDI_SIZE
from sheepfs.core.names import check_tag, check_vdi_name
from sheepfs.metadata.vm_sets import is_state_disk
from sheepfs.runtime.feedback import note
from sheepfs.runtime.tasks import gather

_UNNAMED = "unnamed"
"""Stands for a disk's name or a tag that cannot be part of a path."""
_LISTED_AT_ONCE = 32
_RAW, _QCOW2 = ".raw", ".qcow2"


@dataclass(slots=True, eq=False)
class Folder:
    """A folder of the cluster, or a disk, or both if they have the same name."""

    name: str
    folders: dict[str, Folder] = field(default_factory=dict)
    points: list[str] = field(default_factory=list)

    def count(self) -> int:
        """Return the number of its entries."""
        return len(self.folders) + len(self.points)


class File(NamedTuple):
    """What a listing shows of a point."""

    stem: str
    suffix: str
    point_id: str
    size_bytes: int
    allocated_bytes: int
    created: float
    is_secret: bool
    """It is a VM's state disk."""

    @property
    def name(self) -> str:
        """`<id>@<tag>.raw` or `<id>@<tag>.qcow2`."""
        return self.stem + self.suffix


class PointTree:
    """The points that a target had at one time. The methods raise like `FetchCache.wait`.

    Args:
        manifests: the name of each point's manifest, by the point's id.
        disks: the name of each point's disk, likewise.
    """

    def __init__(
        self,
        repository: Repository,
        cache: FetchCache,
        manifests: Mapping[str, str],
        disks: Mapping[str, str],
    ) -> None:
        self.root = Folder("")
        self._repository = repository
        self._cache = cache
        self._manifests = manifests
        self._files: dict[str, File] = {}
        for point_id, disk in sorted(disks.items()):
            folder = self.root
            for name in _folder_path(disk).split("/"):
                folder = folder.folders.setdefault(name, Folder(name))
            folder.points.append(point_id)

    async def find(self, folder: Folder, name: str) -> Folder | File | None:
        """Look up a name. The root also has each point without its tag, but does not list it."""
        if name in folder.folders:
            return folder.folders[name]
        stem, suffix = splitext(name)
        point_id = stem.partition("@")[0]
        is_by_id = folder is self.root and stem in self._manifests
        file = await self._file(point_id) if is_by_id or point_id in folder.points else None
        # Earlier releases named every point `.raw`, and overlays may still have those paths.
        if file is None or suffix not in (file.suffix, _RAW):
            return None
        return file if is_by_id or stem == file.stem else None

    async def entries(self, folder: Folder, start: int) -> Sequence[Folder | File | None]:
        """Return a folder's next few entries from a position; None for a point that is left out."""
        if start < len(folder.folders):
            return [*folder.folders.values()][start : start + _LISTED_AT_ONCE]
        start -= len(folder.folders)
        found = await gather(self._file, folder.points[start : start + _LISTED_AT_ONCE])
        return [file for _, file in found]

    async def open(self, file: File) -> PointReader:
        """Open a point. Raises VdiNotFoundError if it was forgotten since the listing."""
        # Its data may still be there, but no pin would keep the next prune from deleting that.
        if not await self._cache.uncached(partial(self._repository.is_listed, file.point_id)):
            raise VdiNotFoundError(f"point {file.point_id} was pruned after the target was mounted")
        return PointReader(self._repository, self._cache, await self._manifest(file.point_id))

    async def _manifest(self, point_id: str) -> Point:
        request = partial(self._repository.manifest, self._manifests[point_id])
        return await self._cache.uncached(request)

    async def _file(self, point_id: str) -> File | None:
        if point_id not in self._files:
            try:
                self._files[point_id] = _file_of(await self._manifest(point_id))
            except DamagedError as error:
                note(f"point {point_id} is left out, because it is pruned or damaged: {error}")
        return self._files.get(point_id)


def _folder_path(disk: str) -> str:
    path = disk.removesuffix(".raw")
    try:
        check_vdi_name(path)
    except UsageError:
        return _UNNAMED
    return path


def _file_of(point: Point) -> File:
    if point.size > MAX_VDI_SIZE:
        raise DamagedError(f"no disk has {point.size} bytes")
    tag = point.tag
    try:
        check_tag(tag)
    except UsageError:
        tag = _UNNAMED
    # Never 0 for a point with data: `tar --sparse` would take the whole file for a hole.
    allocated = min(point.allocated or len(point.pages) * PAGE_BYTES, point.size)
    return File(
        stem=f"{point.id}@{tag}",
        suffix=_QCOW2 if point.name.lower().endswith(_QCOW2) else _RAW,
        point_id=point.id,
        size_bytes=point.size,
        allocated_bytes=allocated,
        created=point.created,
        is_secret=is_state_disk(point.name),
    )
