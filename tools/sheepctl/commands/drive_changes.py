"""`sheepctl drive add`, `replace` and `remove`, which run on the host that has the drive.

Always holds:
- A drive leaves its host only after the cluster has removed its node, which the cluster refuses
  while that node has data that others lack.
- etcd keeps the place of a removed node, so a command that was interrupted finds the drive again.
- A data directory that has since passed to another node is left alone.
"""

from __future__ import annotations

import os
import socket
from argparse import Namespace
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from sheepctl.output import say
from sheepctl.setup import host_disks, host_plan
from sheepctl.setup.drive_content import content_of, erase, erasure_warning, node_on
from sheepctl.setup.known_cluster import removed_nodes
from sheepctl.setup.steps import Step, ask_first, exclusively, perform
from sheepfs.api.analysis.decommission import data_objections
from sheepfs.api.analysis.node_groups import removal_problem
from sheepfs.api.classes import set_node_class
from sheepfs.api.drives import drives_with
from sheepfs.api.nodes import POLL_S, NodeNotFoundError, empty, remove
from sheepfs.api.session import Session, open_session
from sheepfs.api.text import printable
from sheepfs.core.clustermap import ClusterMap, NodeState
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.quoting import excerpt
from sheepfs.core.records import NodeRecord
from sheepfs.identity.roles import Role
from sheepfs.metadata.node_places import read_places
from sheepfs.net.transport import TCP

ADMITTED_S = 120.0
"""How long the leader may take to put a running daemon into the cluster map."""


async def drive_add(arguments: Namespace) -> int:
    _check_host(arguments)
    async with open_session(arguments) as session:
        await _add(session, arguments)
    return 0


async def drive_replace(arguments: Namespace) -> int:
    _check_host(arguments)
    async with open_session(arguments) as session:
        old = await _find(session, arguments.drive)
        is_member = old.id in (await session.cluster_map()).nodes
        if is_member and node_on(arguments.disk, session.config.cluster) == old.id:
            raise UsageError(f"{arguments.disk} is the drive of node {old.id}: name the new drive")
        new = await _add(session, arguments, await _removal_warning(session, old))
        if new is not None:
            _compare_classes(await session.cluster_map(), old.id, new)
            await _check_room(session, old.id)
        await _retire(session, old, dry_run=arguments.dry_run)
    return 0


async def drive_remove(arguments: Namespace) -> int:
    _check_host(arguments)
    async with open_session(arguments) as session:
        old = await _find(session, arguments.drive)
        await _check_room(session, old.id)
        ask_first(arguments, await _removal_warning(session, old))
        await _retire(session, old, dry_run=arguments.dry_run)
    return 0


def _check_host(arguments: Namespace) -> None:
    if TCP.identity is not None and TCP.identity.me.role is not Role.NODE:
        raise UsageError(
            "this host joined without storage: run `sheepctl leave`, then join with the command"
            " from `sheepctl cluster token` and --drive"
        )
    host_plan.check_host(needs_etcd=False)
    host_disks.refuse_other_cluster(arguments.etcd, arguments.cluster)


async def _add(session: Session, arguments: Namespace, warning: str = "") -> int | None:
    """Bring the drive `arguments.disk` into the cluster, after one question about all losses.

    Returns its node; None in a dry run.
    """
    drive, device_class = arguments.disk, arguments.device_class or ""
    with exclusively():
        place = host_disks.place_for(drive)
        *prepare, start = host_disks.disk_steps(drive, device_class)
        former = node_on(drive, session.config.cluster)
        if erases := erasure_warning(drive, former, await removed_nodes(session)):
            prepare.append(Step(f"erase the data of node {former}", partial(erase, place)))
        ask_first(arguments, warning, erases)
        await perform([*prepare, start], dry_run=arguments.dry_run)
    if arguments.dry_run:
        return None
    node = await _wait_admitted(session, place)
    found = (await session.cluster_map()).nodes[node].device_class
    if device_class:
        # The daemon's option counts from its first moment, but only this outlasts a reinstall.
        found = await set_node_class(session, node, device_class)
    data = "keeps the data that it has" if node == former else "gets its share of the data"
    print(f"{drive} is in the cluster as node {node}, of class {found}. It {data}.")
    return node


def _compare_classes(found: ClusterMap, old: int, new: int) -> None:
    """Warn if a new drive cannot take the old one's data, because disks keep to their class."""
    if old not in found.nodes or not (found.hot_class or found.chosen_classes):
        return
    if (needed := found.nodes[old].device_class) != found.nodes[new].device_class:
        say(
            f"the old drive had the class {needed}, and disks of that class will not use the new"
            f" one. If its class is wrong: sheepctl node class {new} {needed}"
        )


async def _wait_admitted(session: Session, place: Path) -> int:
    """Return the node at a data directory once the cluster map has it."""
    node = node_on(place, session.config.cluster)
    with trio.move_on_after(ADMITTED_S):
        while node is not None:
            known = (await session.cluster_map()).nodes.get(node)
            if known and known.state is not NodeState.DOWN:
                return node
            await trio.sleep(POLL_S)
    raise TerminalError(
        f"{host_plan.unit_of(place)} runs, but the cluster does not use it yet: see `sheepctl"
        " status`, and run this command again"
    )


async def _find(session: Session, name: str) -> NodeRecord:
    """Return this host's node with a number, serial number, device or directory (UsageError)."""
    places, host = await read_places(session.catalog.records), socket.gethostname()
    found = [each for each in places if name == str(each.id)]
    found = found or [each for each in places if name and name == each.serial]
    if found and all(each.host != host for each in found):
        raise UsageError(
            f"the drive of node {found[0].id} is in {found[0].host}: run this command there. If"
            f" that host is dead: sheepctl host remove {found[0].host}"
        )
    own = [each for each in found or places if each.host == host]
    found = own if found else [each for each in own if _is_at(each, Path(name))]
    if not found:
        raise NodeNotFoundError(
            f"this host has no drive {excerpt(name)}: give its NODE from `sheepctl drive list`"
        )
    members = (await session.cluster_map()).nodes
    current = [each for each in found if each.id in members]
    if len(current) > 1:
        nodes = " and ".join(str(each.id) for each in current)
        raise UsageError(f"{excerpt(name)} fits nodes {nodes}: give the node's number")
    return max(current or found, key=lambda each: each.id)


def _is_at(node: NodeRecord, path: Path) -> bool:
    # Not by the recorded device: after a boot, that name may belong to another drive.
    place = host_disks.place_of(node)
    if path.absolute() in (place, Path(node.directory)):
        return True
    if place is None:
        return False
    return host_plan.is_used(path, place) or host_plan.listed_places(path).get(place, False)


async def _check_room(session: Session, node: int) -> None:
    """Raise TerminalError if a node runs, and the other nodes cannot take its data."""
    found = await session.cluster_map()
    if node not in found.nodes or found.nodes[node].state is NodeState.DOWN:
        return
    if reasons := list(data_objections([node], found, await session.statuses(found))):
        raise TerminalError(f"the drive of node {node} is still needed: {'; '.join(reasons)}")


async def _removal_warning(session: Session, old: NodeRecord) -> str:
    """Say what a removal does. Raises TerminalError: the node is down, and groups wait for it."""
    found, sentences = await session.cluster_map(), []
    if old.id in found.nodes:
        is_down = found.nodes[old.id].state is NodeState.DOWN
        if is_down and (problem := removal_problem(found, old.id)):
            raise TerminalError(problem)
        label = (await drives_with(session, found, {}))[old.id].label
        sentences = [
            f"Node {old.id} will leave the cluster for good, with {label}.",
            "The node is down, so its data has one copy fewer until other drives have rebuilt it."
            if is_down
            else "Its data moves to other drives first, which can take hours.",
        ]
    if (place := await _own_place(session, old)) and _is_left_behind(place, old):
        sentences.append(f"Its files in {place} will be deleted.")
    return "\n".join(sentences)


async def _own_place(session: Session, old: NodeRecord) -> Path | None:
    """Return a node's data directory; None if it has none here, or another node has it now."""
    if (place := host_disks.place_of(old)) is None:
        return None
    gone = {old.id, *await removed_nodes(session)}
    others = (each for each in await read_places(session.catalog.records) if each.id not in gone)
    # The drive is read only if the records leave a doubt, because a failed drive may hang.
    is_shared = any(each.host == old.host and host_disks.place_of(each) == place for each in others)
    return place if not is_shared or _has_data_of(place, old) else None


def _has_data_of(place: Path, node: NodeRecord) -> bool:
    with suppress(UsageError):
        return (found := content_of(place)) is not None and found.uuid == node.uuid
    return False


def _is_left_behind(place: Path, old: NodeRecord) -> bool:
    """Return whether a node's files are on the host's own file system, where they would stay."""
    return not (host_plan.is_mounted(place) or os.path.islink(place)) and _has_data_of(place, old)


async def _retire(session: Session, old: NodeRecord, *, dry_run: bool) -> None:
    found = await session.cluster_map()
    node, steps = found.nodes.get(old.id), []
    if node and node.state is not NodeState.DOWN:
        drain = partial(empty, session, found, [old.id])
        steps.append(Step(f"move the data of node {old.id} to other drives", drain))
    steps.append(Step(f"remove node {old.id}", partial(remove, session, old.id), lambda: not node))
    if place := await _own_place(session, old):
        steps += _local_steps(place, old)
    await perform(steps, dry_run=dry_run)
    if not dry_run:
        serial = f" (serial {old.serial})" if old.serial else ""
        print(printable(f"Node {old.id} is removed. sheepfs no longer uses its drive{serial}."))


def _local_steps(place: Path, old: NodeRecord) -> Iterator[Step]:
    yield host_disks.stop_daemon(place)
    if _is_left_behind(place, old):
        yield Step(f"delete the files in {place}", partial(erase, place))
    yield host_disks.release_place(place)
