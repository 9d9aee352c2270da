"""What a libvirt domain has that can hold its guest's data. It reads files, so it blocks."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from xml.etree.ElementTree import Element

from sheepfs.api.hypervisor import vm_archive
from sheepfs.api.hypervisor.guests import Domain
from sheepfs.api.hypervisor.image_files import ImageFiles, backing_file
from sheepfs.api.hypervisor.sightings import Sighting

_MAX_CHAIN = 200


def read(files: ImageFiles, domain: Domain, logs: str, vm: Sighting) -> Callable[[str], bytes]:
    """Fill in the disks that a domain has now or at its next start, and return its packer."""
    with suppress(OSError):
        vm.last_run = os.stat(f"{logs}/{vm.name}.log").st_mtime
    ids: dict[str, int] = {}
    seen = set[str]()
    for device in domain.disks:
        is_written = device.find("readonly") is None
        try:
            for source, path in _chain(device, domain.pools):
                if source in seen:
                    break
                seen.add(source)
                if disk := files.disk_at(path) if path else None:
                    ids[source] = disk.id
                    (vm.written if is_written else vm.read).append(disk.id)
                else:
                    vm.outside.append(source)
                is_written = False
        except OSError as error:
            vm.error = f"{error.filename or 'a disk'} cannot be read: {error.strerror}"
    names = {vdi: files.disks[vdi].name for vdi in ids.values()}
    pack = partial(vm_archive.pack_libvirt, domain.xml, ids, names=names)
    return lambda cluster: pack(cluster=cluster)


def _chain(device: Element, pools: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield a disk and its backing files: how each is named, and its path if it is a file."""
    path, is_qcow2 = "", False
    for layer in (device, *device.iter("backingStore")):
        if (source := layer.find("source")) is None:
            return  # An empty element ends the chain.
        path = source.get("file", "")
        if pool := source.get("pool"):
            path = f"{pools[pool]}/{source.get('volume')}" if pools.get(pool) else ""
            yield f"{pool}/{source.get('volume')}", path
        else:
            yield path or source.get("dev") or source.get("name") or "a device", path
        is_qcow2 = bool(layer.findall("*[@type='qcow2']"))
    # Of a stopped domain, libvirt shows no chain.
    for _ in range(_MAX_CHAIN):
        if not (path and is_qcow2):
            return
        path, is_qcow2 = backing_file(path)
        if path:
            yield path, path
