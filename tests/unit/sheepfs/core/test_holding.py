"""The state machine of a disk: its tables, its place in the journal, and all runs of two mounts."""

from __future__ import annotations

import json
import os
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest

from e2e.soak import slow
from sheepfs.core.errors import UsageError
from sheepfs.core.holding import (
    DEAD,
    DISK_TRANSITIONS,
    FILE_TRANSITIONS,
    FOR_ALL_FILES,
    Disk,
    Event,
    File,
    FileEvent,
    Hold,
)
from sheepfs.runtime.hold_table import FILES, HELD, HOLDS, UNREPORTED, HoldTable
from sheepfs.runtime.journal import VERSION, Journal, create_file

HERE = Path(__file__).parent
NONE = frozenset()


class Mount(NamedTuple):
    """A mount with one disk, which does what `Holder` does, one step at a time."""

    disk: Disk = Disk.FREE
    files: tuple = ()
    locks: frozenset = NONE
    attached: bool = False
    """This process has an attach, which may have been replaced."""
    unflushed: bool = False
    relying: frozenset = NONE
    """For the checks alone: files that have written, and have not unlocked since."""
    overtaken: frozenset = NONE
    """Those of them that the other mount has attached after."""

    @property
    def hold(self):
        return Hold(self.disk, dict(self.files))

    def to(self, hold, **more):
        files = tuple(sorted(hold.files.items()))
        alive = {fh for fh, file in files if file not in DEAD}
        changed = self._replace(disk=hold.disk, files=files, **more)
        return changed._replace(
            locks=changed.locks & alive,
            relying=changed.relying & alive,
            overtaken=changed.overtaken & changed.relying & alive,
        )


class World(NamedTuple):
    """`lock`, `last`: who has the lock in etcd, and who is the last holder there."""

    mounts: tuple = (Mount(), Mount())
    lock: int | None = None
    last: int | None = None

    def put(self, me, mount, **more):
        mounts = (mount, self.mounts[1]) if me == 0 else (self.mounts[0], mount)
        return self._replace(mounts=mounts, **more)


def program_steps(mount, handles, has_token):
    hold, locked = mount.hold, bool(mount.locks)
    for fh in handles:
        file = hold.files.get(fh)
        if file is None:
            for writable in (True, False) if hold.admits_opens else ():
                yield mount.to(hold.opened(fh, writable=writable))
            continue
        # Files that wrote under a lock let go with it, whichever of them has it.
        writers = {other for other, state in mount.files if state is File.WRITER}
        relying = mount.relying & writers if mount.locks == {fh} else mount.relying
        yield mount.to(hold.closed(fh), relying=relying)
        if fh in mount.locks:
            yield mount.to(hold, locks=mount.locks - {fh}, relying=relying)
        if hold.may_change(fh, locked=locked):
            assert mount.attached, "a write without an attach"
            assert not (has_token and fh in mount.overtaken), "a write over another host's data"
            yield mount.to(hold, unflushed=True, relying=mount.relying | {fh})
        if file in (File.WRITABLE, File.WRITER):
            if hold.disk is Disk.HELD:
                yield mount.to(hold.after_file(FileEvent.LOCK, fh), locks=mount.locks | {fh})
                if not locked:
                    yield mount.to(hold.after_file(FileEvent.WRITE, fh))
            elif hold.allows(Event.CLAIM):
                yield mount.to(hold.after(Event.CLAIM))
    if mount.attached and has_token:
        yield mount._replace(unflushed=False)


def restarted(mount):
    """Kill the process, and let the next one load the machine as the journal has it."""
    document = {FILES: {str(fh): [] for fh, file in mount.files if file not in DEAD}}
    if mount.attached or mount.unflushed:
        document[HELD] = {"2": {}}
    if mount.hold != Hold():
        HoldTable(document.update)[2] = mount.hold
    table = HoldTable(lambda change: None)
    table.restart(json.loads(json.dumps(document)), is_current=True)
    assert table[2].files == mount.hold.files
    assert not (table[2].resumes and mount.disk in (Disk.FREE, Disk.CLAIMING)), "a restart grants"
    return mount.to(table[2], attached=False)


def holder_steps(mount, has_token, is_free):
    """Yield (mount, what that does in etcd)."""
    hold, locked = mount.hold, bool(mount.locks)
    yield restarted(mount), None
    if hold.allows(Event.LOSE) and not has_token:
        yield mount.to(hold.after(Event.LOSE), unflushed=False), None
    if hold.allows(Event.GRANT):
        if mount.attached:
            yield mount.to(hold.after(Event.GRANT)), None
        elif is_free and (has_token or not hold.resumes):
            yield mount._replace(attached=True), "attach"
    if hold.allows(Event.REFUSE) and not mount.attached:
        yield mount.to(hold.after(Event.REFUSE)), None
    if hold.allows(Event.RELEASE) and not hold.is_needed(locked=locked):
        yield mount.to(hold.after(Event.RELEASE)), None
    if hold.may_offer(locked=locked, unflushed=mount.unflushed):
        yield mount.to(hold.after(Event.OFFER)), None
    if hold.disk is Disk.OFFERED and mount.attached:
        yield mount._replace(attached=False), "offer"
    if hold.allows(Event.DETACHED) and not mount.unflushed:
        if mount.attached:
            yield mount._replace(attached=False), None  # It may die before etcd knows.
        else:
            yield mount.to(hold.after(Event.DETACHED)), "detach"


def mount_steps(mount, handles, has_token, is_free):
    assert not mount.unflushed or mount.disk not in (Disk.FREE, Disk.OFFERED), "writes are dropped"
    steps = {(after, None) for after in program_steps(mount, handles, has_token)}
    steps.update(holder_steps(mount, has_token, is_free))
    dead = {fh for fh, file in mount.files if file in DEAD}
    for after, _ in steps:
        assert all(file in DEAD for fh, file in after.files if fh in dead), "a fence is lifted"
        if has_token:
            assert {fh for fh, file in after.files if file in DEAD} <= dead, "fenced for nothing"
    return steps


def explore(handles=((1, 2), (1,))):
    """Return all states that two mounts can reach."""
    steps = cache(mount_steps)
    seen, pending = {World()}, [World()]
    while pending:
        world = pending.pop()
        # The lease expires, or an operator says --force.
        following = [world._replace(lock=None), world._replace(lock=None, last=None)]
        for me in (0, 1):
            has_token, is_free = world.last == me, world.lock in (None, me)
            for mount, effect in steps(world.mounts[me], handles[me], has_token, is_free):
                after = world.put(me, mount)
                if effect == "attach":
                    other = world.mounts[1 - me]
                    other = other._replace(overtaken=other.overtaken | other.relying)
                    after = after.put(1 - me, other, lock=me, last=me)
                elif effect and has_token:
                    after = after._replace(lock=None, last=me if effect == "offer" else None)
                following.append(after)
        new = set(following) - seen
        seen |= new
        pending += new
    return seen


@slow
def test_two_mounts_that_may_die_at_every_step_never_write_over_each_other():
    mounts = {mount for world in explore() for mount in world.mounts}
    assert {mount.disk for mount in mounts} == set(Disk)
    assert {file for mount in mounts for _, file in mount.files} == set(File)


@pytest.mark.parametrize(
    ("row", "event", "wrong"),
    [
        (DISK_TRANSITIONS[Disk.HELD], Event.RESTART, Disk.FREE),
        (DISK_TRANSITIONS[Disk.HELD], Event.RESTART, Disk.HELD),
        (DISK_TRANSITIONS[Disk.CLAIMING], Event.RESTART, Disk.RESUMING),
        (DISK_TRANSITIONS[Disk.RELEASING], Event.RESTART, Disk.FREE),
        (DISK_TRANSITIONS[Disk.OFFERED], Event.RESTART, Disk.FREE),
        (FILE_TRANSITIONS[File.WRITER], FileEvent.HANDED_OVER, File.WRITABLE),
        (FILE_TRANSITIONS[File.WRITER], FileEvent.TAKEN_OVER, File.WRITABLE),
    ],
)
def test_the_exploration_finds_a_wrong_transition(monkeypatch, row, event, wrong):
    monkeypatch.setitem(row, event, wrong)
    with pytest.raises(AssertionError):
        explore(((1,), (1,)))


def test_the_tables_are_complete():
    assert DISK_TRANSITIONS.keys() == set(Disk)
    assert FILE_TRANSITIONS.keys() == set(File)
    for disk, events in DISK_TRANSITIONS.items():
        assert Event.RESTART in events
        assert (Event.LOSE in events) == ((disk, Event.LOSE) in FOR_ALL_FILES)


@pytest.fixture
def file():
    file = create_file()
    yield file
    os.close(file)


def append_as_version_1(file, change):
    """Write a record as a process does that knows only the first two words of the header."""
    end = os.fstat(file).st_size
    end += os.pwrite(file, json.dumps(change).encode() + b"\n", end)
    os.pwrite(file, end.to_bytes(8, "little"), 8)


def load(file, version):
    """Fill a journal: VDI 2 is written, 3 resynced for a reader, 4 being attached."""
    records = (HERE / f"journal_{version}.jsonl").read_bytes()
    Journal(file)
    start = os.fstat(file).st_size
    end = start + os.pwrite(file, records, start)
    words = (start, end, version, end) if version > 1 else (start, end, 0, 0)
    os.pwrite(file, b"".join(word.to_bytes(8, "little") for word in words), 0)


@pytest.mark.parametrize("version", range(1, VERSION + 1))
def test_a_journal_of_each_version_resumes_only_what_programs_wrote(file, version):
    load(file, version)
    for _ in range(2):
        journal = Journal(file)
        assert journal.holds[2] == Hold(Disk.RESUMING, {11: File.WRITER})
        assert journal.holds[3] == Hold(Disk.FREE, {12: File.READER})
        assert journal.holds[4] == Hold(Disk.FREE, {13: File.WRITABLE})
        assert journal.document[HELD] == {"2": {"map": 1027, "size": 8192}}
        assert journal.document[HOLDS]["2"] == ["resuming", {"11": "writer"}]


def test_unreported_errors_stay_for_the_files_that_are_still_open(file):
    load(file, 2)
    for _ in range(2):
        journal = Journal(file)
        assert journal.holds.unreported == {13: 5}
        assert journal.document[UNREPORTED] == {"13": 5}


def test_what_an_older_process_did_in_between_counts(file):
    load(file, 2)
    append_as_version_1(file, {FILES: {"11": None}, HELD: {"2": None, "4": {"map": 7}}})
    holds = Journal(file).holds
    assert holds[2] == Hold()
    assert holds[4] == Hold(Disk.RESUMING, {13: File.WRITER})
    assert holds[5] == Hold(Disk.FREE, {14: File.FENCED})


def test_a_journal_of_a_newer_version_is_refused_and_left_alone(file):
    load(file, 2)
    os.pwrite(file, bytes([VERSION + 1]), 16)
    before = os.pread(file, 32 << 20, 0)
    with pytest.raises(UsageError, match=f"has version {VERSION + 1}"):
        Journal(file)
    assert os.pread(file, 32 << 20, 0) == before
