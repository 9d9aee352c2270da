"""The mount's interface to the cluster, so that the FUSE side can be built and tested alone.

`sheepfs.cluster.cluster.Cluster` and the in-memory fake of the tests pass the same tests
(tests/backend_conformance.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from sheepfs.core.traffic import Traffic
from sheepfs.core.wire import Buffer

OnChange = Callable[[int], None]
"""Called with the id of a VDI that another mount or a tool changed.

Runs in the event loop's thread; it never waits and never raises.
"""
ReadDone = Callable[[int, Sequence[Buffer]], None]
"""Called once with (errno or 0, buffers that concatenate to the bytes read)."""
Reads = dict[int, tuple[int, int]]
"""A batch of reads: any key -> offset and length."""
ReadsDone = Callable[[dict[int, Buffer], Collection[int]], None]
"""Called with the data of some reads of a batch, and the keys of others that the batch gives back.

The calls name each key once. The data is valid only during the call.
"""
Done = Callable[[int], None]
"""Called once with errno or 0."""
ManyDone = Callable[[int, int, int], None]
"""Called with (first, end, errno or 0) for the writes [first, end) of a batch; names each once."""


@dataclass(frozen=True, slots=True)
class Attributes:
    """What `stat` shows of a file, folder or link; times in seconds since 1970, sizes in bytes.

    `id` never changes and is never reused, so it serves as inode number (the mount's root is 1; ids
    start at 2). All kinds share one counter. `name` begins with the folders: `vm1.raw`,
    `images/100/vm1.raw`, and `vm1@daily.raw` for the snapshot `daily` (`names.snapshot_file`).
    """

    id: int
    name: str
    size: int
    allocated: int
    mode: int
    uid: int
    gid: int
    modified: float
    changed: float
    read_only: bool = False
    """A snapshot: its content never changes and its mode has no write bits."""
    family: int = 0
    """Files of one family may share data; 0: not known. An empty VDI joins that of the first
    file that it takes data from (`copy_range`)."""
    is_folder: bool = False
    target: str = ""
    """A symbolic link's target; otherwise empty."""


@dataclass(frozen=True, slots=True)
class Capacity:
    """Bytes of the cluster as `df` shows them, divided by the default number of copies.

    Attributes:
        available: what can be written until the first node is full, and writes fail.
    """

    total: int
    free: int
    available: int


class Throttle(Protocol):
    """Limits of one disk."""

    def set(self, iops: int, bandwidth: int) -> None:
        """Allow so many requests and bytes per second from now on; 0: unlimited."""

    def admit(self, size_bytes: int) -> bool:
        """Count a read or write that may begin now, or return False if it has to wait."""

    def begin(self, size_bytes: int, start: Callable[[], None]) -> None:
        """Call `start` when a read or write of so many bytes may begin, which may be now."""


class OpenVolume(Protocol):
    """One open VDI or snapshot of this mount, shared by all its file handles.

    The first change (write, punch, resize, lock) attaches it: one writer in the whole cluster.
    The `done` callbacks may be called before the method returns; they never raise. Reads and
    writes beyond the end: reads are cut at `size`; writes grow the file.
    """

    traffic: Traffic
    """I/O statistics of this mount, updated by the code that serves requests."""
    is_written_by_qemu: Callable[[], bool]
    """Set by the code that serves locks. No quota refuses a write while this returns True."""

    @property
    def throttle(self) -> Throttle | None:
        """The throttle that each read and write must pass; None if there are no limits."""

    @property
    def read_only(self) -> bool:
        """A snapshot: whatever would change or attach it fails with ReadOnlyError (EROFS)."""

    @property
    def size(self) -> int:
        """Current size in bytes."""

    def read(self, offset: int, length: int, done: ReadDone) -> None:
        """Read; buffers are only valid during the callback."""

    def read_many(self, reads: Reads, answer: ReadsDone) -> None:
        """Begin a batch. It gives back the reads that must wait or may fail, which need `read`."""

    def count_drives(self) -> int:
        """Return over how many drives its reads may spread, at most."""

    def lease_reads(self) -> tuple[Any, Any] | None:
        """Return the `MapLease` and `ObjectLease` for one run of the read lane, or refuse."""

    def lease_commits(self) -> Any:
        """Return the `DiskLease` for one run of the commit lane, or None."""

    def note_lane_writes(self) -> None:
        """A run has written under that lease."""

    def write(self, offset: int, data: Buffer, done: Done) -> None:
        """Write; acknowledged when every current member of the PGs accepted it (I7)."""

    def write_many(self, offsets: Sequence[int], data: Sequence[Buffer], done: ManyDone) -> None:
        """Like `write`, for several in their order."""

    def flush(self, done: Done) -> None:
        """Make every write completed before this call durable on every member (I1)."""

    async def attach(self) -> None:
        """Become the VDI's one writer.

        Raises:
            HeldElsewhereError: another mount holds it (EBUSY); raised at once.
            ReadOnlyError: it is a snapshot.
        """

    async def detach(self) -> None:
        """Flush and let other mounts attach, while the file stays open."""

    async def is_used_elsewhere(self) -> bool:
        """Return whether a program on another mount writes to the VDI, or may. (SheepError)"""

    def punch_if_empty(self, offset: int, length: int) -> bool:
        """Do `punch` at once if the range is known to be a hole; return whether it is done."""

    async def punch(self, offset: int, length: int) -> None:
        """Free the space of a range; it reads as zeros. The size stays."""

    async def resize(self, size: int, *, is_write: bool = False) -> None:
        """Shrink or grow; truncated data is gone, and reads as zeros after growing again.

        Args:
            is_write: the growth stands for a write of zeros. Quotas treat it as one, and only
                a flush makes it durable.
        """

    def grow_at_once(self, size: int) -> bool:
        """Do `resize` with `is_write` if that needs no wait; return whether it is done."""

    async def seek_data(self, offset: int) -> int | None:
        """Return the first offset >= `offset` that may hold data; None if none before the end."""

    async def seek_hole(self, offset: int) -> int:
        """Return the first offset >= `offset` in a hole; the end of the file counts as one."""

    def attributes(self) -> Attributes:
        """Current attributes, with sizes not yet written to etcd."""

    async def close(self) -> None:
        """Close one file handle; the last one flushes and detaches."""


class Sharing:
    """How a mount's open disks are coordinated with other hosts, beyond attaching them.

    A namespace may have one as its attribute `sharing`. This class is for those that have none.

    Attributes:
        on_lost: called with a VDI that another holder has taken over.
        on_handover: awaited with a VDI that another host asks for; it raises to refuse.
        on_free: awaited with a VDI that was to be reserved, while the mount has borrowed it.
    """

    def __init__(self) -> None:
        self.on_lost: OnChange = lambda vdi: None
        self.on_handover: Callable[[int], Awaitable[None]] | None = None
        self.on_free: Callable[[int], Awaitable[None]] | None = None

    async def revalidate(self, vdi: int) -> None:
        """Learn whether an open VDI was taken over or resized, if that takes only a moment."""

    def announce(self, vdi: int, *, writable: bool, denies_writers: bool) -> None:
        """Tell other hosts whether a VDI is open for writing here, and locked against writers."""

    def add_reader(self, item: int) -> None:
        """Keep a VDI or snapshot from being freed, because a program has opened it for reading."""

    def remove_reader(self, item: int) -> None:
        """Undo one `add_reader`."""

    async def wait_announced(self, vdi: int) -> None:
        """Wait, for a few seconds at most, until they know."""

    async def restored(self) -> None:
        """Withdraw what the previous process announced or locked, and this one has not."""

    async def denies_writers(self, vdi: int) -> bool:
        """Return whether a reader on another host has locked a VDI against writers."""
        return False

    def reserve(self, vdi: int, *, is_wanted: bool) -> None:
        """Say whether to call `on_free` when an open VDI is free, if hand-over is on for it."""

    def note_attach_wait(self, vdi: int, why: str) -> None:
        """Note what the attach of a VDI waits for, to report a stall; empty: it has ended."""

    async def request_handover(self, vdi: int) -> bool:
        """Ask a VDI's holder for it, if hand-over is on; return whether to try attaching again."""
        return False

    async def wait_taken(self, vdi: int) -> None:
        """Wait, for a few seconds at most, until another host has attached a VDI."""

    async def flush_sibling(self, vdi: int, are_siblings: Callable[[str, str], bool]) -> None:
        """Have a VDI's holder flush it, if `are_siblings(this mount's name, the holder's)`.

        Raises SheepError: writes that the holder has acknowledged may not be durable.
        """


class Namespace(Protocol):
    """All VDIs of the cluster and their snapshots. Errors are SheepError, made errno by `to_errno`.

    A snapshot is found, opened and listed like a VDI, by its own name and id. It outlives its VDI,
    whose name nothing else can take as long as there are snapshots of it.

    Names are full paths: `images/100/vm1.raw`. Adding one raises VdiNotFoundError if there is no
    such folder, and NotAFolderError if a link has its name.
    """

    on_change: list[OnChange]
    """Called when a size or other attribute was changed elsewhere, once `get` and open volumes
    return the new values. Extra calls for local changes are harmless."""

    async def list(self, folder: str = "") -> Sequence[Attributes]:
        """List a folder, sorted by name; what cannot be shown as a file is left out (logged)."""

    async def lookup(self, name: str) -> Attributes:
        """Raises VdiNotFoundError."""

    async def get(self, vdi: int) -> Attributes:
        """Attributes by id. Raises VdiNotFoundError."""

    def names_changed(self) -> None:
        """Have the next lookup see all that other mounts have changed until now."""

    async def create(self, name: str, mode: int, uid: int, gid: int) -> Attributes:
        """Make an empty VDI. Raises VdiExistsError, UsageError (bad name, one with '@').

        It gets the snapshots of a VDI of the same name and owner that this mount has just deleted.
        """

    async def make_folder(self, name: str, mode: int, uid: int, gid: int) -> Attributes:
        """Make an empty folder. Raises VdiExistsError, UsageError."""

    async def make_link(self, name: str, target: str, uid: int, gid: int) -> Attributes:
        """Make a symbolic link. Raises VdiExistsError, UsageError."""

    async def snapshot(self, vdi: int, tag: str) -> Attributes:
        """Snapshot the VDI, wherever it is attached.

        The snapshot is crash-consistent. It contains all writes completed before the call, and with
        any write also all those that completed before that write began.

        Raises:
            VdiExistsError: it has a snapshot of that tag.
            UsageError: bad tag; `vdi` is a snapshot itself.
            VdiNotFoundError: there is no such VDI.
        """

    async def rename(self, old: str, new: str, replace: bool) -> None:
        """Rename; an existing `new` is deleted if `replace`, else VdiExistsError.

        Snapshots are renamed with their VDI, and a folder's contents with the folder. Renaming a
        snapshot itself may change only its tag. A VDI without snapshots gets those of the one that
        it replaces, if the owner is the same.

        Raises:
            FolderNotEmptyError: a folder is to be replaced that is not empty.
            UsageError: bad name; a snapshot would become a VDI, or another VDI's snapshot.
        """

    async def delete(self, name: str) -> None:
        """Delete a VDI, snapshot, link or empty folder.

        Whoever has a VDI or snapshot open, on any mount, can keep using it.

        Raises:
            FolderNotEmptyError: something is in the folder; also snapshots of deleted VDIs.
            SheepError: the snapshot is protected (EPERM).
        """

    async def set_attributes(
        self,
        vdi: int,
        mode: int | None = None,
        uid: int | None = None,
        gid: int | None = None,
        modified: float | None = None,
        *,
        by_root: bool = True,
    ) -> Attributes:
        """Change what `chmod`, `chown` and `touch` change; it is kept in etcd.

        A VDI's snapshots lose the permissions that it loses. Only if `by_root` can they get its
        new owner and group.

        Raises:
            ReadOnlyError: a write bit in the mode, or `modified`, of a snapshot.
        """

    async def get_user_attributes(self, vdi: int) -> dict[str, str]:
        """Return a copy of the user attributes (`user.*`, without the prefix)."""

    async def set_user_attribute(self, vdi: int, name: str, value: str | None) -> None:
        """Set a user attribute; None removes it, and does nothing if there is none.

        Raises:
            UsageError: a bad name, or more in all than `names.check_attributes` takes.
        """

    async def open(self, vdi: int, *, again: bool = False) -> OpenVolume:
        """Open for a file handle; the same object for all handles of this mount.

        Args:
            again: The previous process had it open, so find it even if it was deleted.
        """

    async def copy_range(
        self,
        source: OpenVolume,
        source_offset: int,
        target: OpenVolume,
        target_offset: int,
        length: int,
    ) -> int:
        """Make a range of `target` equal to one of `source`, holes included; `target` may grow.

        Whole objects at the same offset in both are shared, whatever their number, if the two
        are of one family, or `target` is empty and joins it. All else (edges, other offsets and
        families) is copied. Both are volumes of this namespace; they may be the same one.

        Returns:
            Bytes done from the start of the range: at least 1 except at or beyond the end of
            `source`, and often fewer than `length`, since what has to be copied is done in
            pieces, so that no call takes long.

        Raises:
            ReadOnlyError: `target` is a snapshot.
            HeldElsewhereError: another mount holds `target`. (`source` may be held anywhere.)
            UsageError: the ranges overlap in one VDI, or `target` would be too large.

        Durability: like writes, durable with the next flush of `target`.
        Cancellation: any part of the target's range may have been made equal, none is torn.
        Ordering: sees all that was written to `source` before the call. What is written to either
            range during the call may be in the result or not, each block of 4 KiB as a whole.
        """

    def held_before(self) -> Collection[int]:
        """VDIs that the process before this one held when it ended.

        They must be reattached before any use; they then contain every write, flushed or not.
        """

    def leave(self) -> None:
        """Keep the held VDIs locked for this mount's next process when the namespace closes.

        Durability: all that was written is durable when the namespace has ended.
        """

    async def capacity(self, item: int = 1) -> Capacity:
        """For `df`: the space of the device class of a file or folder, by default of the root."""

    def metrics(self) -> Iterable[str]:
        """Return the mount's metrics in pieces (`exposition.py`); never blocks."""
