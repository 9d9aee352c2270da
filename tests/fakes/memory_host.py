"""A host whose virtual machine is only told of: for what the API does around QEMU."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import trio

from ebs.local_machines import LocalMachines
from sheepfs.admin.platforms.ebs.records import InstanceRecord
from sheepfs.core.ebs_ids import Ids
from sheepfs.metadata.catalog import Catalog

VM1 = "i-00000000000040008"
"""It runs, and has no disk yet."""


class MemoryHost(LocalMachines):
    """Stands in for the host of a service."""

    def __init__(self, catalog: Catalog) -> None:
        super().__init__("host1", catalog, Ids("0" * 32), Path(), Path())
        uuid = "00000000-0000-4000-8000-000000000001"
        self.known = {VM1: InstanceRecord("host1", uuid, "vm1", "running")}
        self.off: set[str] = set()

    async def run(self) -> None:
        await trio.sleep_forever()

    def instances(self) -> dict[str, InstanceRecord]:
        return self.known

    def switched_off(self) -> set[str]:
        return self.off

    async def attach(self, instance: str, vdi: int, device: str) -> None:
        self._plug(instance, {str(vdi): device})

    async def detach(self, instance: str, vdi: int) -> None:
        self._plug(instance, {})

    async def change(self, instance: str, vdi: int, size: int) -> None:
        assert str(vdi) in self.known[instance].disks

    def _plug(self, instance: str, disks: dict[str, str]) -> None:
        since = dict.fromkeys(disks, "1.5")
        self.known = {instance: replace(self.known[instance], disks=disks, since=since)}
