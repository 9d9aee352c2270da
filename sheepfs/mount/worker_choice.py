"""Which worker gets a file that is being opened: pure decisions.

Always holds:
- A disk that is written stays where it is. Two workers treat each other like two hosts, so a second
  writer elsewhere would be refused, or would take the disk from a VM without locks.
- A VM's disks stay together, because only one holder can snapshot them at one instant.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from sheepfs.core.holding import Disk
from sheepfs.runtime.hold_table import FILES, HOLDS
from sheepfs.runtime.journal import Document

FRONT = 0
_MAY_HAVE_WRITES = (Disk.HELD, Disk.RELEASING, Disk.RESUMING)


@dataclass
class Server:
    """The front or a worker.

    Attributes:
        takes_new: it runs, is wanted, and the opener can see it.
        open: the disks that it has open.
        written: those that it has open for writing, or holds.
        held: those of which it may have unflushed writes.
        expected: those that were just sent to it for writing, and may have been closed since.
        callers: those that the opening process has open in it.
        chosen_at: when it last got a disk for being the least busy.
    """

    number: int
    takes_new: bool = False
    open: set[int] = field(default_factory=set)
    written: set[int] = field(default_factory=set)
    held: set[int] = field(default_factory=set)
    expected: set[int] = field(default_factory=set)
    callers: set[int] = field(default_factory=set)
    chosen_at: float = 0.0

    def note(self, journal: Document) -> None:
        """Add the disks that its journal names."""
        for vdi, is_writable, _ in journal.get(FILES, {}).values():
            self.open.add(vdi)
            if is_writable:
                self.written.add(vdi)
        holds = journal.get(HOLDS, {})
        self.written |= {int(vdi) for vdi, (disk, _) in holds.items() if disk != Disk.FREE}
        self.held |= {int(vdi) for vdi, (disk, _) in holds.items() if disk in _MAY_HAVE_WRITES}


def choose(
    servers: Sequence[Server], vdi: int, siblings: Collection[int], *,
    is_direct: bool, is_writable: bool, is_qemu: bool,
) -> int:  # fmt: skip
    """Return the number of the server for an open.

    Args:
        siblings: the disks that belong to the same VM, as far as their names tell.
    """
    # The holder comes first: the front also has the writers that could not follow the link.
    writers = [each for each in servers if vdi in each.held]
    writers += [each for each in servers if vdi in each.written]
    # QEMU opens a disk twice, and moves its locks from the first file to the second.
    own = [each for each in servers if vdi in each.callers]
    same_vm = [each for each in servers if is_qemu and each.callers]
    if is_direct or is_writable:
        related = [each for each in servers if (each.written | each.expected) & {vdi, *siblings}]
        bound = writers or own or same_vm or related
    else:
        # Such a reader, like cp, stays in the front: data is only shared within one mount.
        # But qemu-img must see the writes that a VM has not flushed.
        bound = (writers or own or same_vm) if is_qemu else []
    if bound:
        return bound[0].number
    free = [each for each in servers if each.takes_new and is_direct]
    return min(free, key=lambda each: (len(each.open), each.chosen_at)).number if free else FRONT
