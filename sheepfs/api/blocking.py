"""The blocking, thread-safe form of the API: `sheepfs.connect()` (docs/reference/python.md).

Each method is one operation of the async modules, run on the connection's loop. Every one may
raise SheepError.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, fields
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Self, TypeVar

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.connection import connect_async
from sheepfs.admin.base.records import (
    Deleted,
    SnapshotInfo,
    SpaceUsed,
    TrashItem,
    Unlocked,
    VdiCold,
    VdiColdPolicy,
    VdiInfo,
)
from sheepfs.admin.cold import deletion, pools
from sheepfs.admin.disks import snapshots, trash, vdis
from sheepfs.admin.disks.quotas import Quota, list_quotas, remove_quota, set_quota
from sheepfs.admin.disks.vdis import Ref
from sheepfs.admin.health import health
from sheepfs.admin.nodes import classes, nodes
from sheepfs.admin.nodes.default_copies import get_default_copies, set_default_copies
from sheepfs.admin.nodes.disk_classes import get_default_class, set_default_class
from sheepfs.admin.nodes.drives import Drive, list_drives
from sheepfs.api.argument_types import Age, Attributes, File, Size, as_bytes, as_seconds
from sheepfs.api.lazy_steps import at_target, find_damage, restore_point, transfer
from sheepfs.api.loop_thread import Entered, LoopThread
from sheepfs.api.vdi_file import VdiFile
from sheepfs.core.errors import ClosedError, UsageError
from sheepfs.metadata.trash_records import TRASH_KEEP_S
from sheepfs.runtime.units import is_relative, parse_new_size, parse_rate

if TYPE_CHECKING:
    from sheepfs.admin.backup.targets import restoring, sending
    from sheepfs.admin.backup.targets.points import Point
    from sheepfs.admin.backup.vms.listing import VmInfo
    from sheepfs.admin.backup.vms.restoring import RestoredVm
    from sheepfs.admin.backup.vms.saved import SavedVm
    from sheepfs.admin.repair.damage import DamageReport
    from sheepfs.admin.transfer.backup import BackedUp, Restored
    from sheepfs.admin.transfer.images import Exported, Imported

_P = ParamSpec("_P")
_T = TypeVar("_T")


def connect(
    etcd: str | None = None, cluster: str | None = None, *, identity: File | None = None
) -> Connection:
    """Connect to a cluster. What is not given is found as sheepctl finds it.

    Args:
        etcd: `HOST:PORT[,HOST:PORT]`; else SHEEPFS_ETCD, /etc/default/sheepfs, 127.0.0.1:2379.
        cluster: its name.
        identity: the directory with this program's certificate.

    Raises:
        SheepError: `unavailable`: etcd does not answer. `invalid`: there is no such cluster.
    """
    vdis.check_text(etcd=etcd or "", cluster=cluster or "")
    loop = LoopThread()
    try:
        entered = Entered(loop, partial(connect_async, etcd, cluster, identity=identity))
    except BaseException:
        loop.close()
        raise
    return Connection(loop, entered)


class Connection:
    """A cluster. Any number of threads may use it at once."""

    def __init__(self, loop: LoopThread, client: Entered[Client]) -> None:
        self._loop = loop
        self._client = client
        self._files: set[VdiFile] = set()
        self._lock = threading.Lock()
        self._is_closed = False
        atexit.register(self.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the files that are still open, raising what that raises, and disconnect."""
        if self._loop.is_inherited:
            return
        with self._lock:
            if self._is_closed:
                return
            self._is_closed, files = True, list(self._files)
        atexit.unregister(self.close)
        with ExitStack() as stack:
            stack.callback(self._loop.close)
            stack.callback(self._client.leave)
            for file in files:
                stack.callback(file.close)

    def _run(
        self,
        operation: Callable[Concatenate[Client, _P], Awaitable[_T]],
        *args: _P.args,
        **kwargs: _P.kwargs,
    ) -> _T:
        return self._client.call(lambda client: operation(client, *args, **kwargs))

    def _open(self, item: int, mode: str) -> VdiFile:
        from sheepfs.admin.disks.open_vdi import open_vdi

        if mode not in ("rb", "r+b", "rb+"):
            raise UsageError(f"mode {mode!r}: use 'rb' or 'r+b'")
        if self._is_closed:
            raise ClosedError("the connection is closed")
        opening = partial(open_vdi, self._client.value, item, writable="+" in mode)
        file = VdiFile(self._loop, Entered(self._loop, opening), mode, self._forget)
        with self._lock:
            if not self._is_closed:
                self._files.add(file)
                return file
        file.close()
        raise ClosedError("the connection is closed")

    def _forget(self, file: VdiFile) -> None:
        with self._lock:
            self._files.discard(file)

    def _vdi(self, info: VdiInfo) -> Vdi:
        return Vdi(**_values(info), _connection=self)

    def _snapshot(self, info: SnapshotInfo) -> Snapshot:
        return Snapshot(**_values(info), _connection=self)

    # -- disks and snapshots ------------------------------------------------------------------

    def create_vdi(
        self,
        name: str,
        size: Size,
        *,
        copies: int | None = None,
        mode: int | None = None,
        attributes: Attributes | None = None,
        exist_ok: bool = False,
        cold: str | None = None,
        device_class: str | None = None,
    ) -> Vdi:
        """Create an empty disk; with `exist_ok`, return one that is there and as requested."""
        made = self._run(
            vdis.create, name, as_bytes(size), copies=copies, mode=mode, attributes=attributes,
            exist_ok=exist_ok, cold=cold, device_class=device_class,
        )  # fmt: skip
        return self._vdi(made)

    def vdi(self, vdi: Ref) -> Vdi:
        """Return a disk by its exact name or its id."""
        return self._vdi(self._run(vdis.get, vdi))

    def vdis(
        self, folder: str = "", *, attributes: Mapping[str, str | None] | None = None
    ) -> list[Vdi]:
        """Return the disks in a folder and below it that have these attributes (None: any text)."""
        return [self._vdi(each) for each in self._run(vdis.list_all, folder, attributes)]

    def delete_vdi(
        self, vdi: Ref, *, now: bool = False, with_snapshots: bool = False, missing_ok: bool = False
    ) -> Deleted | None:
        """Delete a disk that nobody uses; with `now` for good. None: it was not there."""
        how = {"with_snapshots": with_snapshots, "missing_ok": missing_ok}
        return self._run(vdis.delete, vdi, keep_s=0 if now else TRASH_KEEP_S, **how)

    def snapshot(self, snapshot: Ref) -> Snapshot:
        """Return a snapshot by its exact name (`vm1@daily.raw`) or its id."""
        return self._snapshot(self._run(snapshots.get, snapshot))

    def snapshots(
        self, vdi: Ref | None = None, *, attributes: Mapping[str, str | None] | None = None,
        space: bool = False,
    ) -> list[Snapshot]:  # fmt: skip
        """Return all snapshots, or a disk's, with these attributes; `space` sets `exclusive`."""
        found = self._run(snapshots.list_all, vdi, attributes, space=space)
        return [self._snapshot(each) for each in found]

    def snapshot_group(
        self,
        group: Sequence[Vdi | Ref],
        tag: str | None = None,
        *,
        attributes: Attributes | None = None,
        exist_ok: bool = False,
    ) -> list[Snapshot]:
        """Take snapshots of several disks as of one instant: of all, or of none."""
        if isinstance(group, str | bytes):
            raise UsageError("give a list of disks, not one name")
        refs = [vdi.id if isinstance(vdi, Vdi) else vdi for vdi in group]
        made = self._run(
            snapshots.create_group, refs, tag, attributes=attributes, exist_ok=exist_ok
        )
        return [self._snapshot(each) for each in made]

    def delete_snapshot(
        self, snapshot: Ref, *, now: bool = False, missing_ok: bool = False
    ) -> Deleted | None:
        """Delete a snapshot; with `now` for good. None: it was not there."""
        keep_s = 0 if now else TRASH_KEEP_S
        return self._run(snapshots.delete, snapshot, keep_s=keep_s, missing_ok=missing_ok)

    def trash(self) -> list[TrashItem]:
        """Return what is deleted and can be brought back."""
        return self._run(trash.list_all)

    def undelete(self, item: Ref, name: str | None = None) -> str:
        """Bring an item of the trash back, under another name if given. Returns its name."""
        return self._run(trash.restore, item, name)

    def purge(self, *items: Ref) -> list[Deleted]:
        """Delete these items of the trash for good."""
        return self._run(trash.purge, items)

    # -- files --------------------------------------------------------------------------------

    def import_image(
        self,
        file: File,
        name: str,
        *,
        image_format: str | None = None,
        copies: int | None = None,
        member: str | None = None,
        device_class: str | None = None,
        force: bool = False,
    ) -> Imported:
        """Create a disk from an image file, as `sheepctl vdi import` does."""
        from sheepfs.admin.transfer.images import import_image

        work = partial(import_image, image_format=image_format, copies=copies, member=member)
        work = partial(work, device_class=device_class, force=force)
        return self._run(transfer, work, os.fspath(file), name)

    def restore_backup(
        self, file: File, name: str, *, copies: int | None = None, device_class: str | None = None
    ) -> Restored:
        """Create a disk from a full backup, or apply an increment to it."""
        from sheepfs.admin.transfer.backup import restore

        work = partial(restore, copies=copies, device_class=device_class)
        return self._run(transfer, work, os.fspath(file), name)

    # -- backup targets -----------------------------------------------------------------------

    def points(self, target: str) -> list[Point]:
        """Return what a backup target can restore, oldest first."""
        return self._run(at_target, target, lambda _, repository: repository.points())

    def back_up(
        self, target: str, disks: Sequence[Vdi | Ref] | None = None, *, full: bool = False
    ) -> list[sending.BackedUp]:
        """Back up these disks, or all, as `sheepctl backup run` does: each VM at one instant."""
        from sheepfs.admin.backup.schedules.manual import back_up

        if isinstance(disks, str | bytes):
            raise UsageError("give a list of disks, not one name")
        refs = None if disks is None else [e.id if isinstance(e, Vdi) else e for e in disks]
        return self._run(at_target, target, partial(back_up, items=refs, full=full))

    def restore_point(
        self, target: str, point: str, name: str | None = None, *, update: bool = False,
        device_class: str | None = None,
    ) -> restoring.Restored:  # fmt: skip
        """Create a disk from a point, given by its id; with `update`, bring one up to it."""
        work = partial(restore_point, point, name, update, device_class)
        return self._run(at_target, target, work)

    def vms(self) -> list[VmInfo]:
        """Return the VMs of all hosts, with their last complete backups and what those lack."""
        from sheepfs.admin.backup.vms.listing import list_all

        return self._run(list_all)

    def saved_vms(self, target: str) -> list[SavedVm]:
        """Return the VMs that a backup target has, with their complete backups."""
        from sheepfs.admin.backup.vms.saved import list_all

        return self._run(at_target, target, lambda _, repository: list_all(repository))

    def restore_vm(
        self, target: str, vm: str, *, at: str | None = None, name: str | None = None,
        overwrite: bool = False,
    ) -> RestoredVm:  # fmt: skip
        """Restore a VM's disks and saved definition, as `sheepctl vm restore` does."""
        from sheepfs.admin.backup.vms.restoring import restore

        work = partial(restore, vm=vm, at=at, name=name, overwrite=overwrite)
        return self._run(at_target, target, work)

    # -- the cluster --------------------------------------------------------------------------

    def health(self) -> health.Health:
        """Return the verdict (`ok`, `degraded`, `down`), its reasons, and the free space."""
        return self._run(health.get_health)

    def damage(self, *, deep: bool = False) -> DamageReport:
        """Return the disks, snapshots and byte ranges that are damaged; `deep` reads all data."""
        return self._run(find_damage, deep)

    def nodes(self) -> list[nodes.NodeStatus]:
        """Return the storage nodes."""
        return self._run(nodes.list_nodes)

    def drives(self) -> list[Drive]:
        """Return each node's drive: its host, device, serial number and state."""
        return self._run(list_drives)

    def set_node_class(self, node: int, device_class: str) -> str:
        """Set a node's class: `ssd`, `hdd` or `auto`. Returns the one that it has then."""
        vdis.check_whole(node=node)
        return self._run(classes.set_node_class, node, device_class)

    def default_copies(self) -> int:
        """Return how many copies a new disk gets if its creator names no number."""
        return self._run(get_default_copies)

    def set_default_copies(self, copies: int) -> int:
        """Set that number for the whole cluster. Existing disks keep theirs."""
        return self._run(set_default_copies, copies)

    def default_class(self, folder: str = "") -> str:
        """Return the device class of new disks in a folder."""
        return self._run(get_default_class, folder)

    def set_default_class(self, folder: str, device_class: str) -> str:
        """Set it to `ssd`, `hdd`, `any` or `inherit`. Existing disks keep their class."""
        return self._run(set_default_class, folder, device_class)

    def quotas(self) -> list[Quota]:
        """Return the folders that have a quota, with their limits and usage."""
        return self._run(list_quotas)

    def set_quota(
        self, folder: str, *, size: Size | None = None, snapshots: int | str | None = None
    ) -> Quota:
        """Limit a folder's disks and snapshots. None keeps a limit, and `unlimited` removes it."""
        return self._run(set_quota, folder, size=size, snapshots=snapshots)

    def remove_quota(self, folder: str) -> Quota:
        """Remove both limits of a folder."""
        return self._run(remove_quota, folder)

    def hot_class(self) -> classes.HotClass:
        """Return the device class of the disks that have chosen none."""
        return self._run(classes.get_hot_class)

    def set_hot_class(self, device_class: str) -> classes.HotClass:
        """Have those disks moved to `ssd` or `hdd` nodes, or to `any`."""
        return self._run(classes.set_hot_class, device_class)

    # -- cold pools ---------------------------------------------------------------------------

    def create_cold_pool(
        self,
        name: str,
        *,
        code: str | None = None,
        device_class: str = "any",
        compress: bool = True,
        default: bool = False,
        after: Age = None,
        yes: bool = False,
    ) -> pools.ColdPoolInfo:
        """Create a cold pool. A weak one needs `yes`."""
        return self._run(
            pools.create_pool, name, code=code, device_class=device_class, compress=compress,
            default=default, after_s=as_seconds(after), yes=yes,
        )  # fmt: skip

    def delete_cold_pool(self, name: str) -> None:
        """Delete a cold pool that holds no data, and that no policy names."""
        self._run(deletion.delete_pool, name)

    def cold_status(self) -> pools.ColdStatus:
        """Return the cold pools, and what packing waits for."""
        return self._run(pools.get_status)

    def set_cold_default(self, pool: str | None, *, after: Age = None) -> pools.Packing:
        """Set the cold pool of all disks without a policy; None: their data stays as it is."""
        after_s = as_seconds(after)
        return self._run(pools.set_default, pool, after_s)

    def pause_packing(self, paused: bool = True) -> pools.Packing:
        """Pause packing and unpacking on all nodes; with False, resume."""
        return self._run(pools.set_paused, paused)


@dataclass(frozen=True, slots=True)
class Vdi(VdiInfo):
    """A disk. The fields are as they were read; a method that changes it returns it anew.

    Methods address it by its id: they follow a rename, and never reach a later disk of its name.
    """

    _connection: Connection = field(repr=False, compare=False)

    def _changed(
        self,
        operation: Callable[Concatenate[Client, int, _P], Awaitable[VdiInfo]],
        *args: _P.args,
        **kwargs: _P.kwargs,
    ) -> Vdi:
        return self._connection._vdi(self._connection._run(operation, self.id, *args, **kwargs))

    def refresh(self) -> Vdi:
        """Return it as it is now."""
        return self._changed(vdis.get)

    def open(self, mode: Literal["rb", "r+b"] = "rb") -> VdiFile:
        """Open it as a file. `r+b` holds it until it is closed, or raises `in_use`."""
        return self._connection._open(self.id, mode)

    def resize(self, size: Size, *, shrink: bool = False) -> Vdi:
        """Grow it, also while it is in use; `+10G` adds to its present size."""
        wanted = parse_new_size(size, self.refresh().size) if isinstance(size, str) else size
        is_change = isinstance(size, str) and is_relative(size)
        return self._changed(vdis.resize, as_bytes(wanted), shrink=shrink, is_relative=is_change)

    def rename(self, name: str) -> Vdi:
        """Rename it; missing folders are made."""
        return self._changed(vdis.rename, name, checks_image=True)

    def set_attributes(self, changes: Mapping[str, str | None]) -> Vdi:
        """Set attributes, all or none; None removes one."""
        return self._changed(vdis.set_attributes, changes)

    def limit(self, *, iops: int | None = None, bandwidth: Size | None = None) -> Vdi:
        """Limit its requests and bytes per second. 0: unlimited. None: unchanged."""
        rate = parse_rate(bandwidth, "bandwidth") if isinstance(bandwidth, str) else bandwidth
        return self._changed(vdis.limit, iops=iops, bandwidth=rate)

    def set_copies(self, copies: int) -> Vdi:
        """Change its number of replicas, which copies all its data once."""
        return self._changed(vdis.set_copies, copies)

    def set_class(self, device_class: str) -> Vdi:
        """Move its data to `ssd` or `hdd` drives, or to `any`. Its snapshots do not move."""
        return self._changed(vdis.set_class, device_class)

    def flatten(self) -> Vdi:
        """Make a clone independent of its origin."""
        return self._changed(vdis.flatten)

    def cancel_move(self) -> Vdi:
        """Stop flattening it, and take back an unfinished change of its copies or class."""
        return self._changed(vdis.cancel_move)

    def rollback(self, snapshot: Ref, *, now: bool = False) -> Vdi:
        """Roll it back to a snapshot, given by its tag, name or id; `now` skips the trash."""
        return self._changed(snapshots.rollback, snapshot, keep_s=0 if now else TRASH_KEEP_S)

    def space(self) -> SpaceUsed | None:
        """Measure its data; None if the storage daemons cannot tell."""
        return self._connection._run(vdis.details, self.id).space

    def cold(self) -> VdiCold | None:
        """Return its cold policy, and measure its hot and cold data; None without a cold pool."""
        return self._connection._run(vdis.details, self.id).cold

    def set_cold(
        self, pool: str | None, *, after: Age = None, now: bool = False, wait: bool = True
    ) -> VdiColdPolicy:
        """Have its unchanged data packed into a pool, or with None unpacked; see `vdi cold`."""
        return self._connection._run(
            vdis.set_cold, self.id, pool, after_s=as_seconds(after), now=now, wait=wait
        )

    def snapshot(
        self,
        tag: str | None = None,
        *,
        attributes: Attributes | None = None,
        exist_ok: bool = False,
    ) -> Snapshot:
        """Take a snapshot, also while it is being written to. The default tag is the time."""
        group = [self.id]
        return self._connection.snapshot_group(
            group, tag, attributes=attributes, exist_ok=exist_ok
        )[0]

    def snapshots(self, *, space: bool = False) -> list[Snapshot]:
        """Return its snapshots; `space` measures what deleting each would free, as `exclusive`."""
        return self._connection.snapshots(self.id, space=space)

    def clone(
        self,
        name: str,
        *,
        size: Size | None = None,
        mode: int | None = None,
        attributes: Attributes | None = None,
        exist_ok: bool = False,
        device_class: str | None = None,
    ) -> Vdi:
        """Clone it as it is now; see `Snapshot.clone`."""
        return _clone(self, name, size, mode, attributes, exist_ok, device_class)

    def export(
        self, file: File, *, image_format: str | None = None, force: bool = False
    ) -> Exported:
        """Write it to an image file, as `sheepctl vdi export` does; nobody may be using it."""
        return _export(self.refresh(), file, image_format, force)

    def back_up(self, target: str, *, full: bool = False) -> sending.BackedUp:
        """Back it up to a target as it is now, as `sheepctl backup run` does."""
        return _back_up(self, target, full)

    def unlock(
        self, *, holder: str | None = None, force: bool = False, if_silent: bool = False
    ) -> Unlocked:
        """Take it from the host `holder`, from one that nobody hears, or with `force` from any."""
        how = {"force": force, "if_silent": if_silent}
        return self._connection._run(vdis.unlock, self.id, holder=holder, **how)

    def delete(
        self, *, now: bool = False, with_snapshots: bool = False, missing_ok: bool = False
    ) -> Deleted | None:
        """See `Connection.delete_vdi`."""
        how = {"now": now, "with_snapshots": with_snapshots, "missing_ok": missing_ok}
        return self._connection.delete_vdi(self.id, **how)


@dataclass(frozen=True, slots=True)
class Snapshot(SnapshotInfo):
    """A snapshot. Fields and methods behave as those of `Vdi`."""

    _connection: Connection = field(repr=False, compare=False)

    def _changed(
        self,
        operation: Callable[Concatenate[Client, int, _P], Awaitable[SnapshotInfo]],
        *args: _P.args,
        **kwargs: _P.kwargs,
    ) -> Snapshot:
        on = self._connection
        return on._snapshot(on._run(operation, self.id, *args, **kwargs))

    def refresh(self) -> Snapshot:
        """Return it as it is now."""
        return self._changed(snapshots.get)

    def open(self, mode: Literal["rb"] = "rb") -> VdiFile:
        """Open it as a file, for reading."""
        return self._connection._open(self.id, mode)

    def clone(
        self,
        name: str,
        *,
        size: Size | None = None,
        mode: int | None = None,
        attributes: Attributes | None = None,
        exist_ok: bool = False,
        device_class: str | None = None,
    ) -> Vdi:
        """Make a disk that begins as this; by default of its size, attributes and readers."""
        return _clone(self, name, size, mode, attributes, exist_ok, device_class)

    def rename(self, tag: str) -> Snapshot:
        """Give it another tag."""
        return self._changed(snapshots.rename, tag)

    def set_attributes(self, changes: Mapping[str, str | None]) -> Snapshot:
        """Set attributes, all or none; None removes one."""
        return self._changed(snapshots.set_attributes, changes)

    def protect(self, *, until: float | None = None, final: bool = False) -> Snapshot:
        """Refuse its deletion until `unprotect` or a time; a `final` one can only be extended."""
        return self._changed(snapshots.protect, until=until, final=final)

    def unprotect(self) -> Snapshot:
        """End its protection, unless that is final."""
        return self._changed(snapshots.unprotect)

    def export(
        self, file: File, *, image_format: str | None = None, force: bool = False
    ) -> Exported:
        """Write it to an image file, as `sheepctl vdi export` does."""
        return _export(self.refresh(), file, image_format, force)

    def backup(
        self, file: File, *, since: str | None = None, compress: bool = False, force: bool = False
    ) -> BackedUp:
        """Write it to a backup file; with the tag `since`, only what changed after that one."""
        from sheepfs.admin.transfer.backup import backup

        now = self.refresh()
        base = since if since is None or "@" in since else f"{now.vdi_name}@{since}"
        work = partial(backup, since=base, compress=compress, force=force)
        return self._connection._run(transfer, work, now.name, os.fspath(file))

    def back_up(self, target: str, *, full: bool = False) -> sending.BackedUp:
        """Back it up to a target, unless that has it."""
        return _back_up(self, target, full)

    def delete(self, *, now: bool = False, missing_ok: bool = False) -> Deleted | None:
        """See `Connection.delete_snapshot`."""
        return self._connection.delete_snapshot(self.id, now=now, missing_ok=missing_ok)


def _values(info: VdiInfo | SnapshotInfo) -> dict[str, Any]:
    return {each.name: getattr(info, each.name) for each in fields(info)}


def _clone(
    source: Vdi | Snapshot,
    name: str,
    size: Size | None,
    mode: int | None,
    attributes: Attributes | None,
    exist_ok: bool,
    device_class: str | None,
) -> Vdi:
    made = source._connection._run(
        snapshots.clone, source.id, name, size=None if size is None else as_bytes(size), mode=mode,
        attributes=attributes, exist_ok=exist_ok, device_class=device_class,
    )  # fmt: skip
    return source._connection._vdi(made)


def _export(source: Vdi | Snapshot, file: File, image_format: str | None, force: bool) -> Exported:
    from sheepfs.admin.transfer.images import export_image

    work = partial(export_image, image_format=image_format, force=force)
    return source._connection._run(transfer, work, source.name, os.fspath(file))


def _back_up(source: Vdi | Snapshot, target: str, full: bool) -> sending.BackedUp:
    return source._connection.back_up(target, [source.id], full=full)[0]
