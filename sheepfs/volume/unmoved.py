"""Changing an object that has not moved to the open layer's pool yet.

Moving it first can take a hard disk many seconds. So it is changed in its own pool, in the side
layer (side_layer.py), and the change is repeated on the move's draft of the object.

Always holds:
- A change is acknowledged only when the draft has it too, or will never be adopted.
- The draft gets the changes in the order in which they completed on the original.
- From a change's start to its acknowledgement, its index is in `CopyOnWrite.changing`.
- No such change is cached, so the next process of the mount has none to replay.
Source: docs/internals/moves.md.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import dataclass, field

from sheepfs.core.geometry import data_object, pool_of_layer
from sheepfs.replication.object_writes import ObjectWrite
from sheepfs.replication.replicator import Replicator
from sheepfs.runtime.callbacks import Completed
from sheepfs.volume.copyonwrite import Change, Changing, CopyOnWrite
from sheepfs.volume.side_layer import SideLayer
from sheepfs.volume.vdimap import VdiMap
from sheepfs.volume.write_gate import WriteGate


@dataclass(eq=False)
class Unmoved:
    """Decides where an object outside the open layer is changed, and changes it.

    Attributes:
        copies: makes the copies in the open layer, drafts included.
        side_copies: makes those in the side layer, which may run beside a draft of the same index.
    """

    replicator: Replicator
    map: VdiMap
    gate: WriteGate
    side: SideLayer
    copies: CopyOnWrite
    side_copies: CopyOnWrite
    open_layer: Callable[[], int]
    _without_room: set[int] = field(default_factory=set)
    """The indexes whose last change found their own pool full."""

    def awaited_pool(self, index: int) -> int:
        """Return the pool in which a change should first ask for a side layer, or 0."""
        layer = self.map.get(index)
        if layer and self.side.is_worth_waiting_for and self._should_stay(index, layer):
            return pool_of_layer(layer)
        return 0

    def _should_stay(self, index: int, layer: int) -> bool:
        """A disk may be leaving a pool just because that is full, or has lost too many drives."""
        open_layer = self.open_layer()
        if pool_of_layer(layer) == pool_of_layer(open_layer) or index in self._without_room:
            return False
        if not self.side.is_allowed:
            return False
        cluster_map, sender = self.replicator.router.map, self.replicator.sender
        here = cluster_map.place(data_object(layer, index))
        if not cluster_map.writable(*here):
            return False
        there = cluster_map.place(data_object(open_layer, index))
        return not sender.is_nearly_full(here) or sender.is_nearly_full(there)

    def change(
        self, index: int, change: Change, done: Completed, again: Callable[[], None],
        kind: type[ObjectWrite] = ObjectWrite,
    ) -> None:  # fmt: skip
        """Change an object in the side layer if possible, and else in a copy in the open layer.

        Args:
            again: begins the change anew, if it had to wait.
        """
        layer, copies = self.map.get(index) or 0, self.copies
        stays = self.side.takes(index, pool_of_layer(layer)) and self._should_stay(index, layer)
        # Housekeeping copies a frozen object only as a draft, and those lie in the open layer.
        needs_draft = kind.is_housekeeping and layer != self.side.layer
        if stays and not needs_draft and not copies.blocks_changes(index):
            changing = copies.changing.setdefault(index, Changing())
            if changing.waiters or index in self.side_copies.waiting:
                changing.waiters.append(again)
            else:
                self._change_aside(index, change, done, again, kind)
        elif not copies.wait_for(index, again):
            self._without_room.discard(index)
            copies.change(index, self.open_layer(), *change, done, kind)

    def _change_aside(
        self, index: int, change: Change, done: Completed, again: Callable[[], None],
        kind: type[ObjectWrite],
    ) -> None:  # fmt: skip
        before = data_object(self.map.get(index) or 0, index)
        after = data_object(self.side.layer, index)
        draft = data_object(self.open_layer(), index)
        changing = self.copies.changing[index]

        def changed(code: int) -> None:
            if code:
                self.copies.spoil(draft)  # Some members may have the change.
                end(code)
            else:
                self.copies.copied += before != after
                self.copies.repeat(draft, before, after, change, lambda: end(0))

        def end(code: int) -> None:
            if code == errno.ENOSPC:
                self._without_room.add(index)
                changing.waiters.append(again)
            else:
                done(code)
            changing.count -= 1
            if not changing.count:
                del self.copies.changing[index]
                for waiter in changing.waiters:
                    waiter()
            self.gate.leave()

        changing.count += 1
        self.gate.enter()
        if before == after:
            self.replicator.change(self.replicator.state(after), *change, changed, kind=kind)
        else:
            self.side_copies.change(index, self.side.layer, *change, changed)
