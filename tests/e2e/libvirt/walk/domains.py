"""VMs without a system: what libvirt and QEMU say that they have, and what they read.

A VM stays paused. The monitor's `qemu-io` writes and reads for it, through the same device and the
same chain of images as a guest would. Its disks are SCSI disks, which need no guest to be detached.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from xml.etree import ElementTree

from e2e.libvirt.hypervisor import DISKS, FILES

BLOCK_BYTES = 64 << 10
"""A cluster of qcow2, so that each block of a device can be in another image of its chain."""
BLOCKS = 3
DISK_BYTES = BLOCKS * BLOCK_BYTES

_DOMAIN = """
<domain type="qemu">
  <name>{name}</name>
  <uuid>{uuid}</uuid>
  <memory unit="MiB">4</memory>
  <os><type arch="x86_64" machine="pc">hvm</type></os>
  <features><acpi/></features>
  <devices>
    <controller type="scsi" model="virtio-scsi"/>
    <controller type="usb" model="none"/>
    <memballoon model="none"/>
    {disks}
  </devices>
</domain>
"""
_DISK = """
<disk type="file" device="disk">
  <driver name="qemu" type="{image_format}" cache="{cache}"/>
  <source file="{path}"/>
  <target dev="{target}" bus="scsi"/>
  <alias name="ua-{target}"/>
  {shareable}
</disk>
"""
_DUMPED_BYTE = re.compile(r"^[0-9a-f]{8}:  ([0-9a-f]{2}) ", re.MULTILINE)
_READS = [f"read -v {block * BLOCK_BYTES} 1" for block in range(BLOCKS)]


def is_in_cluster(path):
    """Return whether a host's file is a disk of the cluster."""
    return path.is_relative_to(DISKS)


def disk_xml(target, path, image_format, is_shareable=False):
    """Return a disk as libvirt defines it."""
    return _DISK.format(
        target=target,
        path=path,
        image_format=image_format,
        cache="none" if is_in_cluster(path) else "writeback",
        shareable="<shareable/>" if is_shareable else "",
    )


@dataclass(frozen=True)
class Device:
    """A disk of a VM."""

    target: str
    image_format: str
    is_shareable: bool
    layers: tuple[tuple[Path, ...], ...]
    """Its images, top first. Each is followed by its data file or its extents."""
    can_open: bool
    declared: frozenset[Path] = field(compare=False)
    """The backing files in its XML. QEMU opens them even if virt-clone has flattened the image."""

    @property
    def top(self):
        return self.layers[0][0]

    @property
    def files(self):
        return [path for layer in self.layers for path in layer]


class Vm:
    """A domain that is defined on a host.

    Attributes:
        devices: by target, as of the last `inspect`.
    """

    def __init__(self, host, name):
        self.host = host
        self.name = name
        self.uuid = host.virsh("domuuid", name)
        self.is_running = False
        self.inspect()

    @classmethod
    def define(cls, host, name, uuid, disks):
        """Define a VM, whose disks are given as XML."""
        text = _DOMAIN.format(name=name, uuid=uuid, disks="".join(disks))
        host.virsh("define", hand_over(host, text))
        return cls(host, name)

    def __str__(self):
        return self.name

    @property
    def files(self):
        return {path for device in self.devices.values() for path in device.files}

    def virsh(self, command, *words):
        return self.host.virsh(command, self.uuid, *words)

    def inspect(self):
        """Ask libvirt for the VM's disks, and qemu-img for the files behind them."""
        domain = ElementTree.fromstring(self.virsh("dumpxml"))
        devices = map(self._device, domain.iterfind("devices/disk"))
        self.devices = {device.target: device for device in devices}

    def _device(self, disk):
        top, image_format = Path(disk.find("source").get("file")), disk.find("driver").get("type")
        layers, below = self._layers(top, image_format), disk.findall(".//backingStore/source")
        return Device(
            target=disk.find("target").get("dev"),
            image_format=image_format,
            is_shareable=disk.find("shareable") is not None,
            layers=layers or ((top,),),
            can_open=bool(layers),
            declared=frozenset(Path(source.get("file")) for source in below),
        )

    def _layers(self, top, image_format):
        if image_format == "raw":
            return ((top,),) if self.host.reach(top).exists() else ()
        options = "-U", "--backing-chain", "--output=json", "-f", image_format
        done = self.host.run("qemu-img", "info", *options, top, check=False)
        return () if done.returncode else tuple(map(_files_of, json.loads(done.stdout)))

    def start(self):
        self.virsh("start", "--paused")
        self.is_running = True

    def stop(self):
        if self.is_running:
            self.virsh("destroy")
            self.is_running = False

    def write(self, target, block, byte):
        """Fill the start of a block through a device, and flush."""
        self._through(target, f"write -q -P {byte} {block * BLOCK_BYTES} 4k", "flush")
        blocks = self._read(self.devices[target])
        assert blocks, f"{self} cannot read {target}"
        assert blocks[block] == byte, f"{self} cannot write {target}"

    def read(self):
        """Return the first byte of each block, by target; None for a device that cannot be read."""
        return {target: self._read(device) for target, device in self.devices.items()}

    def _read(self, device):
        if self.is_running:
            said = self._through(device.target, *_READS)
        else:
            commands = [word for read in _READS for word in ("-c", read)]
            options = "-r", "-U", "-f", device.image_format
            said = self.host.run("qemu-io", *options, *commands, device.top, check=False).stdout
        found = tuple(int(byte, 16) for byte in _DUMPED_BYTE.findall(said))
        return found if len(found) == BLOCKS else None

    def _through(self, target, *commands):
        """Run commands of qemu-io in the VM's QEMU, which prints their results to its log."""
        with self.host.reach(Path(f"/var/log/libvirt/qemu/{self.name}.log")).open() as log:
            log.seek(0, 2)
            answers = [
                self.virsh("qemu-monitor-command", "--hmp", f'qemu-io -d ua-{target} "{command}"')
                for command in commands
            ]
            return "\n".join([*answers, log.read()])


def _files_of(image):
    """Return the files of one image that `qemu-img info` describes."""
    details = image.get("format-specific", {}).get("data", {})
    names = [image["filename"], *(extent["filename"] for extent in details.get("extents", ()))]
    if "data-file" in details:
        names.append(details["data-file"])
    return tuple(map(Path, names))


def hand_over(host, xml):
    """Put some XML where the host's virsh can read it, and return that path."""
    (host.files / "given.xml").write_text(xml)
    return FILES / "given.xml"
