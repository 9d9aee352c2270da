"""The subjects of unfinished work on nodes and drives, and ending work that has become needless."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from sheepfs.admin.base.session import Session
from sheephost.drives.drive_conversion import header_uuid
from sheephost.machine.machine import Machine
from sheephost.plan.unfinished import forget


def node_subject(node: int) -> str:
    """Return the subject of a node's removal, replacement or conversion."""
    return f"node {node}"


def place_subject(machine: Machine, place: Path) -> str:
    """Return the subject of a drive's addition. Unlike a device's name, it outlasts a boot."""
    return f"{place} on {machine.name()}"


async def forget_nodes(session: Session, nodes: Collection[int], host: str = "") -> None:
    """End the unfinished work on nodes, and on a host. Raises SheepError.

    A conversion is recorded under its old node, so it also ends with the node that it has made.
    """
    places = await session.catalog.places.all()
    headers = {place.encryption for place in places if place.id in nodes}
    converted = [old.id for old in places if header_uuid(old).hex in headers]
    subjects = [node_subject(node) for node in (*nodes, *converted)]
    await forget(session, host=host, subjects=[*subjects, host] if host else subjects)
