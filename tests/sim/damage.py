"""Where a disk may rot while no daemon runs, so that the cluster can still tell what was there."""

from __future__ import annotations

from itertools import chain
from typing import NamedTuple

from fakes.drive import Drive
from fakes.faulty_disk import FaultyDisk
from sim import segment_damage
from sim.world import PORT, SimNode, World


class Spot(NamedTuple):
    """A block of an object on a node's disk."""

    node: SimNode
    oid: int
    block: int


def at_rest(world: World) -> Spot | None:
    """Return a block that is as it was flushed, and the same on another member, or None."""
    found = world.map()
    assert found is not None
    nodes = {f"{node.name}:{PORT}": node for node in world.nodes}
    node = world.rng.choice(world.nodes)
    ours = _flushed(node.disk)
    oids = sorted({oid for oid, _, _ in ours})
    for oid in world.rng.sample(oids, len(oids)):
        copies, number = found.place(oid)
        group = found.pools[copies][number]
        members = {nodes[found.nodes[member].address] for member in group.sync}
        if node in members:
            others = chain(*(_flushed(other.disk) for other in members - {node}))
            if same := sorted(n for name, n, _ in ours.intersection(others) if name == oid):
                return Spot(node, oid, world.rng.choice(same))
    return None


def _flushed(disk: FaultyDisk) -> set[tuple[int, int, int]]:
    return set(segment_damage.replicated(disk) if Drive(disk).has_segments else ())
