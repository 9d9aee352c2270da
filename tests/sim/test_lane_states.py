"""Each state of a disk or a node has a verdict on whether the lanes may run in it.

A lease lists reasons to refuse, so it would let a state pass that nobody has thought of. The
verdicts are in lane_states.txt.
"""

import ast
import errno
import inspect
import re
from contextlib import contextmanager
from enum import Enum
from functools import cache, reduce
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import AsyncMock, patch

import trio

from sheepfs.core.holding import Disk, Event, File, Hold
from sheepfs.core.records import Purpose
from sheepfs.volume.write_gate import GateState
from sim.kernel import SimMount
from sim.network import DEVICE
from sim.open_files import BLOCK, DISK, commit
from sim.scenario import Size, run
from sim.stories import MIB

TABLE = Path(__file__).with_name("lane_states.txt")
VERDICTS = {"runs", "checks", "refused", "indirect"}


class Row(NamedTuple):
    """A state's verdicts for the two lanes."""

    reads: str
    commits: str


class Leases(NamedTuple):
    """Whether each lane gets its lease."""

    reads: bool
    commits: bool


@cache
def table():
    """Return class -> name of a state -> its row."""
    text = re.sub(r"^#.*\n", "", TABLE.read_text(), flags=re.MULTILINE)
    classes = {}
    for line in filter(None, text.replace("\n    ", " ").splitlines()):
        if line.startswith("["):
            rows = classes[resolve_name(line.strip("[]"))] = {}
            continue
        reads, commits, names, reason = map(str.strip, line.split("|"))
        assert {reads, commits} <= VERDICTS, line
        assert reason, line
        for name in names.split():
            assert name not in rows, f"{name} has two rows"
            rows[name] = Row(reads, commits)
    return classes


def states_of(owner):
    """Return an enum's members, or all that a class declares or assigns to `self`."""
    if issubclass(owner, Enum):
        return set(owner.__members__)
    (definition,) = ast.parse(inspect.getsource(owner)).body
    found = set()
    for statement in definition.body:
        if isinstance(statement, ast.Assign | ast.AnnAssign):
            found |= {each.id for each in stored_in(statement, ast.Name)}
    attributes = stored_in(definition, ast.Attribute)
    found |= {each.attr for each in attributes if ast.unparse(each.value) == "self"}
    return found - {"__slots__"}


def stored_in(tree, kind):
    return [each for each in ast.walk(tree) if type(each) is kind and type(each.ctx) is ast.Store]


def test_each_state_has_a_verdict():
    new, gone = [], []
    for owner, rows in table().items():
        states = states_of(owner)
        new += [f"{owner.__name__}.{name}" for name in sorted(states - rows.keys())]
        gone += [f"{owner.__name__}.{name}" for name in sorted(rows.keys() - states)]
    assert not new, f"may the lanes run whatever these are? Say so in {TABLE.name}: {new}"
    assert not gone, f"remove these from {TABLE.name}: {gone}"


class MountSide:
    """A mount's records of a disk that a program has just committed to and read.

    Attributes:
        parts: the objects whose fields a case may set.
        refusing: a field, or something in it -> a value that refuses a lease.
    """

    def __init__(self, mount, file):
        self._lane = mount.process.device.lane
        self._handles, requests = mount.process.handles, mount.process._requests
        ((self._fh, handle),) = self._handles.by_fh.items()
        self._holder, volume = handle.node.holder, handle.node.volume
        self._held = held = volume.attached
        self.parts = [
            handle, handle.node, requests, requests.stalled, volume, held.map, held.live,
            held.first_writes, held.write_back, held.flusher, held.objects, held.replicator,
            held.replicator.unflushed,
        ]  # fmt: skip
        self.refusing = {
            "Handle.may_change": False,
            "Node.lanes.reads.scheduler.active": {},
            "Requests.unreported": {self._fh: errno.EIO},
            "StalledRequests.stalls": {file.vdi: None},
            "Volume.attached": None,
            "VdiMap._dirty": {0},
            "VdiMap.existing": held.map.existing + 2,
            "LiveRecord.size": held.live.size + BLOCK,
            "LiveRecord._is_rounded_up": True,
            "LiveRecord._is_unsure": True,
            "FirstWrites.pending": {1: None},
            "WriteBack._waiting": [None],
            "WriteBack._untold": {None: None},
            "Flusher._busy": True,
            "Flusher._pausing": 1,
            "Flusher._closed": True,
            "Flusher._lost": errno.EIO,
            "Flusher._unreported": errno.EIO,
            "Flusher.discarded": {1: 1},
            "Replicator.is_over": True,
            "Replicator.is_resynced": False,
            "Replicator._idle": trio.Event(),
            "Replicator.postponed.since": {None: 1.0},
            "Unflushed.is_losing": True,
            "Unflushed.losses": 1,
            "Unflushed._told": -1,
            "Unflushed._flushing": {(1, 0)},
            "Unflushed._ahead": {None: 1},
            "Unflushed._housekeeping": {(1, 0)},
            "Unflushed.layers": {held.open_layer + 1},
            "ObjectReader._viewed": {1: SimpleNamespace(overdue=True)},
        }

    def cases(self):
        """Yield a class, the name of a state, and a block in which that state holds."""
        yield from field_cases(self)
        for purpose in Purpose:
            yield Purpose, purpose.name, patch.object(self._held, "purpose", purpose)
        for state in GateState:
            yield GateState, state.name, patch.object(self._held.gate, "state", state)
        hold = self._holder.hold
        for disk in Disk:
            new = hold.after(Event.LOSE) if disk is Disk.LOST else Hold(disk, hold.files)
            yield Disk, disk.name, self._holding(new)
        for file in File:
            yield File, file.name, self._holding(Hold(hold.disk, {self._fh: file}))

    @contextmanager
    def _holding(self, hold):
        """Take a step of the disk's machine, but close no file, so that it can be undone."""
        handles, before = self._handles, self._holder.hold

        def remove(handle):
            del handles.by_fh[handle.fh]

        with patch.dict(handles.by_fh), patch.multiple(handles, _remove=remove, _close=AsyncMock()):
            self._holder.step(hold)
            yield
        self._holder.step(before)

    def leases(self):
        reads = self._lane.lease_disk(self._fh, False)
        commits = self._lane.commits.shared.lease(self._fh)
        self._lane.commits.settle()
        return Leases(reads is not None, commits is not None)


class NodeSide:
    """Like `MountSide`, for the node that has the disk."""

    def __init__(self, node, file):
        self._vdi, self._lane = file.vdi, node.host.descriptors[DEVICE].handler.__self__._lane
        ((self._fd, self._client),) = self._lane._clients.items()
        replica = self._lane._replica
        store = replica.store._segments
        self.parts = [
            self._client, replica.local.disk, store._state, store._admission, store._journal,
        ]  # fmt: skip
        self.refusing = {
            "Client.handlers": {},
            "Client.queues._sharing.scheduler.active": {},
            "Client.unanswered_writes": {file.vdi: 1},
            "DiskWork.is_finishing": True,
            "State.unallocated.masks": {0: 1},
            "Admission.is_short": True,
            "Journal._held": [None],
            "Journal._direct": None,
        }

    def cases(self):
        return field_cases(self)

    def leases(self):
        reads, lane = self._lane.lease_disk(self._fd, self._vdi), self._lane._commits
        commits = lane.lease_node() and lane.lease_writes(self._client, self._vdi)
        if lane.lease:
            lane.settle(lane.lease)
            lane.go_on()
        return Leases(reads is not None, commits is not None)


def field_cases(side):
    parts = {type(part).__name__: part for part in side.parts}
    for path, value in side.refusing.items():
        owner, *names = path.split(".")
        target = reduce(getattr, names[:-1], parts[owner])
        yield type(parts[owner]), names[0], patch.object(target, names[-1], value)


def leases_in_each_state(side):
    """Return (class, name of a state) -> the leases that a side gives in it."""
    found = {}
    for owner, name, block in side.cases():
        assert all(side.leases()), f"a lease is refused even before {owner.__name__}.{name}"
        with block:
            found[owner, name] = side.leases()
    return found


def test_leases_are_refused_as_the_verdicts_say():
    found = {}

    async def story(world, size, outcome):
        async with world.running():
            await world.wait_nodes()
            mount = SimMount(world, "a")
            await mount.start()
            try:
                await mount.call(lambda cluster: cluster.catalog.vdis.create(DISK, 7 * MIB, 1))
                file = await mount.open(DISK)
                await file.lock()
                for letter in b"a", b"b":
                    await commit(file, letter)
                await file.read(0, BLOCK)
                found.update(leases_in_each_state(MountSide(mount, file)))
                found.update(leases_in_each_state(NodeSide(world.nodes[0], file)))
            finally:
                mount.kill()

    problem = run(0, Size(nodes=1, has_lanes=True), story).problem
    assert not problem, problem
    for owner, rows in table().items():
        for name, row in rows.items():
            state = f"{owner.__name__}.{name}"
            if (owner, name) in found:
                expected = Leases(row.reads != "refused", row.commits != "refused")
                assert found[owner, name] == expected, state
            else:
                assert "refused" not in row, f"add a case in which {state} refuses a lease"
