"""The device class of a disk: the default of each folder, and what a class needs to take a disk.

Always holds: the first use of a class is refused while a program runs that does not know classes,
because the cluster map locks such programs out from then on.
"""

from __future__ import annotations

import os
from dataclasses import replace

import trio

from sheepfs.admin.base.client import Client
from sheepfs.admin.base.records import VdiInfo
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes.moves import describe_move
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.device_classes import candidates, check_class, class_shortfall
from sheepfs.core.errors import NotAFolderError, TerminalError, UsageError
from sheepfs.core.features import DISK_CLASSES, REQUIRED_BY_CLASSES, level_of
from sheepfs.core.names import check_size_in, check_vdi_name, folder_of
from sheepfs.core.pools import (
    ANY,
    DEVICE_CLASSES,
    changed_pool,
    class_of_pool,
    describe_pool,
    make_pool,
)
from sheepfs.core.quoting import command, excerpt
from sheepfs.core.records import EntryRecord, NodeWish, SnapshotRecord, VdiRecord
from sheepfs.metadata.older_programs import name_some, programs_without
from sheepfs.runtime.feedback import note

INHERIT = "inherit"
_LEADER_S = 5.0
"""How long to wait for the leader to put a node's new class into the map."""
_POLL_S = 0.1


def parse_class(text: str, none: str = ANY) -> str:
    """Return a class as records have it: empty for the word `none`. Raises UsageError."""
    if text not in (*DEVICE_CLASSES, none):
        raise UsageError(f"class {excerpt(text)}: use {', '.join(DEVICE_CLASSES)} or {none}")
    return "" if text == none else text


async def get_default_class(client: Client, folder: str = "") -> str:
    """Return the class of new disks in a folder: `ssd`, `hdd` or `any`."""
    return await client.catalog.entries.default_class(folder_name(folder)) or ANY


async def set_default_class(client: Client, folder: str, device_class: str) -> str:
    """Set and return the class of new disks in a folder and below it. A missing folder is made.

    Args:
        device_class: `ssd`, `hdd` or `any`; `inherit` lets the parent folder decide again.

    Raises: as `prepare`.
    """
    folder, entries = folder_name(folder), client.catalog.entries
    if device_class != INHERIT:
        # A disk may ask for fewer copies than the default, so one drive is enough here.
        pool = make_pool(await client.catalog.vdis.default_copies(), parse_class(device_class))
        found = await _map_with_classes(client.session)
        check_class(found, make_pool(1, class_of_pool(pool)))
        await _enable(client, found, pool)
        if why := class_shortfall(found, pool):
            note(f"new disks with the default number of copies will be refused there: {why}")

    def edit(record: EntryRecord) -> EntryRecord:
        if record.target:
            raise NotAFolderError(f"{folder!r} is a link, not a folder")
        return replace(record, device_class="" if device_class == INHERIT else device_class)

    await entries.create_missing(folder, os.getuid(), os.getgid())
    await entries.update(folder, edit)
    client.on_change()
    return await get_default_class(client, folder)


def folder_name(text: str) -> str:
    """Return a folder as its key has it: empty for the root. Raises UsageError."""
    if not isinstance(text, str):
        raise UsageError(f"folder: give a string, not a {type(text).__name__}")
    if folder := text.strip("/"):
        check_vdi_name(folder)
    return folder


async def class_for(client: Client, name: str, device_class: str | None) -> str:
    """Return the class of a new disk as records have it; for None, that of its folder."""
    if device_class is None:
        device_class = await get_default_class(client, folder_of(name))
    return parse_class(device_class)


async def _map_with_classes(session: Session) -> ClusterMap:
    """Read the map. Right after `node class`, wait until it shows that change."""
    wishes = await session.catalog.records.read_all(
        session.keys.wishes, lambda kv: NodeWish.decode(kv.value)
    )
    wanted = {wish.id: wish.device_class for wish in wishes if wish.device_class}
    give_up = trio.current_time() + _LEADER_S
    while True:
        found = await session.cluster_map()
        nodes = wanted.keys() & found.nodes.keys()
        is_shown = all(found.nodes[node].device_class == wanted[node] for node in nodes)
        if is_shown or trio.current_time() >= give_up:
            return found
        await trio.sleep(_POLL_S)


async def prepare(client: Client, pool: int, size: int) -> None:
    """Make sure that a pool can take a disk of `size` bytes.

    Raises:
        UsageError: its class has too few hosts, or the disk is too large for a class.
        TerminalError: programs of an older version run.
    """
    if class_of_pool(pool):
        check_size_in(pool, size)
        found = await _map_with_classes(client.session)
        check_class(found, pool)
        await _enable(client, found, pool)


async def prepare_move(client: Client, record: VdiRecord | SnapshotRecord, chosen: str) -> None:
    """Like `prepare`, for data that exists.

    Raises:
        NoSpaceError: the data does not fit.
        TerminalError: too many drives of the class are down.
    """
    before = record.target_pool if isinstance(record, VdiRecord) else record.pool
    pool = changed_pool(before, device_class=chosen)
    found = await _map_with_classes(client.session)
    check_class(found, pool)
    check_takes_writes(found, pool)
    await prepare(client, pool, record.size)
    await check_room(client, record, pool)


def check_takes_writes(found: ClusterMap, pool: int) -> None:
    """Raise TerminalError if too many drives are down for a move to a pool."""
    # A move redirects the VM's writes at once, and cannot be taken back while they wait.
    if not _takes_writes(found, pool):
        raise TerminalError(
            f"the pool of {describe_pool(pool)} takes no writes now, so the disk would stall"
            " there: too few of its drives are up. See sheepctl cluster status"
        )


async def check_room(client: Client, record: VdiRecord | SnapshotRecord, pool: int) -> None:
    """Raise NoSpaceError unless a pool has room for the data that a stored map names.

    The holder checks too, but only from this version on, and only once a clone has been made.
    A move that has begun is left to the holder, which has to redirect its writes if it stops.
    """
    from sheepfs.cluster.move_room import admit_stored

    if record.pool != pool and record.maps:
        async with client.connect() as cluster:
            await cluster.prepare_pool(pool)
            await admit_stored(client.catalog, cluster.router, record, pool)


def _takes_writes(found: ClusterMap, pool: int) -> bool:
    """Return whether all groups of a pool take writes; for an unused pool, whether they could."""
    up = {node.id for node in found.nodes.values() if node.state is not NodeState.DOWN}
    if groups := found.used_pools.get(pool):
        return all(len(up.intersection(group.sync)) >= found.needed(pool) for group in groups)
    return len(candidates(found, class_of_pool(pool))) >= found.needed(pool)


async def _enable(client: Client, found: ClusterMap, pool: int) -> None:
    """Have the leader make the cluster's first pool with a class, which raises the map's level."""
    if class_of_pool(pool) and DISK_CLASSES not in found.requires:
        await _refuse_older_programs(client.session, found)
        async with client.connect() as cluster:
            await cluster.prepare_pool(pool)


async def _refuse_older_programs(session: Session, found: ClusterMap) -> None:
    older = await programs_without(session.store, session.keys, DISK_CLASSES)
    # Only the daemons know of a mount or service that holds no disk.
    older = older or {
        f"a mount or service on {host or found.nodes[node].zone}"
        for node, status in (await session.reports(found)).items()
        for host, level in status.older_clients or ()
        if level < level_of(REQUIRED_BY_CLASSES)
    }
    if older:
        raise TerminalError(
            "disks cannot have a class while programs of an older version run"
            f" ({name_some(sorted(older))}). Upgrade and restart them first. If a mount is dead,"
            " free its disks with sheepctl vdi unlock --force"
        )


async def note_other_default(client: Client, clone: VdiInfo) -> None:
    """Tell the user if a clone does not have the class of its folder."""
    default = await get_default_class(client, folder_of(clone.name))
    if default not in (ANY, clone.device_class):
        move = command("sheepctl vdi class", clone.name, default)
        note(f"a clone has the class of its source, not of its folder. To move it: {move}")


def say_move(name: str, record: VdiRecord) -> str:
    """Describe a move that has not finished."""
    return f"{name} is {describe_move(record)}"
