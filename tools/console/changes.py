"""What users may do in the console: each change reads a form, calls the API, and says so.

Always holds:
- Each change is one row of a table below; a form that asks for anything else is refused.
- Forms name disks by id, so a concurrent rename cannot redirect a change to another disk.
- Forms name backup targets that an admin has added, never a path or a server.
"""

from __future__ import annotations

import errno
import gc
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import trio

from console.schedule_form import schedule_in
from sheepfs.admin.backup.schedules import manage, manual, members, status, taking
from sheepfs.admin.backup.targets import restoring, sending, targets
from sheepfs.admin.backup.targets.store import DeniedError
from sheepfs.admin.backup.vms import restoring as vm_restoring
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.text import message, moment
from sheepfs.admin.disks import image_disks, snapshots, trash, vdis
from sheepfs.admin.disks.steps import (
    LEAST_SIZE,
    read_bandwidth,
    read_iops,
    say_cold_policy,
    say_limits,
)
from sheepfs.admin.health import mutes
from sheepfs.admin.nodes import nodes
from sheepfs.admin.nodes.disk_classes import parse_class
from sheepfs.admin.nodes.hosts import known_host, maintain
from sheepfs.admin.nodes.node_groups import nowhere_to_go
from sheepfs.admin.transfer.access import Access
from sheepfs.core.errors import (
    SheepError,
    SnapshotNotFoundError,
    UsageError,
    VdiExistsError,
    VdiNotFoundError,
)
from sheepfs.core.names import DELETED, check_copies, check_vdi_name, full_name
from sheepfs.core.records import VdiRecord
from sheepfs.monitoring.logs import fields
from sheepfs.runtime.feedback import SHOW_PROGRESS, Moved
from sheepfs.runtime.tasks import first_error
from sheepfs.runtime.units import (
    format_size,
    is_relative,
    parse_count,
    parse_duration,
    parse_new_size,
    parse_size,
)

if TYPE_CHECKING:
    from sheepfs.cluster.cluster import Cluster
    from sheepfs.cluster.holder_requests import OnProgress
    from sheepfs.metadata.snapshot_records import Snapshot

log = logging.getLogger(__name__)

MAINTENANCE_S = 7200.0

Form = Mapping[str, str]
_Change = TypeVar("_Change")


class Done(NamedTuple):
    """What was done.

    Attributes:
        text: a sentence without its subject: `created vm1.raw, 20 GiB`.
        vdi: id of the disk to be shown; 0: none.
        path: the page to be shown instead, if the form's own page is gone.
    """

    text: str
    vdi: int = 0
    path: str = ""


class Later(NamedTuple):
    """A change that runs in the background, because it takes longer than a browser waits.

    Attributes:
        what: half a sentence: `copying vm1.raw`.
        do: runs it and reports progress; raises the same errors as any other change.
        vdi: id of the disk to be shown; 0: none.
        is_backup: few of these run at once, and none twice.
        is_alone: a backup of several disks at once, which leaves no memory for another backup.
        only_watches: the cluster does the work, and goes on if the job ends.
    """

    what: str
    do: Callable[[OnProgress], Awaitable[Done]]
    vdi: int = 0
    is_backup: bool = False
    is_alone: bool = False
    only_watches: bool = False


class Desk(NamedTuple):
    """The cluster connections that changes use.

    Attributes:
        connect: connects as a mount does, for operations that need a disk's holder.
        access: the same, for moving the data of disks.
    """

    session: Session
    connect: Callable[[], AbstractAsyncContextManager[Cluster]]
    access: Callable[[], AbstractAsyncContextManager[Access]]

    @property
    def client(self) -> Client:
        """What the API's operations on disks take."""
        return Client(self.session, self.connect)


def tell(user: str, done: Done) -> None:
    """Record a change in the event log."""
    log.info("%s %s", user, done.text, extra=fields(event="console", user=user))


def explain(raised: Exception) -> str:
    """Return an error message for the user, without a final period."""
    error = first_error(raised)
    if isinstance(error, trio.TooSlowError):
        return "the cluster did not answer in time. Check whether the change was made"
    if isinstance(error, SheepError):
        return message(error)
    log.error("a change failed", exc_info=raised)
    return "this is a bug: see the console's log for details"


class NamedDisk(NamedTuple):
    """The disk that a form is about."""

    name: str
    record: VdiRecord


def chosen_change(changes: Mapping[str, _Change], form: Form) -> _Change:
    """Return the change that a form asks for (UsageError)."""
    if (what := form.get("what", "")) not in changes:
        raise UsageError("the console does not know how to do that")
    return changes[what]


def number_in(form: Form, field: str) -> int:
    """Parse a numeric form field (UsageError)."""
    return parse_count(form.get(field, ""), field)


def new_copies_in(form: Form) -> int | None:
    """Parse the copies of a new disk; None: the cluster's default (UsageError)."""
    if form.get("copies") == "default":
        return None
    check_copies(copies := number_in(form, "copies"))
    return copies


async def find_disk(session: Session, vdi: int) -> NamedDisk:
    """Return a disk (VdiNotFoundError)."""
    name, record, _ = await session.catalog.vdis.find(vdi)
    if name.startswith(DELETED):
        raise VdiNotFoundError("this disk is deleted, and in the trash")
    return NamedDisk(name, record)


def name_in(form: Form) -> str:
    """Return the full disk name given in a form (UsageError)."""
    text = form.get("name", "").strip()
    if not text:
        raise UsageError("give the disk a name")
    name = full_name(text)
    check_vdi_name(name)
    return name


async def _name_for(desk: Desk, source: int, form: Form) -> str:
    """Like `name_in`, for a clone or a renamed disk: an image's name does not end in `.raw`."""
    name_in(form)
    found = await snapshots.get_either(desk.client, source)
    return await image_disks.name_for(desk.client, found, form["name"].strip())


async def create(desk: Desk, form: Form) -> Done:
    """Create an empty disk."""
    name, size = name_in(form), parse_size(form.get("size", ""), least=LEAST_SIZE)
    copies, device_class = new_copies_in(form), form.get("class") or None
    made = await vdis.create(desk.client, name, size, copies=copies, device_class=device_class)
    await vdis.note_similar_name(desk.client, name)
    await vdis.note_missing_nodes(desk.client, made)
    return Done(f"created {name}, {format_size(size)}", made.id)


async def bring_back(desk: Desk, form: Form) -> Done:
    """Restore what is in the trash."""
    item = await trash.get(desk.client, number_in(form, "item"))
    name = await trash.restore(desk.client, item.id)
    if item.rollback_of and "@" not in name and name != item.name:
        return Done(f"undid a rollback of {name}", item.rollback_of)
    return Done(f"restored {name}", item.id if item.kind == "vdi" else 0)


async def grow(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Make a disk larger."""
    text, otherwise = form.get("size", ""), "the console cannot shrink a disk"
    size = parse_new_size(text, disk.record.size)
    await vdis.resize(
        desk.client, disk.record.id, size, otherwise=otherwise, is_relative=is_relative(text)
    )
    return Done(f"resized {disk.name} to {format_size(size)}", disk.record.id)


async def rename(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Give a disk another name, or put it into another folder."""
    new = await _name_for(desk, disk.record.id, form)
    await vdis.rename(desk.client, disk.record.id, new, checks_image=True)
    await vdis.note_similar_name(desk.client, new)
    return Done(f"renamed {disk.name} to {new}", disk.record.id)


async def snapshot(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Take a snapshot."""
    made = await snapshots.create(desk.client, disk.record.id, form.get("tag", "").strip() or None)
    await snapshots.note_similar_tag(desk.client, made)
    return Done(f"took the snapshot {made.name}", disk.record.id)


async def copy(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Clone a disk or one of its snapshots."""
    source, origin = number_in(form, "source"), disk.name
    if source != disk.record.id:
        origin = (await _snapshot_in(desk, disk, form)).file
    new = await _name_for(desk, source, form)
    made = await snapshots.clone(desk.client, source, new)
    await vdis.note_similar_name(desk.client, new)
    return Done(f"cloned {origin} as {new}", made.id)


async def roll_back(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Roll a disk back to one of its snapshots."""
    found = await _snapshot_in(desk, disk, form)
    await snapshots.rollback(desk.client, disk.record.id, found.record.id)
    return Done(f"rolled {disk.name} back to {found.tag}", disk.record.id)


async def delete_snapshot(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Put a snapshot into the trash."""
    found = await _snapshot_in(desk, disk, form)
    await snapshots.delete(desk.client, found.record.id)
    return Done(f"deleted the snapshot {found.file}: it is in the trash", disk.record.id)


async def protect(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Protect a snapshot from deletion."""
    found = await _snapshot_in(desk, disk, form)
    await snapshots.protect(desk.client, found.record.id)
    return Done(f"protected the snapshot {found.file}", disk.record.id)


async def unprotect(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """End a snapshot's protection, also one that lasts until a date."""
    found = await _snapshot_in(desk, disk, form)
    await snapshots.unprotect(desk.client, found.record.id)
    return Done(f"unprotected the snapshot {found.file}", disk.record.id)


def chosen_snapshot(among: Iterable[Snapshot], form: Form) -> Snapshot:
    """Return the snapshot whose id a form gives (UsageError, SnapshotNotFoundError)."""
    wanted = number_in(form, "source")
    for one in among:
        if one.record.id == wanted:
            return one
    raise SnapshotNotFoundError("that snapshot is not there any more")


async def _snapshot_in(desk: Desk, disk: NamedDisk, form: Form) -> Snapshot:
    return chosen_snapshot(await desk.session.catalog.snapshots.of(disk.record.id), form)


async def change_copies(desk: Desk, disk: NamedDisk, form: Form) -> Later:
    """Change a disk's number of copies."""
    copies = number_in(form, "copies")
    check_copies(copies)
    change = f"{disk.name} to {copies} {'copy' if copies == 1 else 'copies'}"

    async def do(on_progress: OnProgress) -> Done:
        await vdis.set_copies(desk.client, disk.record.id, copies, on_progress)
        return Done(f"changed {change}")

    return Later(f"changing {change}", do, disk.record.id, only_watches=True)


async def change_class(desk: Desk, disk: NamedDisk, form: Form) -> Later:
    """Move a disk to SSDs or to hard disks, or let it use any drives."""
    device_class = form.get("class", "")
    parse_class(device_class)
    move = f"{disk.name} to the drive class {device_class}"

    async def do(on_progress: OnProgress) -> Done:
        await vdis.set_class(desk.client, disk.record.id, device_class, on_progress)
        return Done(f"moved {move}")

    return Later(f"moving {move}", do, disk.record.id, only_watches=True)


async def cancel_move(desk: Desk, disk: NamedDisk, form: Form) -> Later:
    """Take back a disk's unfinished move, whoever began it."""

    async def do(on_progress: OnProgress) -> Done:
        if not disk.record.has_move:
            raise UsageError("it has already ended")
        await vdis.cancel_move(desk.client, disk.record.id, on_progress)
        return Done(f"cancelled the move of {disk.name}")

    return Later(f"cancelling the move of {disk.name}", do, disk.record.id, only_watches=True)


async def back_up(desk: Desk, disk: NamedDisk, form: Form) -> Later:
    """Back up a disk as it is now."""
    target = await targets.get(desk.client, form.get("target", ""))

    async def do(on_progress: OnProgress) -> Done:
        vdi, opening = disk.record.id, targets.opened(desk.client, target.name)
        with backing_up(target.url, on_progress):
            async with sending.opened_for(desk.client, target.name, [vdi], opening) as repository:
                done, *_ = await manual.back_up(desk.client, repository, [vdi])
        return Done(f"backed up {disk.name} to {target.name}: {format_size(done.data)} was new")

    return Later(f"backing up {disk.name} to {target.name}", do, disk.record.id, is_backup=True)


@contextmanager
def backing_up(url: str, on_progress: OnProgress) -> Iterator[None]:
    """Show the progress of one disk's backup, and explain a target that is read-only."""
    SHOW_PROGRESS.set(partial(_counting, on_progress))
    gc.collect()  # The errors of earlier backups hold their packs in cycles.
    try:
        yield
    except DeniedError as error:
        if getattr(error.__cause__, "errno", None) != errno.EROFS:
            raise
        advice = f"sheepfs-console.service may need ReadWritePaths={url}"
        raise DeniedError(f"{error}; {advice}") from error


async def add_schedule(desk: Desk, form: Form) -> Done:
    """Create a schedule; the scheduler service runs it."""
    name = form.get("name", "").strip()
    # Under a removed schedule's name, its retention would delete that schedule's backups unasked.
    used = {each.schedule for each in await members.list_all(desk.client)}
    is_removed = name not in {each.name for each in await status.list_all(desk.client)}
    if is_removed and (name in used or await taking.made_by(desk.client, name)):
        raise VdiExistsError(
            f"a removed schedule {name} has left snapshots or backups: choose another name"
        )
    try:
        await manage.add(desk.client, name, schedule_in(form))
    except VdiExistsError:
        raise VdiExistsError(f"there is a schedule {name} already: choose another name") from None
    return Done(f"created the schedule {name}")


async def restore_backup(desk: Desk, disk: NamedDisk, form: Form) -> Later:
    """Restore a backup as a new disk. The form names the point, so it is the one that was shown."""
    target, _, point_id = form.get("backup", "").partition("/")
    later = await restore_point(desk, target, point_id, form)
    return later._replace(what=f"restoring {disk.name} as {name_in(form)}", vdi=disk.record.id)


async def restore_point(desk: Desk, target: str, point_id: str, form: Form) -> Later:
    """Restore any backup in a target as a new disk, which the form names."""
    new = name_in(form)
    await targets.get(desk.client, target)
    with suppress(VdiNotFoundError):
        await desk.session.catalog.vdis.find(new)
        raise VdiExistsError(f"{new} exists already: choose another name for the restored disk")

    async def do(on_progress: OnProgress) -> Done:
        # The job has a task of its own, so this ends with it.
        SHOW_PROGRESS.set(partial(_counting, on_progress))
        async with targets.opened(desk.client, target) as repository:
            point = await repository.point(point_id)
            await restoring.restore(desk.client, repository, point, new)
        return Done(f"restored {point} from {target} as {new}")

    return Later(f"restoring a backup from {target} as {new}", do)


async def restore_vm(desk: Desk, target: str, form: Form) -> Later:
    """Restore a VM from the backup that the form names. It never replaces a disk."""
    await targets.get(desk.client, target)
    if not (name := form.get("name", "").strip()):
        raise UsageError("give the VM a name")

    async def do(on_progress: OnProgress) -> Done:
        SHOW_PROGRESS.set(partial(_counting, on_progress))
        async with targets.opened(desk.client, target) as repository:
            try:
                done = await vm_restoring.restore(desk.client, repository, form["vm"], name=name)
            except VdiExistsError as error:
                raise VdiExistsError(f"{name} or its disks exist: choose another name") from error
        then = done.define_command and f". On the host that is to run it: {done.define_command}"
        return Done(f"restored the VM {name} from {target}{then}")

    return Later(f"restoring the VM {name} from {target}", do, is_backup=True)


@contextmanager
def _counting(
    on_progress: OnProgress, _title: str, total: int | None, _things: bool
) -> Iterator[Moved]:
    """Report the API's progress as a job's. Its total may be an estimate."""
    done = 0

    def moved(count: int) -> None:
        nonlocal done
        done += count
        on_progress(min(done, total or 0), total or 0)

    yield moved


async def limit(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Set a disk's I/O limits; an empty field means unlimited."""
    iops = read_iops(form.get("iops", "").strip() or "unlimited")
    bandwidth = read_bandwidth(form.get("bandwidth", "").strip() or "unlimited")
    limited = await vdis.limit(desk.client, disk.record.id, iops=iops, bandwidth=bandwidth)
    if limits := say_limits(limited.record):
        return Done(f"limited {disk.name} to {limits}", disk.record.id)
    return Done(f"removed the limits of {disk.name}", disk.record.id)


async def set_cold(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Set a disk's policy for cold data; the storage daemons do the work."""
    after = form.get("after", "").strip()
    after_s = parse_duration(after, "age") if after else None
    policy = await vdis.set_cold(
        desk.client, disk.record.id, form.get("pool", ""), after_s=after_s, wait=False
    )
    return Done(f"set the cold policy of {disk.name}: {say_cold_policy(policy)}", disk.record.id)


async def remove(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Put a disk into the trash."""
    await vdis.delete(desk.client, disk.record.id)
    return Done(f"deleted {disk.name}: it is in the trash")


async def drain(desk: Desk, node: int) -> Done:
    """Have a node's data moved to others."""
    _, found = await nodes.known_nodes(desk.session, [node])
    # Unlike sheepctl, which leaves such a drain in force and exits with 1.
    if problem := nowhere_to_go(found, [node]):
        raise UsageError(problem)
    await nodes.drain(desk.session, [node])
    return Done(f"started to drain node {node}")


async def keep(desk: Desk, node: int) -> Done:
    """Stop draining a node."""
    await nodes.undrain(desk.session, [node])
    return Done(f"stopped draining node {node}")


async def expect(desk: Desk, host: str) -> Done:
    """Put a host into maintenance: it will be switched off, and is expected back."""
    found = await known_host(desk.session, host)
    await maintain(desk.session, found, MAINTENANCE_S)
    return Done(f"started maintenance of {found.name}")


async def end_maintenance(desk: Desk, host: str) -> Done:
    """End a host's maintenance."""
    found = await known_host(desk.session, host)
    await maintain(desk.session, found, 0.0)
    return Done(f"ended maintenance of {found.name}")


async def remove_node(desk: Desk, node: int) -> Done:
    """Take a node out of the cluster for good."""
    await nodes.remove(desk.session, node)
    return Done(f"removed node {node}")


async def mute(desk: Desk, form: Form) -> Done:
    """Send no alerts about a finding for a time."""
    code, subject = form.get("code", ""), form.get("subject", "")
    for_s = parse_duration(form.get("length", ""), "time")
    made = await mutes.mute(desk.session, code, subject, for_s=for_s)
    name = f"{code} {subject}".rstrip()
    return Done(f"muted {name} until {moment(made.until)}")


async def unmute(desk: Desk, form: Form) -> Done:
    """End a mute."""
    code, subject = form.get("code", ""), form.get("subject", "")
    ended = await mutes.unmute(desk.session, code, subject)
    if not ended:
        raise UsageError("that mute has already ended")
    return Done("unmuted " + ", ".join(f"{code} {one.subject}".rstrip() for one in ended))


OF_FINDINGS: Mapping[str, Callable[[Desk, Form], Awaitable[Done]]] = {
    "mute": mute,
    "unmute": unmute,
}
OF_NODES: Mapping[str, Callable[[Desk, int], Awaitable[Done]]] = {
    "drain": drain,
    "keep": keep,
    "remove": remove_node,
}
OF_HOSTS: Mapping[str, Callable[[Desk, str], Awaitable[Done]]] = {
    "expect": expect,
    "end-maintenance": end_maintenance,
}
OF_ALL: Mapping[str, Callable[[Desk, Form], Awaitable[Done]]] = {
    "create": create,
    "restore": bring_back,
    "schedule": add_schedule,
}
OF_DISKS: Mapping[str, Callable[[Desk, NamedDisk, Form], Awaitable[Done | Later]]] = {
    "copies": change_copies,
    "class": change_class,
    "cancel-move": cancel_move,
    "backup": back_up,
    "restore-backup": restore_backup,
    "limit": limit,
    "cold": set_cold,
    "rollback": roll_back,
    "grow": grow,
    "rename": rename,
    "snapshot": snapshot,
    "clone": copy,
    "delete": remove,
    "delete-snapshot": delete_snapshot,
    "protect": protect,
    "unprotect": unprotect,
}
ASKED_FIRST = ("rollback", "delete-snapshot")
"""The changes whose form is on a page of its own, which says what they lose."""
