"""Snapshots of several VDIs at one instant, such as all disks of a virtual machine: its database
may write data to one disk that refers to another.

Always holds:
- Across all the VDIs, the snapshots contain every write up to one instant, and none after it.
- There is a snapshot of each, or of none: one transaction publishes them all.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import NamedTuple

import trio

from sheepfs.cluster.birth import AS_USUAL, Birth
from sheepfs.cluster.holder_requests import ahead_of_move
from sheepfs.cluster.snapshots import Snapshots
from sheepfs.core.errors import HeldElsewhereError, SheepError, UsageError
from sheepfs.metadata.catalog import Catalog
from sheepfs.runtime.tasks import for_each, gather, plain_errors
from sheepfs.volume.together import Together
from sheepfs.volume.volume import Volume

TAKE_BACK_S = 5.0
"""Not used; kept for existing callers."""
_AT_ONCE = 32
"""VDIs that are attached concurrently."""


class Wanted(NamedTuple):
    """A snapshot that is to be made."""

    tag: str
    birth: Birth = AS_USUAL


def encode_group(group: Mapping[int, Wanted]) -> dict[str, str]:
    """Return the snapshots that are wanted, by VDI, as arguments of a request."""
    wanted = {vdi: {"tag": one.tag, **one.birth.encode()} for vdi, one in group.items()}
    return {"group": json.dumps(wanted)}


def decode_group(arguments: Mapping[str, str]) -> dict[int, Wanted]:
    """Read `encode_group`'s result out of a request. Raises KeyError, ValueError."""
    found = json.loads(arguments["group"])
    if not isinstance(found, dict) or not all(isinstance(one, dict) for one in found.values()):
        raise ValueError("a group needs one snapshot for each disk")
    return {int(vdi): Wanted(str(one["tag"]), Birth.decode(one)) for vdi, one in found.items()}


class GroupSnapshots:
    """Takes group snapshots of the VDIs that one mount holds.

    Args:
        opened: opens a VDI by its id.
    """

    def __init__(
        self,
        catalog: Catalog,
        snapshots: Snapshots,
        opened: Callable[[int], AbstractAsyncContextManager[Volume]],
    ) -> None:
        self._catalog = catalog
        self._snapshots = snapshots
        self._opened = opened
        self._busy: dict[int, trio.Event] = {}
        """By VDI, the end of its group: two groups that share VDIs would deadlock."""

    async def take(self, first: Volume, group: Mapping[int, Wanted]) -> None:
        """Take a snapshot of each VDI of a group; `first` is one of them, and held here.

        Raises:
            UsageError: another mount holds one of them.
            OutcomeUnknownError: there is a snapshot of each, or of none.
            SheepError: there is no snapshot of any.
        """
        self._catalog.vdis.remember(first.record.id, first.name)
        async with self._reserved(group), self._others_held(group, first) as others:
            await self._take([first, *others], group)

    @asynccontextmanager
    async def _reserved(self, group: Mapping[int, Wanted]) -> AsyncIterator[None]:
        await trio.lowlevel.checkpoint()
        while shared := self._busy.keys() & group.keys():
            await self._busy[min(shared)].wait()
        ended = trio.Event()
        self._busy |= dict.fromkeys(group, ended)
        try:
            yield
        finally:
            for vdi in group:
                del self._busy[vdi]
            ended.set()

    @asynccontextmanager
    async def _others_held(
        self, group: Mapping[int, Wanted], first: Volume
    ) -> AsyncIterator[list[Volume]]:
        """Hold all but `first`. Each free VDI takes many calls to etcd, so they overlap."""
        stacks = {vdi: AsyncExitStack() for vdi in group if vdi != first.record.id}
        held: dict[int, Volume] = {}
        errors: list[SheepError] = []

        async def hold(vdi: int) -> None:
            try:
                held[vdi] = await stacks[vdi].enter_async_context(self._held(vdi, first))
            except SheepError as error:
                errors.append(error)  # Raising it now would cancel the other attaches halfway.

        try:
            await for_each(hold, stacks, min(len(stacks), _AT_ONCE))
            if errors:
                raise errors[0]
            yield [held[vdi] for vdi in stacks]
        finally:
            with trio.CancelScope(shield=True):
                await gather(AsyncExitStack.aclose, list(stacks.values()))

    @asynccontextmanager
    async def _held(self, vdi: int, first: Volume) -> AsyncIterator[Volume]:
        async with self._opened(vdi) as volume:
            self._catalog.vdis.remember(vdi, volume.name)
            try:
                await ahead_of_move(self._catalog, vdi, volume.borrow)
            except HeldElsewhereError as error:
                raise UsageError(
                    f"{first.name} and {volume.name} are not in use by the same host, so they"
                    " cannot be captured at the same moment: take their snapshots one by one"
                    f" ({error})"
                ) from error
            try:
                yield volume
            finally:
                with trio.CancelScope(shield=True):
                    await volume.give_back()

    async def _take(self, volumes: list[Volume], group: Mapping[int, Wanted]) -> None:
        together = Together(len(volumes))
        with plain_errors():
            async with trio.open_nursery() as nursery:
                for volume in volumes:
                    tag, birth = group[volume.record.id]
                    nursery.start_soon(self._snapshots.snapshot, volume, tag, birth, together)
