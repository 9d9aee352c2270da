"""Telling a drive whose daemon was only stopped from one that is dead.

The first may have the only good copy of a block, so it gets a proof before its node is removed.
The replacement of a dead one must not wait for anything.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import trio

from sheepfs.admin.nodes.drive_states import FAILED, HANGING
from sheepfs.core.records import NodeRecord
from sheephost.drives import host_disks
from sheephost.drives.drive_content import has_data_of
from sheephost.machine.machine import Machine
from sheephost.plan.cluster_view import ClusterView
from sheephost.plan.proof import ACCEPT_LOSS, Proof
from storaged.store import superblock

ANSWERS_S = 5.0
"""A drive that takes longer for one read counts as dead."""


async def proof_if_stopped(
    machine: Machine, view: ClusterView, nodes: list[int], purpose: str
) -> Proof | None:
    """Return the proof for those of the nodes that are down, but whose drives work in this host."""
    up, broken = view.up(nodes), (FAILED, HANGING)
    down = [node for node in nodes if node not in up and view.drives[node].state not in broken]
    if not down:
        return None
    places = await view.session.catalog.places.all()
    own = [each for each in places if each.id in down and each.host == machine.name()]
    working = [each for each in own if await _works(machine, each)]
    if not working:
        return None
    start = f"systemctl start {' '.join(each.unit for each in working)}"
    if not all(each.unit for each in working):  # It was started by hand.
        start = f"start node {' and '.join(str(each.id) for each in working)}"
    advice = f"A repair may need the stopped drive: {start}. {ACCEPT_LOSS}"
    return Proof(view.session, [each.id for each in working], purpose, advice)


async def _works(machine: Machine, node: NodeRecord) -> bool:
    with trio.move_on_after(ANSWERS_S):
        return await trio.to_thread.run_sync(_can_be_read, machine, node, abandon_on_cancel=True)
    return False


def _can_be_read(machine: Machine, node: NodeRecord) -> bool:
    with suppress(OSError):
        place = host_disks.place_of(machine, node) or Path(node.directory)
        with (place / superblock.NAME).open("rb") as file:
            # The page cache still answers for a drive that has been pulled.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            file.read()
        return has_data_of(machine, place, node)
    return False
