"""The cluster as one mount sees it: names, attributes, and what is done with VDIs and snapshots.

Implements `sheepfs.core.backend.Namespace` on etcd (records, attach) and the daemons (data).
"""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, suppress

import trio

from sheepfs.cluster.birth import AS_USUAL, Birth
from sheepfs.cluster.file_attributes import FileAttributes, entry_attributes
from sheepfs.cluster.group_snapshots import GroupSnapshots, Wanted, encode_group
from sheepfs.cluster.holder_operations import HolderOperations
from sheepfs.cluster.holder_requests import OnProgress, ignore_progress
from sheepfs.cluster.host_sharing import HostSharing
from sheepfs.cluster.layer_transactions import LayerTransactions
from sheepfs.cluster.listing import Entry, ListedFile
from sheepfs.cluster.lookups import Lookups
from sheepfs.cluster.mount_metrics import mount_metrics
from sheepfs.cluster.open_volumes import AnyVolume, OpenVolumes
from sheepfs.cluster.range_copy import RangeCopies
from sheepfs.cluster.remote_activity import RemoteActivity
from sheepfs.cluster.rewriting import Rewriting
from sheepfs.cluster.snapshots import Snapshots
from sheepfs.cluster.space_used import capacity_of
from sheepfs.cluster.unlinked_names import UnlinkedNames
from sheepfs.core.backend import Attributes, Capacity, OpenVolume
from sheepfs.core.device_classes import check_class
from sheepfs.core.errors import (
    ReadOnlyError,
    RetryableError,
    SheepError,
    UsageError,
    VdiNotFoundError,
)
from sheepfs.core.features import DISK_CLASSES
from sheepfs.core.heartbeat import is_full_mesh
from sheepfs.core.names import (
    DEFAULT_COPIES,
    DELETED,
    check_copies,
    folder_of,
    snapshot_file,
    split_name,
    user_attributes,
)
from sheepfs.core.pools import DEVICE_CLASSES, changed_pool, class_of_pool, copies_in, make_pool
from sheepfs.core.records import LeaderRecord, Purpose, RequestRecord, SnapshotRecord
from sheepfs.metadata.catalog import Catalog, with_texts
from sheepfs.metadata.claims import asking, held_by
from sheepfs.metadata.clocks import comparing
from sheepfs.metadata.entry_records import ROOT
from sheepfs.metadata.trash_records import TRASH_KEEP_S
from sheepfs.net.router import Router
from sheepfs.runtime.journal import Journal
from sheepfs.runtime.tasks import gather, sleep_about
from sheepfs.volume.frozen import snapshot_attributes
from sheepfs.volume.volume import Volume
from sheepfs.volume.write_gate import LetGoError

log = logging.getLogger(__name__)

KEEP_S = TRASH_KEEP_S / 6
LEAVE_TENDED_S = 1.0
"""How long a handover waits for background work to stop before it flushes the open VDIs."""
MOVE_TRIES = 20
SETTING_TIMEOUT_S = 0.25


class Cluster:
    """All VDIs and snapshots of a cluster, for one mount.

    An open volume knows more than its record in etcd, and is asked first.
    """

    def __init__(
        self, catalog: Catalog, router: Router, owner: str, nursery: trio.Nursery, journal: Journal
    ) -> None:
        self.catalog = catalog
        self.store = catalog.store
        self.keys = catalog.keys
        self.router = router
        self._tending = trio.CancelScope()
        self._tended = trio.Event()
        self._tended.set()
        self._listing = Lookups(catalog, lambda found: self.volumes.refresh(found))
        self._unlinked = UnlinkedNames(catalog)
        self.volumes = OpenVolumes(catalog, router, owner, nursery, journal, self._listing.forget)
        self.attachments = self.volumes.attachments
        self.on_change = self.volumes.on_change
        self.scheduler = self.volumes.scheduler
        self.sharing = HostSharing(catalog, self.volumes, owner, nursery)
        catalog.claims.client, catalog.claims.owner = router.client, owner
        catalog.claims.ask = asking(router)
        catalog.records.compare_clocks = comparing(router)
        catalog.claims.is_used_here = self.volumes.holds
        self._remote = RemoteActivity(catalog, asking(router), nursery)
        self._attributes = FileAttributes(catalog, router, self.volumes, self._remote)
        transactions = LayerTransactions(catalog, router)
        self._snapshots = Snapshots(catalog, router, transactions)
        self.rewriting = Rewriting(catalog, transactions)
        self._operations = HolderOperations(
            catalog,
            self.attachments,
            self._snapshots,
            GroupSnapshots(catalog, self._snapshots, self._opened_vdi),
            self.rewriting,
            self.sharing,
        )
        self._default_copies = DEFAULT_COPIES
        """As last read."""
        self._classes: dict[int, str] = {}
        """Id of a file or folder that `capacity` was asked about -> its class as last read."""
        self._range_copies = RangeCopies(catalog, self.attachments, transactions, self.freeze)

    # -- names and attributes -----------------------------------------------------------------

    async def list(self, folder: str = "") -> Sequence[Attributes]:
        """List a folder, sorted by name."""
        return await self._attributes.of_all(await self._listing.in_folder(folder))

    async def lookup(self, name: str) -> Attributes:
        """Attributes by name. Raises VdiNotFoundError."""
        return await self._attributes.of(await self._listing.by_name(name))

    async def get(self, vdi: int) -> Attributes:
        """Attributes by id. Raises VdiNotFoundError."""
        if volume := self.volumes.get(vdi):
            return await self._attributes.of_open(volume)
        return await self._attributes.of(await self._listing.by_id(vdi))

    def names_changed(self) -> None:
        """Invalidate the cached listing after a change that bypassed this object."""
        self._listing.forget()

    def snapshot_deleted(self, item: int) -> None:
        """Like `names_changed`, and free what the caches hold of that snapshot."""
        self._listing.forget_item(item)
        self.catalog.snapshots.forget(item)

    async def create(self, name: str, mode: int, uid: int, gid: int) -> Attributes:
        """Make an empty VDI with default settings, or with those of the file that it replaces.

        Raises: VdiExistsError, UsageError.
        """
        vdis, after = self.catalog.vdis, self._unlinked.get(name)
        if after is not None and after.uid == uid:
            # Even if its class is short of drives now: the program has already deleted its file.
            pool = after.record.target_pool
            copies, chosen = copies_in(pool), class_of_pool(pool)
        else:
            copies, chosen = await vdis.default_copies(), await self._default_class(folder_of(name))
            check_class(self.router.map, make_pool(copies, chosen))
        record = await vdis.create(
            name, 0, copies, mode, uid, gid, device_class=chosen, after=after
        )
        self._listing.forget()
        return self._attributes.cached(ListedFile(name, record, name))

    async def _default_class(self, folder: str) -> str:
        found = await self.catalog.entries.default_class(folder)
        return found if found in DEVICE_CLASSES else ""

    async def make_folder(self, name: str, mode: int, uid: int, gid: int) -> Attributes:
        """Make an empty folder. Raises VdiExistsError, UsageError."""
        return await self._make_entry(name, mode, uid, gid, "")

    async def make_link(self, name: str, target: str, uid: int, gid: int) -> Attributes:
        """Make a symbolic link. Raises VdiExistsError, UsageError."""
        return await self._make_entry(name, 0o777, uid, gid, target)

    async def _make_entry(
        self, name: str, mode: int, uid: int, gid: int, target: str
    ) -> Attributes:
        record = await self.catalog.entries.create(name, mode, uid, gid, target)
        self._listing.forget()
        return entry_attributes(name, record)

    async def rename(self, old: str, new: str, replace: bool) -> None:
        """Rename anything; see `sheepfs.core.backend.Namespace`."""
        vdi, tag = split_name(old)
        new_vdi, new_tag = split_name(new)
        moved, there = await self._listing.get(old), await self._listing.get(new)
        is_entry = isinstance(moved, Entry)
        if replace and there and isinstance(there, Entry) != is_entry:
            await self.delete(new)  # a link replaces a VDI, or vice versa
        if is_entry:
            await self.catalog.entries.rename(old, new, replace)
        elif not tag and not new_tag:
            after = self._unlinked.get(new)
            await self.catalog.vdis.rename(old, new, replace, inherits=True, after=after)
        elif not tag or not new_tag or vdi != new_vdi:
            raise UsageError(f"{old} to {new}: only the tag of a snapshot can be changed")
        elif tag != new_tag:
            if replace and await self._listing.get(new):
                await self.catalog.snapshots.delete(vdi, new_tag)
            await self.catalog.snapshots.rename(vdi, tag, new_tag)
        self._listing.forget()
        for item in self.volumes.ids():
            volume = self.volumes.get(item)
            if volume and f"{split_name(volume.name)[0]}/".startswith(f"{vdi}/"):
                with suppress(SheepError):
                    await self._listing.by_id(item)  # Tells the volume its new name.

    async def delete(self, name: str) -> None:
        """Delete anything; a VDI in use lives on until it is released."""
        vdi, tag = split_name(name)
        if isinstance(await self._listing.get(name), Entry):
            await self.catalog.entries.delete(name)
        elif tag:
            await self.catalog.snapshots.delete(vdi, tag)
        else:
            record = await self.catalog.vdis.delete(name, lives_on=True)
            self._listing.forget()
            await self._unlinked.note(name, record)
        self._listing.forget()

    async def set_attributes(
        self,
        vdi: int,
        mode: int | None = None,
        uid: int | None = None,
        gid: int | None = None,
        modified: float | None = None,
        *,
        by_root: bool = True,
    ) -> Attributes:
        """Change mode, owner and times in etcd."""
        item = await self._listing.by_id(vdi)
        given = {"mode": mode, "uid": uid, "gid": gid, "modified": modified}
        changes = {key: value for key, value in given.items() if value is not None}
        await self._attributes.change(item, changes, by_root=by_root)
        self._listing.forget()
        return await self._attributes.of(await self._listing.by_id(vdi))

    async def get_user_attributes(self, vdi: int) -> dict[str, str]:
        """Return the user attributes of a VDI or snapshot."""
        return user_attributes((await self._listing.by_id(vdi)).record.attributes)

    async def set_user_attribute(self, vdi: int, name: str, value: str | None) -> None:
        """Set a user attribute; None removes it."""
        item = await self._listing.by_id(vdi)
        if isinstance(item, Entry):
            texts = {name: value}
            await self.catalog.entries.update(
                item.name,
                lambda r: dataclasses.replace(r, attributes=with_texts(r.attributes, texts)),
            )
        else:
            await self.catalog.set_attributes(item.name if item.tag else vdi, {name: value})
        self._listing.forget()

    # -- open volumes -------------------------------------------------------------------------

    async def open(self, vdi: int, *, again: bool = False) -> AnyVolume:
        """Open for one more file handle; all handles of this mount share the volume."""
        volume = self.volumes.get(vdi)
        if volume is None:
            await self.attachments.tell(vdi)
            item = await self._find(vdi, again=again)
            await self.router.wait_pool(item.record.pool)
            volume = self.volumes.open(item)
            if isinstance(volume, Volume):
                volume.as_reported = self._remote.current
        volume.handles += 1
        return volume

    async def _find(self, item: int, *, again: bool = False) -> ListedFile:
        """Find a VDI or snapshot by its id as it is now, not as it was listed.

        Args:
            again: Also one that was deleted: a program has it open.
        """
        try:
            name, record, _ = await self.catalog.vdis.find(item)
            if name.startswith(DELETED) and not again:
                raise VdiNotFoundError(f"disk {item} is deleted")
        except VdiNotFoundError:
            if again and (trashed := await self.catalog.trash.find(item)) is not None:
                name, tag, kept = trashed
                return ListedFile(snapshot_file(name, tag) if tag else name, kept, name, tag)
            found = await self._listing.by_id(item)
            if isinstance(found, ListedFile) and isinstance(found.record, SnapshotRecord):
                return found
            # Deleted since it was listed. Invalidate, as the caller will look up its name next.
            self._listing.forget()
            raise
        return ListedFile(name, record, name)

    @asynccontextmanager
    async def opened(self, vdi: int, *, again: bool = False) -> AsyncIterator[AnyVolume]:
        """Open for as long as the block runs."""
        volume = await self.open(vdi, again=again)
        try:
            yield volume
        finally:
            with trio.CancelScope(shield=True):
                await volume.close()

    @asynccontextmanager
    async def _opened_vdi(self, vdi: int) -> AsyncIterator[Volume]:
        async with self.opened(vdi) as volume:
            if not isinstance(volume, Volume):
                raise ReadOnlyError(f"{volume.name} is a snapshot: it cannot be changed")
            yield volume

    async def follow(self) -> None:
        """Watch etcd, and refresh open volumes when others change their records."""
        async with self.store.watch(self.keys.vdis) as hints:
            async for _ in hints:
                self._listing.forget()
                for volume in self.volumes.vdis():
                    try:
                        if volume.attachment is None:
                            name, record, _ = await self.catalog.vdis.find(volume.record.id)
                            self.volumes.refresh([ListedFile(name, record, name)])
                    except SheepError as error:
                        log.debug("the record of %s cannot be read: %s", volume.name, error)

    async def keep_deleted(self) -> None:
        """Keep open items in the trash from expiring. Runs until cancelled."""
        while True:
            await sleep_about(KEEP_S)
            try:
                for item in self.volumes.ids():
                    await self.catalog.trash.keep(item)
            except SheepError as error:
                log.info("deleted files that are open are not pinned yet: %s", error)

    async def tend(self, work: Callable[[Cluster], Awaitable[None]]) -> None:
        """Run background work until `close`."""
        self._tended = trio.Event()
        try:
            with self._tending:
                await work(self)
        finally:
            self._tended.set()

    def held_before(self) -> Collection[int]:
        """VDIs that the process before this one held when it ended."""
        return self.attachments.held_before()

    def leave(self) -> None:
        """Have `close` keep what is held for the next process of this mount."""
        self.attachments.is_leaving = True

    async def close(self) -> None:
        """Flush and detach everything."""
        # Stop background work first: a volume that it opened later would never be closed.
        self._tending.cancel()
        with trio.move_on_after(LEAVE_TENDED_S if self.attachments.is_leaving else math.inf):
            await self._tended.wait()
        await self.volumes.close()

    # -- whole VDIs, wherever they are held -----------------------------------------------------

    async def snapshot(self, vdi: int, tag: str, birth: Birth = AS_USUAL) -> Attributes:
        """Snapshot a VDI; if another mount holds it, that mount is asked to."""
        name = await self._name_of_vdi(vdi)
        what = "snapshot" if birth == AS_USUAL else "snapshot as"
        await self._at_holder(vdi, what, {"tag": tag, **birth.encode()})
        made = await self.catalog.snapshots.get(name, tag)
        return snapshot_attributes(made.file, made.record)

    async def snapshot_group(self, group: Mapping[int, Wanted]) -> Sequence[Attributes]:
        """Snapshot several VDIs at one instant; those in use must have the same holder."""
        names = dict(await gather(self._name_of_vdi, list(group)))
        reading = await self.store.read([self.keys.lock(vdi) for vdi in group], (), 0)
        purposes = {kv.key: held_by("", kv).purpose for kv in reading.found}
        held = [vdi for vdi in group if self.keys.lock(vdi) in purposes]
        used = [vdi for vdi in held if purposes[self.keys.lock(vdi)] == Purpose.USE]
        # The holder of one of them attaches the others. Prefer a VM's: it cannot yield its disk,
        # as a holder that only moves one does.
        first = next(iter(used or held or group))
        await self._at_holder(first, "snapshot group", encode_group(group))
        made = await gather(
            lambda vdi: self.catalog.snapshots.get(names[vdi], group[vdi].tag, vdi), list(group)
        )
        return [snapshot_attributes(one.file, one.record) for _, one in made]

    async def _name_of_vdi(self, vdi: int) -> str:
        """Return a VDI's name. Raises UsageError for a snapshot."""
        item = await self._find(vdi)
        if isinstance(item.record, SnapshotRecord):
            raise UsageError(f"{item.name} is a snapshot itself")
        return item.name

    async def copy_snapshot(self, snapshot: int, tag: str, birth: Birth = AS_USUAL) -> None:
        """Make another snapshot of a snapshot's VDI, as of the same moment."""
        item = await self._find(snapshot)
        if not isinstance(item.record, SnapshotRecord):
            raise UsageError(f"{item.name} is no snapshot")
        await self._snapshots.copy_snapshot(item.record, tag, birth)
        self._listing.forget()

    async def clone(self, vdi: int, name: str, birth: Birth = AS_USUAL) -> Attributes:
        """Create a VDI with the current content of a VDI or snapshot."""
        item = await self._find(vdi)
        if isinstance(item.record, SnapshotRecord):
            await self._snapshots.clone_snapshot(item.record, name, birth)
        else:
            await self._at_holder(vdi, birth.clone_request, {"name": name, **birth.encode()})
        self._listing.forget()
        record, _ = await self.catalog.vdis.get(name)
        return self._attributes.cached(ListedFile(name, record, name))

    async def create_relative(self, vdi: int, name: str, birth: Birth = AS_USUAL) -> None:
        """Create an empty VDI in the family of another, with as many copies."""
        await self._snapshots.create_relative((await self.catalog.vdis.find(vdi))[1], name, birth)
        self._listing.forget()

    async def rollback(
        self,
        vdi: int,
        snapshot: SnapshotRecord,
        keep_as: str = "",
        *,
        keep_s: float = 0,
        is_undo: bool = False,
    ) -> int:
        """Roll a VDI back to a snapshot. Raises HeldElsewhereError.

        Args:
            keep_as: the tag of a snapshot that keeps what the VDI held, even if it is damaged.
            keep_s: without such a tag, the trash keeps that for so long.
            is_undo: `snapshot` is such an item of the trash, and leaves it.

        Returns:
            The id of what was kept; 0: nothing.
        """
        async with self._opened_vdi(vdi) as volume:
            kept = await self._snapshots.rollback(volume, snapshot, keep_as, keep_s, is_undo)
        self._listing.forget()
        return kept

    async def resize(self, vdi: int, size: int) -> None:
        """Grow or shrink a VDI."""
        await self._at_holder(vdi, "resize", {"size": str(size)})

    async def grow(self, vdi: int, size: int) -> None:
        """Grow a VDI to at least `size` bytes; unlike `resize`, never shrink it."""
        await self._at_holder(vdi, "grow", {"size": str(size)})

    async def flatten(self, vdi: int, on_progress: OnProgress = ignore_progress) -> None:
        """Cut a clone loose from its origin."""
        await self._move(vdi, "flatten", {}, on_progress)

    async def change_copies(
        self, vdi: int, copies: int, on_progress: OnProgress = ignore_progress
    ) -> None:
        """Change a VDI's number of replicas."""
        check_copies(copies)
        _, record, _ = await self.catalog.vdis.find(vdi)
        await self.prepare_pool(changed_pool(record.target_pool, copies))
        await self._move(vdi, "copies", {"copies": str(copies)}, on_progress)

    async def change_class(
        self, vdi: int, device_class: str, on_progress: OnProgress = ignore_progress
    ) -> None:
        """Move a VDI's data to the drives of a class; empty: of any."""
        _, record, _ = await self.catalog.vdis.find(vdi)
        await self.prepare_pool(changed_pool(record.target_pool, device_class=device_class))
        await self._move(vdi, "class", {"class": device_class}, on_progress)

    async def cancel_move(self, vdi: int, on_progress: OnProgress = ignore_progress) -> None:
        """Stop flattening a VDI, and take back an unfinished change of its copies or class."""
        await self._move(vdi, "cancel move", {}, on_progress)

    async def _move(
        self, vdi: int, what: str, arguments: dict[str, str], on_progress: OnProgress
    ) -> None:
        """Have a VDI's holder record a wish, and wait until it is fulfilled.

        Cancellation: once the wish is recorded, mounts go on with it (background_moves.py).
        """
        for _ in range(MOVE_TRIES):
            # A VM that starts meanwhile gets the VDI. Its mount is then asked to move the rest.
            with suppress(LetGoError):
                return await self._at_holder(vdi, what, arguments, on_progress)
        raise RetryableError("the disk keeps changing hands, so its move cannot be watched")

    async def resume_move(self, vdi: int) -> None:
        """Finish a VDI's move in this process. Raises as `Rewriting.finish`."""
        async with self._opened_vdi(vdi) as volume:
            try:
                await self.rewriting.finish(volume)
            finally:
                with trio.CancelScope(shield=True):
                    await volume.give_back()
        self._listing.forget()

    async def prepare_pool(self, pool: int) -> None:
        """Ask the leader for a pool, and wait until the map has it. Raises UnreachableError."""
        await self.catalog.layers.want_pool(pool)
        await self.router.wait_pool(pool)

    async def limit(self, vdi: int, iops: int | None, bandwidth: int | None) -> None:
        """Limit a VDI's requests and bytes per second.

        0: unlimited. None: unchanged.
        """
        limits = {"iops": iops, "bandwidth": bandwidth}
        words = {name: str(value) for name, value in limits.items() if value is not None}
        await self._at_holder(vdi, "limit", words)

    async def freeze(self, vdi: int) -> None:
        """Let everything that a VDI's map names belong to frozen layers."""
        await self._at_holder(vdi, "freeze", {})

    async def sweep(self, vdi: int) -> None:
        """Remove what dead holders left in a VDI's open layer."""
        await self._at_holder(vdi, "sweep", {})

    async def copy_range(
        self, source: OpenVolume, source_offset: int, target: OpenVolume, target_offset: int,
        length: int,
    ) -> int:  # fmt: skip
        """Make a range of `target` equal to one of `source`; see the protocol."""
        return await self._range_copies.copy(source, source_offset, target, target_offset, length)

    async def _at_holder(
        self,
        vdi: int,
        what: str,
        arguments: dict[str, str],
        on_progress: OnProgress = ignore_progress,
    ) -> None:
        """Do something as the VDI's holder, or have its holder do it (holder_operations.py)."""
        async with self._opened_vdi(vdi) as volume:
            await self._operations.run(volume, what, arguments, on_progress)
        self._listing.forget()

    async def serve_request(self, of: str, request: RequestRecord, on_progress: OnProgress) -> bool:
        """Serve a request to a VDI's holder; return False if it is not held here.

        Args:
            of: the number of the VDI.
        """
        vdi = int(of) if of.isdecimal() else 0
        if self.attachments.resumes(vdi):
            # A request that is passed over now is not looked at again for seconds.
            await self.attachments.wait_resumed(vdi)
        volume = self.volumes.get(vdi)
        if not isinstance(volume, Volume):
            return False
        # Keep it open: otherwise a VM that restarts meanwhile would open a second instance, and
        # this mount would take the VDI from itself.
        with volume.visited():
            before = volume.size
            if not await self._operations.serve(volume, request, on_progress):
                return False
            if volume.size != before:
                self.volumes.changed(vdi)
        self._listing.forget()
        return True

    # -- figures ------------------------------------------------------------------------------

    async def capacity(self, item: int = ROOT) -> Capacity:
        """How full the class of a file or folder is, in VDIs with the default copies; for `df`."""
        leader = None
        # It must answer without etcd, too (I10).
        with trio.move_on_after(SETTING_TIMEOUT_S), suppress(SheepError):
            self._default_copies = await self.catalog.vdis.default_copies()
            if not is_full_mesh(self.router.map):
                leader = await self.catalog.records.get(self.catalog.keys.leader, LeaderRecord)
            if DISK_CLASSES in self.router.map.requires:
                self._classes[item] = await self._class_of(item)
        pool = make_pool(self._default_copies, self._classes.get(item, ""))
        return await capacity_of(self.router, pool, leader.node if leader else 0)

    async def _class_of(self, item: int) -> str:
        if item == ROOT:
            return await self._default_class("")
        found = await self._listing.by_id(item)
        if isinstance(found, Entry):
            return await self._default_class(found.name)
        return found.record.device_class

    def metrics(self) -> Iterator[str]:
        """Return the mount's metrics in pieces."""
        router, held = self.router, len(self.volumes.held())
        return mount_metrics(self.volumes.accounts(), router.map.epoch, len(router.links), held)
