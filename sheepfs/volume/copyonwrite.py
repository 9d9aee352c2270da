"""Copy-on-write: the first change to a frozen object goes to a copy in the open layer.

Always holds:
- Until all members have the whole copy, reads go to the old object, and later changes of the same
  index wait. So nobody sees a change before it is acknowledged.
- The frozen object is never changed; its replicas are equal before they are copied.
- The first attempt needs no task. At any disagreement a task begins anew.
- A copy that no program has asked for is a *draft*: the map names it only once it is durable. So an
  outage that takes it loses nothing. A program's change in the side layer (unmoved.py) does not
  wait for a draft, and is repeated on it. Any other change interrupts the draft, and replaces it.
- Of a program's copy between pools, only the last step counts as a write: the program's own change.
  After an outage before that is complete, the copy begins again.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import trio

from sheepfs.core.errors import CorruptError, SheepError, to_errno
from sheepfs.core.geometry import (
    data_object,
    describe_oid,
    index_of,
    layer_of,
    pool_of_layer,
    tag_of,
)
from sheepfs.core.wire import Buffer
from sheepfs.replication.object_writes import EQUAL, Housekeeping, ObjectState, ObjectWrite
from sheepfs.replication.replicator import Replicator
from sheepfs.replication.stalls import why_silent
from sheepfs.runtime.callbacks import Completed, OperationError, completion
from sheepfs.volume.pool_copies import PoolCopier
from sheepfs.volume.side_layer import SideLayer
from sheepfs.volume.vdimap import VdiMap
from sheepfs.volume.write_gate import WriteGate

log = logging.getLogger(__name__)

COPY_TRIES = 5

Change = tuple[int, int, int, Buffer]
"""The op, offset, span and data of a write or a punch."""


@dataclass(slots=True)
class Changing:
    """How many changes of an object are in flight in the side layer, and what waits for them."""

    count: int = 0
    waiters: list[Callable[[], None]] = field(default_factory=list)


@dataclass(slots=True)
class Copy:
    """The ids of both objects, the change, and the losses before it."""

    index: int
    base: int
    oid: int
    is_in_place: bool
    change: Change
    done: Completed
    kind: type[ObjectWrite]
    losses: int
    housekeeping_losses: int
    version: int = 0
    """Of a draft: no member's copy has a higher one."""
    is_spoiled: bool = False
    """The draft has missed a change of its original."""


class CopyOnWrite:
    """Copies objects for one holder.

    Args:
        failed: called with the id and version of an object that only some members may have.
    """

    def __init__(
        self,
        replicator: Replicator,
        copier: PoolCopier,
        vdi_map: VdiMap,
        nursery: trio.Nursery,
        gate: WriteGate,
        side: SideLayer,
        failed: Callable[[int, int], None],
    ) -> None:
        self.copied = 0
        """Number of frozen objects dropped from this VDI's map since the attach."""
        self._replicator = replicator
        self._copier = copier
        self._map = vdi_map
        self._nursery = nursery
        self._gate = gate
        self._side = side
        self._failed = failed
        self.waiting: dict[int, list[Callable[[], None]]] = {}
        """Index that is being copied -> the changes that wait for that."""
        self.drafts: dict[int, Copy] = {}
        """By object id. Whoever makes that object anew takes its draft out."""
        self.changing: dict[int, Changing] = {}
        """By index. Meanwhile no copy of that object begins, and the map adopts no draft of it."""
        self._unfinished: dict[int, Copy] = {}
        """The drafts that are being copied between pools, by index."""
        self._drafters = 0

    def is_busy(self, index: int) -> bool:
        """Return whether an object is being copied, or changed in the side layer."""
        return index in self.waiting or index in self.changing

    def blocks_changes(self, index: int) -> bool:
        """Return whether an object is being copied in a way that would miss a change of it."""
        return index in self.waiting and index not in self._unfinished

    def wait_for(self, index: int, again: Callable[[], None]) -> bool:
        """If the object `is_busy`, have a change begin `again` after that; else False."""
        if changing := self.changing.get(index):
            changing.waiters.append(again)
            return True
        waiting = self.waiting.get(index)
        if waiting is None:
            return False
        self._copier.interrupt(index)
        waiting.append(again)
        return True

    async def wait(self, index: int, *, interrupts: bool = True) -> None:
        """If the object is being copied, wait until that is over.

        Args:
            interrupts: wait as a change does (`wait_for`), which gives up a draft.
        """
        while interrupts and self.is_busy(index):
            is_free = trio.Event()
            self.wait_for(index, is_free.set)
            await is_free.wait()
        while index in self.waiting:
            copied = trio.Event()
            self.waiting[index].append(copied.set)
            await copied.wait()

    def change(
        self, index: int, target: int, op: int, within: int, span: int, data: Buffer,
        done: Completed, kind: type[ObjectWrite] = ObjectWrite,
    ) -> None:  # fmt: skip
        """Copy the object of `index` to layer `target` and change the copy.

        The map's page must be loaded, and the object not already being copied (`wait_for`).

        Args:
            kind: `Housekeeping` makes a draft, within `drafting`. After an outage or an
                interruption there may be none although `done` gets 0.
        """
        self.waiting[index] = []
        self._gate.enter()
        replicator, source = self._replicator, self._map.get(index) or 0
        copy = Copy(
            index, data_object(source, index), data_object(target, index),
            can_copy_in_place(source, target), (op, within, span, data), done, kind,
            replicator.unflushed.losses, replicator.unflushed.housekeeping_losses,
        )  # fmt: skip
        self.drafts.pop(copy.oid, None)
        if not copy.is_in_place:
            if kind.is_housekeeping and not span:
                self._copier.expect_draft(index)
                self._unfinished[index] = copy
            self._nursery.start_soon(self._run, copy)
        elif replicator.look_up(base := replicator.state(copy.base)):
            self._send(copy, base, None)
        else:
            base.waiters.append(partial(self._send, copy, base))
            replicator.resyncer.open_for_write(base)

    def repeat(
        self, oid: int, before: int, after: int, change: Change, done: Callable[[], None]
    ) -> None:
        """Repeat a change that has just completed on the draft `oid`, if there is one.

        It counts as a program's write, since the map may name the draft before the next flush.

        Args:
            before: the object that the map named before the change.
            after: the one that it names now.
        """
        draft, replicator = self._draft(oid), self._replicator
        if draft is None or draft.is_spoiled or draft.base != before:
            self.spoil(oid)
            done()
            return

        def repeated(code: int) -> None:
            draft.version = replicator.last_version
            if self._draft(oid) is not draft:
                self._failed(oid, draft.version)  # Its deletion has to cover this change too.
            elif code:
                self.spoil(oid)
            done()

        draft.base = after
        _, offset, span, data = change
        if oid in self.drafts or self._copier.follow(after, offset, data or bytes(span)):
            replicator.change(replicator.state(oid), *change, repeated)
        else:
            done()

    def spoil(self, oid: int) -> None:
        """Keep the map from adopting a draft, if there is one."""
        if draft := self._draft(oid):
            draft.is_spoiled = True
            self._copier.interrupt(draft.index)

    def _draft(self, oid: int) -> Copy | None:
        return self.drafts.get(oid) or self._unfinished.get(index_of(oid))

    def _send(self, copy: Copy, base: ObjectState, failure: SheepError | None) -> None:
        def copied(code: int) -> None:
            if code == errno.ESTALE:
                self._nursery.start_soon(self._run, copy)
            else:
                self._end(copy, state, code)

        if failure is None and base.replicas is EQUAL:
            state = self._replicator.state(copy.oid)
            self._replicator.make_copy(state, base, *copy.change, copied, copy.kind)
        else:
            self._nursery.start_soon(self._run, copy)

    async def _run(self, copy: Copy) -> None:
        state = self._replicator.state(copy.oid)
        code = 0
        try:
            if copy.is_in_place:
                await copy_in_place(self._replicator, state, copy.base, *copy.change, copy.kind)
            else:
                await self._copy_over(state, copy)
        except SheepError as error:
            code = to_errno(error)
            if code != errno.ECANCELED:
                log.warning("disk %d: object %d: %s", self._replicator.vdi, copy.index, error)
        if self._must_repeat(copy):
            copy.housekeeping_losses = self._replicator.unflushed.housekeeping_losses
            self._nursery.start_soon(self._run, copy)
        else:
            self._end(copy, state, code)

    def _must_repeat(self, copy: Copy) -> bool:
        """Whether an outage may have taken the first steps of a program's copy, but no writes."""
        if copy.is_in_place or copy.kind.is_housekeeping:
            return False
        return self._may_be_lost(copy) and self._replicator.unflushed.losses == copy.losses

    def _end(self, copy: Copy, state: ObjectState, code: int) -> None:
        if self._replicator.unflushed.losses != copy.losses:
            code = errno.EIO  # The map goes back to what it named before.
        self._unfinished.pop(copy.index, None)
        # A copy between pools takes so long that the replicator may have replaced `state`.
        version = state.version if copy.is_in_place else self._replicator.last_version
        if code:
            self._failed(state.oid, version)
            if copy.kind.is_housekeeping and (code == errno.ECANCELED or self._may_be_lost(copy)):
                code = 0
        elif copy.kind.is_housekeeping:
            copy.version = version
            self.drafts[copy.oid] = copy
            if not self._drafters:
                self.drop_drafts()
        else:
            self._name(copy)
        waiting = self.waiting.pop(copy.index)
        copy.done(code)
        for again in waiting:
            again()
        self._gate.leave()

    def _name(self, copy: Copy) -> None:
        self._map.replace(copy.index, layer_of(copy.oid))
        self.copied += 1
        if layer_of(copy.base) == self._side.layer:
            # Reclaim frees nothing in a layer that is open.
            self._failed(copy.base, self._replicator.last_version)

    def _may_be_lost(self, copy: Copy) -> bool:
        return self._replicator.unflushed.housekeeping_losses != copy.housekeeping_losses

    @property
    def is_drafting(self) -> bool:
        """Whether anybody is in a block of `drafting`."""
        return self._drafters > 0

    @contextmanager
    def drafting(self) -> Iterator[None]:
        """Make and adopt drafts in the block. Those that nobody can adopt any more are deleted."""
        self._drafters += 1
        try:
            yield
        finally:
            self._drafters -= 1
            if not self._drafters:
                self.drop_drafts()

    def adopt(self, flushed: Iterable[Copy], open_layer: int) -> None:
        """Have the map name drafts, unless they are outdated or lost.

        Args:
            flushed: the drafts as they were before a `Flusher.flush_data` that has just returned.
        """
        for draft in flushed:
            if self.drafts.get(draft.oid) is not draft:
                continue
            del self.drafts[draft.oid]
            is_current = self._map.names(draft.base) and layer_of(draft.oid) == open_layer
            if is_current and not self._may_be_lost(draft) and not self._may_differ(draft):
                self._name(draft)
            else:
                self._failed(draft.oid, draft.version)

    def _may_differ(self, draft: Copy) -> bool:
        """Whether a change in the side layer may be in only one of a draft and its original."""
        has_lost_writes = self._replicator.unflushed.losses != draft.losses
        return draft.is_spoiled or draft.index in self.changing or has_lost_writes

    def drop_drafts(self) -> None:
        """Have all drafts deleted, the unfinished ones too."""
        self._copier.interrupt_all()
        while self.drafts:
            oid, draft = self.drafts.popitem()
            self._failed(oid, draft.version)

    @property
    def oldest(self) -> ObjectState | None:
        """Return the frozen object whose opening a copy has waited for longest, if any does."""
        for index in self.waiting:
            base = self._replicator.objects.get(data_object(self._map.get(index) or 0, index))
            if base is not None and base.opening:
                return base
        return None

    def why_stalled(self) -> str:
        """Return why that object is not open yet."""
        base = self.oldest
        return "" if base is None else why_silent(self._replicator.router, base.group)

    async def _copy_over(self, state: ObjectState, copy: Copy) -> None:
        """The old object lies on other nodes (in another pool): read and write it."""
        replicator = self._replicator
        op, within, span, data = copy.change
        # Without a change to follow them, the first steps have to count as the write.
        kind = Housekeeping if span else copy.kind
        await self._copier.copy(copy.base, state, kind)
        if span and not self._must_repeat(copy):
            state = replicator.state(copy.oid)
            await completion(
                partial(replicator.change, state, op, within, span, data, kind=copy.kind)
            )


def can_copy_in_place(source: int, target: int) -> bool:
    """Return whether the objects of two layers lie in the same groups."""
    return pool_of_layer(source) == pool_of_layer(target) and tag_of(source) == tag_of(target)


async def copy_in_place(
    replicator: Replicator,
    state: ObjectState,
    base: int,
    op: int,
    offset: int,
    span: int,
    data: Buffer,
    kind: type[ObjectWrite] = ObjectWrite,
) -> None:
    """Make an object as a changed copy of `base`, by each replica on its own.

    Raises:
        SheepError: no replica can give the base; or no space.
    """
    tries: dict[int, int] = {}
    while True:
        base_state = replicator.state(base)
        replicator.look_up(base_state)
        await replicator.open(base_state)
        try:
            await completion(
                lambda done, base_state=base_state: replicator.make_copy(  # type: ignore[misc]
                    state, base_state, op, offset, span, data, done, kind
                )
            )
        except OperationError as error:
            if error.errno != errno.ESTALE:
                raise
            # A member with a damaged copy repairs it. If none can, the version stays the same.
            tries[base_state.version] = tries.get(base_state.version, 0) + 1
            if tries[base_state.version] == COPY_TRIES:
                raise CorruptError(f"{describe_oid(base)}: no replica can copy it") from error
            base_state.distrust()
            continue
        return
