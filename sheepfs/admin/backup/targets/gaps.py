"""What a VM had, but its set lacks, in sentences. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from sheepfs.admin.backup.targets.points import Point


def of_set(point: Point, names: Mapping[str, str]) -> Iterator[str]:
    """Yield the gaps of a point's set, and then the VM's disks that are not of its instant.

    Args:
        names: of the disks that the target has, by `Point.disk`.
    """
    if not (point.vm_set and point.vm_set.vm):
        return
    vm_set = point.vm_set
    yield from vm_set.gaps
    for vdi in vm_set.left_out:
        in_target = names.get(f"{point.cluster}/{vdi}")
        name = in_target or dict(vm_set.names).get(vdi, "one of its disks")
        if vdi in vm_set.shared_written:
            yield f"{name} is shared, and is not of the same instant as the others"
        elif vdi in vm_set.shared:
            continue
        elif in_target:
            yield f"{name} is backed up separately, for sheepctl backup restore"
        else:
            yield f"{name} has no backup in this target"
