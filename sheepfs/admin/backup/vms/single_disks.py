"""What replacing single disks with their points does to the overlays on them."""

from __future__ import annotations

from collections.abc import Mapping

from sheepfs.admin.backup.targets.points import Point
from sheepfs.admin.backup.targets.repository import Repository
from sheepfs.admin.backup.vms import comparing, overlays
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import is_data_disk
from sheepfs.admin.base.text import some_of
from sheepfs.admin.disks import image_disks, vdis
from sheepfs.admin.transfer.access import Access, image_info
from sheepfs.core.errors import ConflictError, SheepError
from sheepfs.runtime.feedback import note


async def check_overlays(
    client: Client, repository: Repository, points: Mapping[str, Point], *, force: bool
) -> dict[str, SheepError]:
    """Warn of each overlay whose base would change, and return the refusals by the disk's name.

    A disk with one chain of overlays is a single VM's, and the administrator may be restoring its
    files one by one. A disk with several is shared, and is replaced only with `force`.

    Args:
        points: by the names of the disks that they are to replace.
    """
    disks = {d.name: d for d in await vdis.list_all(client) if is_data_disk(d.name, d.record)}
    images = [disk for disk in disks.values() if image_disks.may_be_image(disk.name)]
    refusals: dict[str, SheepError] = {}
    async with client.connect() as cluster:
        access, mounts = Access(cluster), overlays.known_mounts(disks.values(), None)
        by_base = await overlays.read(access, images, disks, mounts)
        for name in points.keys() & by_base.keys() & disks.keys():
            above = [disk.name for disk in overlays.above(by_base, name)]
            others = [each for each in above if each not in points]
            base = image_info(disks[name])
            if not others or await comparing.equals(access, repository, base, points[name]):
                continue
            why = f"replacing {name} changes what the VMs of {some_of(others)} read"
            if sum(each not in by_base for each in above) > 1 and not force:
                refusals[name] = ConflictError(
                    f"{why}. Restore a copy with --name. If they all need this point, for example"
                    " because their template was damaged, stop them and give --force"
                )
            else:
                note(f"warning: {why}. Restore those files too, unless they fit this point")
    return refusals
