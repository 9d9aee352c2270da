"""Reading and changing the attributes of a mount's files, folders and links."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Mapping, Sequence
from typing import Any

from sheepfs.cluster.listing import Entry, Item
from sheepfs.cluster.open_volumes import AnyVolume, OpenVolumes
from sheepfs.cluster.remote_activity import RemoteActivity
from sheepfs.core.backend import Attributes
from sheepfs.core.errors import ReadOnlyError
from sheepfs.core.records import EntryRecord, SnapshotRecord, VdiRecord
from sheepfs.core.restore import is_restored
from sheepfs.metadata.catalog import Catalog
from sheepfs.net.router import Router
from sheepfs.volume.attributes import vdi_attributes
from sheepfs.volume.frozen import snapshot_attributes
from sheepfs.volume.volume import Volume


class FileAttributes:
    """A VDI's holder knows more than its record in etcd, and is asked first."""

    def __init__(
        self, catalog: Catalog, router: Router, volumes: OpenVolumes, remote: RemoteActivity
    ) -> None:
        self._catalog = catalog
        self._router = router
        self._volumes = volumes
        self._remote = remote

    def cached(self, item: Item) -> Attributes:
        """Return an item's attributes without asking etcd."""
        if isinstance(item, Entry):
            return entry_attributes(*item)
        record = item.record
        if volume := self._volumes.get(record.id):
            return volume.attributes()
        if isinstance(record, SnapshotRecord):
            return snapshot_attributes(item.name, record)
        is_written = not record.clean or is_restored(self._router.map.restore, record.layer)
        return vdi_attributes(item.name, self._remote.current(record), is_written=is_written)

    async def of_all(self, items: Sequence[Item]) -> list[Attributes]:
        """Return the attributes of items, with what their holders have reported."""
        vdis = (item.record for item in items if isinstance(item.record, VdiRecord))
        await self._remote.refresh([vdi for vdi in vdis if not self._volumes.holds(vdi.id)])
        return [self.cached(item) for item in items]

    async def of(self, item: Item) -> Attributes:
        """Like `of_all`, for one item."""
        return (await self.of_all([item]))[0]

    async def of_open(self, volume: AnyVolume) -> Attributes:
        """Like `of`, but answer without etcd too."""
        if isinstance(volume, Volume) and not self._volumes.holds(volume.record.id):
            await self._remote.refresh_briefly(volume.record)
        return volume.attributes()

    async def change(self, item: Item, changes: Mapping[str, Any], *, by_root: bool) -> None:
        """Set `mode`, `uid`, `gid` or `modified` in etcd. Raises ReadOnlyError."""
        catalog, dated = self._catalog, {**changes, "changed": time.time()}
        if isinstance(item, Entry):
            await catalog.entries.update(item.name, lambda r: dataclasses.replace(r, **dated))
        elif isinstance(item.record, SnapshotRecord):
            if "modified" in changes or changes.get("mode", 0) & 0o222:
                raise ReadOnlyError(f"{item.name} is a snapshot: it cannot be changed")
            await catalog.snapshots.update(
                item.record.vdi, item.tag, lambda r: dataclasses.replace(r, **changes)
            )
        else:
            vdi = item.record
            if "modified" in changes:
                await self._touch(vdi, dated)
            else:
                await catalog.vdis.update(vdi.id, lambda r: dataclasses.replace(r, **dated))
            mode, uid, gid = map(changes.get, ("mode", "uid", "gid"))
            if uid == vdi.uid and not by_root:
                uid = None  # Linux lets an owner "change" the owner to the same one.
            await catalog.snapshots.restrict(vdi.id, mode, uid, gid, by_root=by_root)

    async def _touch(self, vdi: VdiRecord, changes: Mapping[str, Any]) -> None:
        """Set a time that overrules the holder's changes so far, but none of its later ones."""
        volume = self._volumes.get(vdi.id)
        if isinstance(volume, Volume) and volume.attached is not None:
            generation, stamp = volume.record.generation, volume.attached.live.overrule_time()
        else:
            reported = (await self._catalog.activity.about([vdi])).get(vdi.id)
            generation, stamp = (reported.generation, reported.stamp) if reported else (-1, 0.0)

        def touched(record: VdiRecord) -> VdiRecord:
            if record.generation == generation and not record.clean:
                record = dataclasses.replace(record, touched_after=max(stamp, record.touched_after))
            return dataclasses.replace(record, **changes)

        record = await self._catalog.vdis.update(vdi.id, touched)
        if isinstance(volume, Volume):
            volume.set_modified(record.modified, record.touched_after)


def entry_attributes(name: str, record: EntryRecord) -> Attributes:
    """Return the attributes of a folder or link."""
    return Attributes(
        record.id, name, len(record.target.encode(errors="surrogateescape")), 0, record.mode,
        record.uid, record.gid, record.modified, record.changed, is_folder=not record.target,
        target=record.target,
    )  # fmt: skip
