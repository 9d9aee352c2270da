"""The objects in a running cluster's data directories."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from fakes.drive import BLOCK, Drive
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import OBJECT_SIZE, is_map_object
from storaged.store.segments.files import TABLES


class Copy(NamedTuple):
    """An object on one node."""

    node: int
    directory: Path
    oid: int

    @property
    def drive(self):
        return Drive(self.directory)

    def places(self):
        """Return each block's `Spot`."""
        return self.drive._look(lambda view: view.places(self.oid))

    def content(self):
        """Return what is in its blocks' places, good or not; a segment store puts it there late."""
        data = memoryview(bytearray(OBJECT_SIZE))
        for block, (path, offset) in self.places().items():
            with open(self.directory / path, "rb", buffering=0) as file:
                file.seek(offset)
                file.readinto(data[block * BLOCK : (block + 1) * BLOCK])
        return bytes(data)

    def wait_for(self, data, offset=0):
        """Wait until these bytes are in their place."""
        wait_for(lambda: self.content().startswith(data, offset), DEADLINE_S, f"data in {self}")


def copies_in(cluster):
    """Return each object's copies, in the order of ids."""
    found = {}
    for node in cluster.nodes:
        for oid in Drive(directory := cluster.node_directory(node)).objects():
            found.setdefault(oid, []).append(Copy(node, directory, oid))
    return dict(sorted(found.items()))


def new_data(cluster, before):
    """Return the copies of each data object that an earlier `copies_in` lacks."""
    found = copies_in(cluster)
    return [found[oid] for oid in found if oid not in before and not is_map_object(oid)]


def object_space(directory):
    """Return the bytes that objects and their tables take, without what is allocated ahead."""
    drive = Drive(directory)
    return drive._look(_space_in_use) if drive.has_segments else 0


def _space_in_use(view):
    usage, state = view.usage(), view._state
    taken, freed = (sum(1 + (at >= TABLES) for at in each) for each in (state.taken, state.freed))
    return usage.data + usage.tables + (taken - freed) * BLOCK
