"""Which of the cluster's disks name others in their headers, whether or not a VM uses them."""

from __future__ import annotations

import posixpath
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress

from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.hypervisor import image_links
from sheepfs.admin.hypervisor.image_links import HEAD_BYTES, UNDECLARED, HeaderError
from sheepfs.admin.hypervisor.vm_archive import Archive
from sheepfs.admin.transfer import digests
from sheepfs.admin.transfer.access import Access, image_info
from sheepfs.core.errors import VdiNotFoundError
from sheepfs.mount.mountpoint import is_sheepfs
from sheepfs.mount.worker_paths import front_of
from sheepfs.runtime import mountinfo
from sheepfs.runtime.tasks import for_each

_HEADERS_AT_ONCE = 16


def known_mounts(disks: Iterable[VdiInfo], archive: Archive | None) -> set[str]:
    """Return the directories at which some host is known to mount the cluster."""
    mounts = {front_of(str(each.path)) for each in mountinfo.read() if is_sheepfs(each)}
    mounts.update(front_of(disk.held_by.split(":", 2)[-1]) for disk in disks if disk.held_by)
    for source, disk in {**archive.media, **archive.disks}.items() if archive else ():
        if source.endswith(f"/{disk.name}"):
            mounts.add(source.removesuffix(f"/{disk.name}"))
    return {mount for mount in mounts if mount.startswith("/")}


def name_in(mounts: Collection[str], path: str) -> str:
    """Return the disk's name that a path has in one of these mounts; else empty."""
    inside = [mount for mount in mounts if path.startswith(f"{mount}/")]
    return path.removeprefix(f"{max(inside, key=len)}/") if inside else ""


async def read(
    access: Access, disks: Sequence[VdiInfo], names: Collection[str], mounts: Collection[str]
) -> dict[str, list[VdiInfo]]:
    """Return the overlays among `disks`, by the name of each file that their headers need.

    Args:
        names: of all disks that exist, or are about to.
    """
    found: dict[str, list[VdiInfo]] = defaultdict(list)

    async def look_at(disk: VdiInfo) -> None:
        # QEMU cannot follow a header that is damaged or gone, either.
        with suppress(VdiNotFoundError, HeaderError, *digests.UNREADABLE):
            image = await access.image(image_info(disk))
            head = await image.read(0, min(image.size, HEAD_BYTES))
            # No definition declares the format of such a disk.
            for link in image_links.links(head, UNDECLARED):
                with suppress(HeaderError):
                    found[_resolve(link.locate(disk.name)[0], names, mounts)].append(disk)

    await for_each(look_at, disks, _HEADERS_AT_ONCE)
    return dict(found)


def _resolve(path: str, names: Collection[str], mounts: Collection[str]) -> str:
    """Return the name of the disk that a path in a header means; empty if it means none."""
    path = posixpath.normpath(path)
    if not path.startswith(("/", "../")):
        return path
    if name := name_in(mounts, path):
        return name
    # Another host may mount the cluster anywhere, so the end of the path must do.
    parts = path.split("/")
    endings = ("/".join(parts[start:]) for start in range(1, len(parts)))
    return next((ending for ending in endings if ending in names), "")


def above(overlays: Mapping[str, Sequence[VdiInfo]], name: str) -> list[VdiInfo]:
    """Return the overlays that read a disk, directly or through other overlays, lowest first."""
    found = list(overlays.get(name, ()))
    for overlay in found:  # It grows by the overlays that are found.
        found.extend(each for each in overlays.get(overlay.name, ()) if each not in found)
    return found
