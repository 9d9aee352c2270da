"""What users may do in the console: the same as sheepctl does.

Always holds:
- Each change is one row of a table below; a form that asks for anything else is refused.
- Forms name disks by id, so a concurrent rename cannot redirect a change to another disk.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import NamedTuple

import trio

from sheepfs.api.analysis.node_groups import nowhere_to_go
from sheepfs.api.disks import (
    check_grows,
    clone,
    create_vdi,
    delete,
    read_bandwidth,
    read_iops,
    rename_vdi,
    restore,
    say_limits,
    trash_items,
    vdi_size,
)
from sheepfs.api.hosts import known_host, maintain
from sheepfs.api.nodes import remove as take_out
from sheepfs.api.nodes import wish
from sheepfs.api.session import Session
from sheepfs.api.transfer.access import Access
from sheepfs.api.units import format_size, parse_count
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.holder_requests import OnProgress
from sheepfs.core.errors import SheepError, UsageError, VdiNotFoundError
from sheepfs.core.names import DELETED, check_copies, check_tag, check_vdi_name, full_name
from sheepfs.core.records import VdiRecord
from sheepfs.monitoring.logs import fields
from sheepfs.tasks import first_error

log = logging.getLogger(__name__)

MAINTENANCE_S = 7200.0

Form = Mapping[str, str]


class Done(NamedTuple):
    """What was done.

    Attributes:
        text: a sentence without its subject: `created vm1.raw, 20 GiB`.
        vdi: id of the disk to be shown; 0: none.
    """

    text: str
    vdi: int = 0


class Later(NamedTuple):
    """A change that runs in the background, because it takes longer than a browser waits.

    Attributes:
        what: half a sentence: `copying vm1.raw`.
        do: runs it and reports progress; raises the same errors as any other change.
        vdi: id of the disk to be shown; 0: none.
    """

    what: str
    do: Callable[[OnProgress], Awaitable[Done]]
    vdi: int = 0


class Desk(NamedTuple):
    """The cluster connections that changes use.

    Attributes:
        connect: connects as a mount does, for operations that need a disk's holder.
        access: the same, for moving the data of disks.
    """

    session: Session
    connect: Callable[[], AbstractAsyncContextManager[Cluster]]
    access: Callable[[], AbstractAsyncContextManager[Access]]


def tell(user: str, done: Done) -> None:
    """Record a change in the event log."""
    log.info("%s %s", user, done.text, extra=fields(event="console", user=user))


def explain(raised: Exception) -> str:
    """Return an error message for the user, without a final period."""
    error = first_error(raised)
    if isinstance(error, trio.TooSlowError):
        return "there was no answer in time. Check whether it was done"
    if isinstance(error, SheepError):
        return str(error)
    log.error("a change failed", exc_info=raised)
    return "this is a bug: the console's log tells more"


class NamedDisk(NamedTuple):
    """The disk that a form is about."""

    name: str
    record: VdiRecord


def number_in(form: Form, field: str) -> int:
    """Parse a numeric form field (UsageError)."""
    return parse_count(form.get(field, ""), field)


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


async def create(desk: Desk, form: Form) -> Done:
    """Create an empty disk."""
    name, size = name_in(form), vdi_size(form.get("size", ""))
    record = await create_vdi(desk.session, name, size, number_in(form, "copies"))
    return Done(f"created {name}, {format_size(size)}", record.id)


async def bring_back(desk: Desk, form: Form) -> Done:
    """Restore what is in the trash."""
    wanted = number_in(form, "item")
    for item, in_use in await trash_items(desk.session.catalog):
        if item.id == wanted:
            name = await restore(desk.session.catalog, item, in_use)
            return Done(f"restored {name}", 0 if item.tag else item.id)
    raise VdiNotFoundError("it is not in the trash any more")


async def grow(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Make a disk larger."""
    size = vdi_size(form.get("size", ""))
    check_grows(disk.name, disk.record, size, "the console only lets disks grow")
    async with desk.connect() as cluster:
        await cluster.grow(disk.record.id, size)
    return Done(f"resized {disk.name} to {format_size(size)}", disk.record.id)


async def rename(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Give a disk another name, or put it into another folder."""
    new = name_in(form)
    await rename_vdi(desk.session.catalog, disk.name, new)
    return Done(f"renamed {disk.name} to {new}", disk.record.id)


async def snapshot(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Take a snapshot."""
    tag = form.get("tag", "").strip() or time.strftime("%Y-%m-%d-%H%M%S")
    check_tag(tag)
    async with desk.connect() as cluster:
        made = await cluster.snapshot(disk.record.id, tag)
    return Done(f"took the snapshot {made.name}", disk.record.id)


async def copy(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Clone a disk or one of its snapshots."""
    new, source = name_in(form), number_in(form, "source")
    of_it = await desk.session.catalog.snapshots.of(disk.record.id)
    names = {disk.record.id: disk.name, **{one.record.id: one.file for one in of_it}}
    if source not in names:
        raise VdiNotFoundError("that snapshot is not there any more")
    async with desk.connect() as cluster:
        made = await clone(cluster, source, new)
    return Done(f"cloned {names[source]} as {new}", made.id)


async def roll_back(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Roll a disk back to one of its snapshots."""
    wanted = number_in(form, "source")
    for one in await desk.session.catalog.snapshots.of(disk.record.id):
        if one.record.id == wanted:
            async with desk.connect() as cluster:
                await cluster.rollback(disk.record.id, one.record)
            return Done(f"rolled {disk.name} back to {one.tag}", disk.record.id)
    raise VdiNotFoundError("that snapshot is not there any more")


async def change_copies(desk: Desk, disk: NamedDisk, form: Form) -> Later:
    """Change a disk's number of copies."""
    copies = number_in(form, "copies")
    check_copies(copies)

    async def do(on_progress: OnProgress) -> Done:
        async with desk.connect() as cluster:
            await cluster.change_copies(disk.record.id, copies, on_progress)
        return Done(f"gave {disk.name} {copies} {'copy' if copies == 1 else 'copies'}")

    return Later(f"giving {disk.name} {copies} copies", do, disk.record.id)


async def limit(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Set a disk's I/O limits; an empty field means unlimited."""
    iops = read_iops(form.get("iops", "").strip() or "unlimited")
    bandwidth = read_bandwidth(form.get("bandwidth", "").strip() or "unlimited")
    async with desk.connect() as cluster:
        await cluster.limit(disk.record.id, iops, bandwidth)
    limits = say_limits(replace(disk.record, iops=iops, bandwidth=bandwidth))
    return Done(f"let {disk.name} have {limits or 'no limits'}", disk.record.id)


async def remove(desk: Desk, disk: NamedDisk, form: Form) -> Done:
    """Put a disk into the trash."""
    await delete(desk.session.catalog, disk.name, disk.record)
    return Done(f"deleted {disk.name}: it is in the trash")


async def drain(desk: Desk, node: int) -> Done:
    """Have a node's data moved to others."""
    found = await desk.session.cluster_map()
    if node not in found.nodes:
        raise UsageError(f"there is no node {node} any more")
    if problem := nowhere_to_go(found, [node]):
        raise UsageError(problem)
    await wish(desk.session, node, draining=True)
    return Done(f"began to empty node {node}")


async def keep(desk: Desk, node: int) -> Done:
    """Stop draining a node."""
    await wish(desk.session, node, draining=False)
    return Done(f"let node {node} keep its data")


async def expect(desk: Desk, host: str) -> Done:
    """Put a host into maintenance: it will be switched off, and is expected back."""
    await maintain(desk.session, await known_host(desk.session, host), MAINTENANCE_S)
    return Done(f"said that {host} comes back")


async def end_maintenance(desk: Desk, host: str) -> Done:
    """End a host's maintenance."""
    await maintain(desk.session, await known_host(desk.session, host), 0.0)
    return Done(f"ended the maintenance of {host}")


async def remove_node(desk: Desk, node: int) -> Done:
    """Take a node out of the cluster for good."""
    await take_out(desk.session, node)
    return Done(f"removed node {node}")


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
}
OF_DISKS: Mapping[str, Callable[[Desk, NamedDisk, Form], Awaitable[Done | Later]]] = {
    "copies": change_copies,
    "limit": limit,
    "rollback": roll_back,
    "grow": grow,
    "rename": rename,
    "snapshot": snapshot,
    "clone": copy,
    "delete": remove,
}
