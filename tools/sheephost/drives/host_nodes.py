"""This host's nodes as the cluster knows them: which one a name means, and where its data is."""

from __future__ import annotations

from pathlib import Path

import trio

from sheepfs.admin.base.session import Session, Where
from sheepfs.admin.nodes.nodes import POLL_S, NodeNotFoundError
from sheepfs.core.clustermap import NodeState
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.quoting import excerpt
from sheepfs.core.records import NodeRecord
from sheepfs.identity.roles import Role
from sheepfs.metadata.node_places import read_places
from sheephost.drives import host_disks
from sheephost.drives.drive_content import has_data_of, node_on
from sheephost.machine.machine import Machine
from sheephost.system import host_plan
from sheephost.system.known_cluster import removed_nodes

ADMITTED_S = 120.0
"""How long the leader may take to put a running daemon into the cluster map."""


def check_storage_host(machine: Machine, where: Where) -> None:
    """Raise UsageError if this host cannot have drives in a cluster."""
    if machine.role not in (None, Role.NODE):
        raise UsageError(
            "this host joined without storage: run `sheepctl leave`, then join with the command"
            " from `sheepctl cluster token` and --drive"
        )
    host_plan.check_host(machine, needs_etcd=False)
    host_disks.refuse_other_cluster(machine, where.etcd, where.cluster)


async def find_node(machine: Machine, session: Session, name: str) -> NodeRecord:
    """Return this host's node with a number, serial number, device or directory (UsageError)."""
    places, host = await read_places(session.catalog.records), machine.name()
    found = [each for each in places if name == str(each.id)]
    found = found or [each for each in places if name and name == each.serial]
    if found and all(each.host != host for each in found):
        raise UsageError(
            f"the drive of node {found[0].id} is in {found[0].host}: run this command there. If"
            f" that host is dead: sheepctl host remove {found[0].host}"
        )
    own = [each for each in found or places if each.host == host]
    found = own if found else [each for each in own if _is_at(machine, each, Path(name))]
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


def _is_at(machine: Machine, node: NodeRecord, path: Path) -> bool:
    # Not by the recorded device: after a boot, that name may belong to another drive.
    place = host_disks.place_of(machine, node)
    if path.absolute() in (place, Path(node.directory)):
        return True
    if place is None:
        return False
    is_used = host_plan.is_used(machine, path, place)
    return is_used or host_plan.listed_places(machine, path).get(place, False)


async def own_place(machine: Machine, session: Session, old: NodeRecord) -> Path | None:
    """Return a node's data directory; None if it has none here, or another node has it now."""
    if (place := host_disks.place_of(machine, old)) is None:
        return None
    gone = {old.id, *await removed_nodes(session)}
    others = (each for each in await read_places(session.catalog.records) if each.id not in gone)
    # The drive is read only if the records leave a doubt, because a failed drive may hang.
    is_shared = any(
        each.host == old.host and host_disks.place_of(machine, each) == place for each in others
    )
    return place if not is_shared or has_data_of(machine, place, old) else None


async def wait_admitted(machine: Machine, session: Session, place: Path) -> int:
    """Return the node at a data directory once the cluster map has it."""
    node = node_on(machine, place, session.config.cluster)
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
