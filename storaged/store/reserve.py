"""The reserve: writes stop while deletes, discards and logs still have room (I14).

A write that was acknowledged early can no longer be refused. Mounts stop acknowledging early when
less than `_EARLY_ROOM` is left, and such writes in flight may use half of the reserve.

Three quarters of it are lent for what VMs cannot do without: overwrites on a copy-on-write file
system, and the resync of a group that takes no writes, and so no discards either.

A pack is written before what it replaces is freed, so its shards borrow too. Packing may free room
on other nodes only, and gets five eighths. Repacking pays back on the same node, and gets seven.

More still is lent for the few blocks that make a copy equal to the others while its holder waits.

Inodes have a reserve, too: without one, no log could be replaced. Each stands for one more object.
"""

from __future__ import annotations

from collections.abc import Callable

from sheepfs.core.errors import NoSpaceError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE
from sheepfs.core.room import least_headroom, rebuild_headroom
from storaged.store import ballast
from storaged.store.disk import Disk, DiskSpace, Inodes, copies_on_write, inodes_of

_MAX_RESERVE = 1 << 30
_MAX_RESERVED_INODES = 1024
_STRIDE = 64 << 20
"""The most bytes handed out between two checks of free space, which others may use too."""
_EARLY_ROOM = 64 << 20
"""Bytes above the reserve, as much as the write caches of four mounts; or half of the reserve."""
_ROOM_FOR_CLIENTS = 64 << 20
"""A node that catches up stops this far above the reserve, or at a hundredth of a smaller disk."""
_FREED_FOR_ONE = 8
"""Spare files that one write waits for at most: if that is not enough, the disk is full."""


class SpaceGuard:
    """Hands out bytes of the disk above the reserve; asks the file system only now and then."""

    def __init__(self, disk: Disk, reserve_bytes: int | None) -> None:
        """None reserves 5 % of the disk, at most 1 GiB. Raises OSError."""
        self._disk = disk
        if reserve_bytes is None:
            reserve_bytes = min(_MAX_RESERVE, disk.space().total // 20)
        self._reserve = self.reserve_bytes = reserve_bytes
        self._budget = 0
        self._ballast = ballast.Ballast(disk)
        self.copies_on_write = copies_on_write(disk)
        self.urgent_floor = -reserve_bytes * 3 // 4
        self.resync_floor = self.urgent_floor
        """For the resync of a group that takes no writes."""
        self.packing_floor = -reserve_bytes * 5 // 8
        self.repacking_floor = -reserve_bytes * 7 // 8
        self.holder_floor = -reserve_bytes * 15 // 16
        self.recovery_floor = min(_ROOM_FOR_CLIENTS, disk.space().total // 100)
        self.rebuild_floor = 0
        """Replaces `recovery_floor` for objects that the node takes over from other nodes."""
        self.rejoin_floor = 0
        """Replaces it for objects that were made in the node's own groups while it was away."""
        self._early_room = max(_EARLY_ROOM, reserve_bytes // 2)
        self.has_room = False
        """Whether mounts may acknowledge a write before this node has it."""
        self.free_spare: Callable[[], bool] = lambda: False
        """Frees some files that are kept only while there is room; returns whether any."""
        self.gap_bytes: Callable[[], int] = lambda: 0
        """Returns the free room within the segments, which the file system counts as used."""
        self.look()

    def fit_to_start(self, pooled_bytes: int) -> None:
        """Lend resyncs their shares of the room that a start finds, if that is below the reserve.

        Writes go on into blocks that were allocated ahead (`pooled_bytes`) even when other files
        have taken the reserve. After a crash, a node needs that room for the writes that it lacks.
        Raises OSError.
        """
        # A floor never takes the whole reserve, because that would include the maps' spare blocks.
        found = min(self._reserve, max(BLOCK_SIZE, self._disk.space().free + pooled_bytes))
        self.resync_floor = found // 4 - self._reserve
        self.holder_floor = found // 16 - self._reserve

    def make_room(self) -> bool:
        """Free the ballast; return False if there is none. Blocks."""
        self._budget = 0
        return self._ballast.release()

    def wants_ballast(self) -> bool:
        """Return whether there is no ballast, but room for one (OSError)."""
        return not self._ballast.is_there and self._disk.space().free > 3 * ballast.SIZE

    def make_ballast(self) -> None:
        """Set room aside for `make_room`. Blocks."""
        self._ballast.make()

    def take_for_batch(self, size_bytes: int) -> bool:
        """Take the space for a batch of overwrites; False: each must ask by itself. Loop only."""
        self._budget -= size_bytes
        if self._budget < 0:
            self._budget = 0
            try:
                # The fuller the disk, the more often it is checked.
                self._budget = min(_STRIDE, self.check(size_bytes) // 8)
            except NoSpaceError:
                return False
        return True

    def check(self, need_bytes: int, floor: int = 0) -> int:
        """Check free space; return what is left above the reserve after `need_bytes`. Any thread.

        Raises NoSpaceError: that is less than `floor` bytes; a negative one lends of the reserve.
        """
        try:
            available = self._disk.space().free - self._reserve - need_bytes
            for _ in range(_FREED_FOR_ONE):
                if available >= floor or not self.free_spare():
                    break
                available = self._disk.space().free - self._reserve - need_bytes
        except OSError as error:
            raise NoSpaceError(f"cannot read the drive's free space: {error}") from error
        self.has_room = self._allows_early_writes(available)
        if available < floor:
            raise NoSpaceError("only the reserve is left on the drive")
        return available

    def _allows_early_writes(self, available: int) -> bool:
        """Return `has_room` for a file system with `available` bytes above the reserve.

        Gaps count, with two exceptions. On a copy-on-write file system, filling a gap may take new
        room. And pages of the index cannot use gaps, so half of the reserve must be left for them.
        """
        if not self.copies_on_write and available >= -self._reserve // 2:
            available += self.gap_bytes()
        return available > self._early_room

    def check_inode(self) -> None:
        """Check that one more file may be made. Any thread.

        Raises NoSpaceError: only the reserve of inodes is left.
        """
        try:
            inodes = self.inodes()
        except OSError as error:
            raise NoSpaceError(f"cannot read the drive's free inodes: {error}") from error
        if inodes.total and not inodes.free:
            raise NoSpaceError("only the reserve of inodes is left on the drive")

    def inodes(self) -> Inodes:
        """Return the disk's inodes, and how many are free above the reserve (OSError)."""
        total, free = inodes_of(self._disk)
        return Inodes(total, max(0, free - min(_MAX_RESERVED_INODES, total // 20)))

    def look(self) -> DiskSpace:
        """Return the disk's size and the bytes above the reserve (OSError). Any thread.

        Bytes for which no inodes are left do not count: the leader then moves groups away.
        """
        total, free = self._disk.space()
        self.rebuild_floor = rebuild_headroom(total)  # The leader goes by the same size.
        self.rejoin_floor = least_headroom(total)
        self.has_room = self._allows_early_writes(free - self._reserve)
        free = max(0, free - self._reserve)
        self._budget = min(self._budget, free)
        inodes = self.inodes()
        return DiskSpace(total, min(free, inodes.free * OBJECT_SIZE) if inodes.total else free)
