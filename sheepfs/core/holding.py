"""Who holds a disk, and what each open file may do: the state machine of one disk in one mount.

Pure. `sheepfs.mount.holder` does the work that the events report, and the mount's journal stores
each step (`sheepfs.runtime.hold_table`).
tests/unit/sheepfs/core/test_holding.py explores two mounts exhaustively.

Always holds:
- A file changes the disk only in `HELD`, and only if the disk is then needed (`Hold.is_needed`), so
  it is not released under a writer.
- From `HELD` to the next `FREE`, either nobody else has attached the disk, or `LOSE` has happened.
- `FENCED` and `REVOKED` files stay so until they are closed.
- A restart grants nothing: only what programs relied on is resumed.

A mount may also attach a `FREE` disk for its own work, such as a snapshot or a resync. No program
relies on that, so it has no state here and ends with the process.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto


class Disk(StrEnum):
    """What a disk is to the programs of this mount. The values are stored in the journal."""

    FREE = "free"
    """Not held for them. Reads see what any host has flushed."""
    CLAIMING = "claiming"
    """Being attached for a change or a writer's lock. Nothing was acknowledged yet."""
    HELD = "held"
    RELEASING = "releasing"
    """No longer needed, and being flushed and detached."""
    OFFERED = "offered"
    """Detached for another host that asked for it. It is resumed if nobody takes it."""
    RESUMING = "resuming"
    """Held by the previous process. It is attached again only if nobody else has attached it."""
    LOST = "lost"
    """Another host has taken it. What is left of the attach is being dropped."""


class Event(Enum):
    """What happens to a disk."""

    CLAIM = auto()
    GRANT = auto()
    """It is attached, and all former holders are fenced."""
    REFUSE = auto()
    RELEASE = auto()
    OFFER = auto()
    DETACHED = auto()
    LOSE = auto()
    """A storage node or etcd says that our attach has been replaced."""
    RESTART = auto()
    """The process has ended, in order or not."""
    RESUME = auto()


class File(StrEnum):
    """What an open file may do. The values are stored in the journal."""

    READER = "reader"
    WRITABLE = "writable"
    """Open for writing. It has not written, or only under a writer's lock."""
    WRITER = "writer"
    """It has written without a lock, and holds the disk until it is closed."""
    REVOKED = "revoked"
    """Reads and writes fail. The hand-over has lost no data, so it fails no flush."""
    FENCED = "fenced"
    """Reads, writes and flushes fail."""


class FileEvent(Enum):
    """What happens to an open file."""

    WRITE = auto()
    """It changes the disk while no writer's lock is held."""
    LOCK = auto()
    """It takes a writer's lock, which holds the disk in its place."""
    HANDED_OVER = auto()
    TAKEN_OVER = auto()


DISK_TRANSITIONS: Mapping[Disk, Mapping[Event, Disk]] = {
    Disk.FREE: {
        Event.CLAIM: Disk.CLAIMING,
        Event.RESUME: Disk.RESUMING,
        Event.RESTART: Disk.FREE,
    },
    Disk.CLAIMING: {
        Event.GRANT: Disk.HELD,
        Event.REFUSE: Disk.FREE,
        Event.RESTART: Disk.FREE,
    },
    Disk.HELD: {
        Event.RELEASE: Disk.RELEASING,
        Event.OFFER: Disk.OFFERED,
        Event.LOSE: Disk.LOST,
        Event.RESTART: Disk.RESUMING,
    },
    Disk.RELEASING: {
        Event.DETACHED: Disk.FREE,
        Event.LOSE: Disk.LOST,
        Event.RESTART: Disk.RESUMING,
    },
    Disk.OFFERED: {
        Event.GRANT: Disk.HELD,
        Event.LOSE: Disk.LOST,
        Event.RESTART: Disk.OFFERED,
    },
    Disk.RESUMING: {
        Event.GRANT: Disk.HELD,
        Event.LOSE: Disk.LOST,
        Event.RESTART: Disk.RESUMING,
    },
    Disk.LOST: {
        Event.DETACHED: Disk.FREE,
        Event.RESTART: Disk.FREE,
    },
}
"""An event that a state does not list cannot happen in it."""

FILE_TRANSITIONS: Mapping[File, Mapping[FileEvent, File]] = {
    File.READER: {
        FileEvent.TAKEN_OVER: File.REVOKED,
    },
    File.WRITABLE: {
        FileEvent.WRITE: File.WRITER,
        FileEvent.HANDED_OVER: File.REVOKED,
        FileEvent.TAKEN_OVER: File.FENCED,
    },
    File.WRITER: {
        FileEvent.LOCK: File.WRITABLE,
        FileEvent.HANDED_OVER: File.REVOKED,
        FileEvent.TAKEN_OVER: File.FENCED,
    },
    File.REVOKED: {},
    File.FENCED: {},
}
"""An event that a state does not list leaves it as it is."""

FOR_ALL_FILES: Mapping[tuple[Disk, Event], FileEvent] = {
    (Disk.HELD, Event.LOSE): FileEvent.TAKEN_OVER,
    (Disk.RELEASING, Event.LOSE): FileEvent.TAKEN_OVER,
    (Disk.RESUMING, Event.LOSE): FileEvent.TAKEN_OVER,
    (Disk.OFFERED, Event.LOSE): FileEvent.HANDED_OVER,
}
"""What an event of the disk means to each file that is open then."""

DEAD = frozenset({File.REVOKED, File.FENCED})


@dataclass(frozen=True, slots=True)
class Hold:
    """One disk and its open files, by handle. `locked` below: a writer's lock is held here."""

    disk: Disk = Disk.FREE
    files: Mapping[int, File] = field(default_factory=dict)

    def allows(self, event: Event) -> bool:
        """Return whether an event can happen now."""
        return event in DISK_TRANSITIONS[self.disk]

    def after(self, event: Event) -> Hold:
        """Return the state after an event, which must be allowed."""
        hold = Hold(DISK_TRANSITIONS[self.disk][event], self.files)
        for_files = FOR_ALL_FILES.get((self.disk, event))
        return hold if for_files is None else hold.after_file(for_files, *self.files)

    def after_file(self, event: FileEvent, *handles: int) -> Hold:
        """Return the state after an event of some open files."""
        files = dict(self.files)
        for fh in handles:
            files[fh] = FILE_TRANSITIONS[files[fh]].get(event, files[fh])
        return Hold(self.disk, files)

    def opened(self, fh: int, *, writable: bool) -> Hold:
        """Return the state with one more file."""
        return Hold(self.disk, {**self.files, fh: File.WRITABLE if writable else File.READER})

    def closed(self, fh: int) -> Hold:
        """Return the state without a file."""
        return Hold(self.disk, {other: file for other, file in self.files.items() if other != fh})

    @property
    def is_open(self) -> bool:
        """Whether any file works."""
        return not DEAD.issuperset(self.files.values())

    @property
    def resumes(self) -> bool:
        """Whether the next attach must fail if anybody else has attached since our last one."""
        return self.disk in (Disk.RESUMING, Disk.OFFERED)

    @property
    def admits_opens(self) -> bool:
        """False while a new file could be fenced for a loss that happened before it was opened."""
        return not self.resumes and self.disk is not Disk.LOST

    def is_needed(self, *, locked: bool) -> bool:
        """Return whether a program holds the disk; if none does, it is released."""
        return locked or File.WRITER in self.files.values()

    def may_change(self, fh: int, *, locked: bool) -> bool:
        """Return whether a file may change the disk now."""
        file = self.files.get(fh)
        holds = file is File.WRITER or (file is File.WRITABLE and locked)
        return holds and self.disk is Disk.HELD

    def may_offer(self, *, locked: bool, unflushed: bool) -> bool:
        """Return whether the disk may be handed over to another host."""
        return self.allows(Event.OFFER) and not locked and not unflushed
