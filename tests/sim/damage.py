"""Where a disk may rot while no daemon runs, so that the cluster can still tell what was there."""

from __future__ import annotations

from itertools import chain
from typing import NamedTuple

from fakes.drive import Drive
from fakes.faulty_disk import BLOCK, FaultyDisk
from sheepfs.core.errors import CorruptError
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, RETIRED, format_oid
from sim import segment_damage
from sim.world import PORT, SimNode, World
from storaged.store import superblock
from storaged.store.format import (
    META_OFFSET,
    META_SIZE,
    SUMS,
    block_sum,
    cluster_hash,
    decode_meta,
)


class Spot(NamedTuple):
    """A block of an object on a node's disk; the path is that of its file, if it has one."""

    node: SimNode
    path: str
    block: int


def at_rest(world: World) -> Spot | None:
    """Return a block that is as it was flushed, and the same on another member, or None.

    What differs from its checksum was being written when the power went: it may be anything.
    """
    found = world.map()
    assert found is not None
    nodes = {f"{node.name}:{PORT}": node for node in world.nodes}
    node = world.rng.choice(world.nodes)
    paths = [path for path in node.disk.paths("objects") if not path.endswith(RETIRED)]
    if (drive := Drive(node.disk)).has_segments:
        oids = sorted(drive.objects())
        paths = ["objects/{}/{:04x}/".format(*found.place(oid)) + format_oid(oid) for oid in oids]
    for path in world.rng.sample(paths, len(paths)):
        _, copies, number, _ = path.split("/")
        group = found.pools[int(copies)][int(number, 16)]
        members = {nodes[found.nodes[member].address] for member in group.sync}
        if node in members:
            others = chain(*(_flushed(other.disk, path) for other in members - {node}))
            if same := sorted(_flushed(node.disk, path).intersection(others)):
                return Spot(node, path, world.rng.choice(same)[0])
    return None


def _flushed(disk: FaultyDisk, path: str) -> set[tuple[int, int]]:
    """Return number and checksum of the blocks in an object's own file that match its table."""
    block = superblock.read(disk)
    assert block is not None
    if block.has_segments:
        found = segment_damage.replicated(disk)
        return {(n, value) for oid, n, value in found if path.endswith(format_oid(oid))}
    cluster = cluster_hash(block.cluster)
    try:
        fd = disk.open(path)
    except FileNotFoundError:
        return set()
    try:
        meta = disk.pread(fd, META_SIZE, META_OFFSET)
        _, sums, _ = decode_meta(int(path.rpartition("/")[2], 16), cluster, meta)
        table = SUMS[BLOCKS_PER_OBJECT].unpack(sums)
        stored = [number for number in disk.stored_blocks(path) if number < BLOCKS_PER_OBJECT]
        found = ((number, block_sum(disk.pread(fd, BLOCK, number * BLOCK))) for number in stored)
        return {(number, value) for number, value in found if value and value == table[number]}
    except CorruptError:
        return set()
    finally:
        disk.close(fd)
