"""Transactions that give a VDI new layers: what snapshots, clones and rollback have in common.

Always holds:
- A layer whose map is being made is `building/…` under a lease, and the transaction that publishes
  it requires that key: reclaim never takes what becomes visible.
- Each operation becomes visible in one transaction; before it, nothing of it can be seen.
Source: docs/internals/snapshots.md.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import trio

from sheepfs.core.doubt import ADOPT, check_not_doubtful
from sheepfs.core.errors import SheepError, TerminalError
from sheepfs.core.geometry import MAX_VDI_SIZE, pool_of_layer
from sheepfs.core.records import VdiRecord
from sheepfs.metadata.attach import Attachment, DraftMore
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.store import NO_ANSWER, leased
from sheepfs.metadata.transactions import Draft, patiently
from sheepfs.metadata.vdi_records import VdiChange
from sheepfs.net.router import Router
from sheepfs.recovery.hold import awaits_adoption
from sheepfs.volume.attached import Attached
from sheepfs.volume.capture import Commit, capture
from sheepfs.volume.together import ALONE, Together
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

ABANDON_S = 2.0
MAP_PATIENCE_S = 600.0


class NewLayers:
    """Layers whose maps are being made, under a lease of their own.

    Reclaim of the family waits while they exist. With the mount's lease, an operation that failed
    during an etcd outage could block it for months.
    """

    def __init__(self, catalog: Catalog, router: Router, lease: int) -> None:
        self._catalog = catalog
        self._router = router
        self._lease = lease
        self._made: list[int] = []

    async def make(
        self, vdi: int, family: int, copies: int, count: int = 1, size: int | None = MAX_VDI_SIZE
    ) -> list[int]:
        """Return the ids of new layers of a VDI of `size` bytes; None: they hold only maps."""
        layers = await self._catalog.layers.begin(vdi, family, copies, count, self._lease, size)
        self._made += layers
        # Another mount may have asked for this pool, and know a newer map.
        await self._router.wait_pool(copies)
        return layers

    async def abandon(self) -> None:
        """Give up the layers, so that they are reclaimed."""
        for layer in self._made:
            try:
                await self._catalog.layers.abandon(layer)
            except NO_ANSWER as error:
                log.info("layer %#x stays until its lease ends: %s", layer, error)


class LayerTransactions:
    """Runs layer transactions for the VDIs that one mount holds."""

    def __init__(self, catalog: Catalog, router: Router) -> None:
        self._catalog = catalog
        self._router = router

    async def check_may_rewrite(self, volume: Volume) -> None:
        """Raise TerminalError if a disk may show former contents after a restore.

        A new map would hide that from the adoption, which would then not mark the disk.
        """
        check_not_doubtful(volume.name, volume.record)
        catalog = self._catalog
        if self._router.map.restore and await awaits_adoption(catalog.store, catalog.keys):
            raise TerminalError(
                f"the metadata was restored, and disk {volume.name!r} may still lack its later"
                f" data. First run: {ADOPT}"
            )

    @asynccontextmanager
    async def new_layers(self) -> AsyncIterator[NewLayers]:
        """Make layers in the block; if it fails, they are abandoned."""
        await self._catalog.records.confirm_current()
        async with leased(self._catalog.store) as lease:
            layers = NewLayers(self._catalog, self._router, lease)
            try:
                yield layers
            except BaseException:
                with trio.move_on_after(ABANDON_S, shield=True):
                    await layers.abandon()
                raise

    async def capture(
        self,
        volume: Volume,
        publish: Commit,
        *,
        copy_map: bool = True,
        copies: int = 0,
        together: Together = ALONE,
        announce: VdiChange = lambda record: record,
        announce_more: DraftMore | None = None,
    ) -> None:
        """Freeze the open layer of a VDI, and go on with a new one (see `capture`).

        Args:
            publish: receives the frozen state and commits it.
            copies: the pool of the new layer; 0: that of the VDI.
            together: with other VDIs that are frozen as of the same moment.
            announce: changes the record in the transaction that adds the new layer to it.
            announce_more: adds to that transaction.
        """
        async with self.new_layers() as layers:

            async def begin(held: Attached, open_layer: int) -> tuple[int, int]:
                """Return the next open layer, already in the VDI's record, and the map copy's."""
                old, target = volume.record, 0
                async with together.turn:
                    (upcoming,) = await layers.make(
                        old.id, old.family, copies or old.pool, size=held.capacity
                    )
                    if copy_map:
                        (target,) = await layers.make(
                            old.id, old.family, pool_of_layer(old.map), size=None
                        )

                async def more(draft: Draft) -> None:
                    await self._catalog.layers.finish(upcoming, draft)
                    if announce_more:
                        await announce_more(draft)

                await self.commit(
                    volume,
                    lambda r: dataclasses.replace(announce(r), layer=open_layer, next=upcoming),
                    more,
                )
                return upcoming, target

            await volume.as_holder(
                lambda held: capture(held, partial(begin, held), publish, together)
            )

    async def commit(
        self, volume: Volume, change: VdiChange, more: DraftMore | None = None
    ) -> None:
        """Change a VDI's record, and `more`, retrying through a short etcd outage.

        Raises: see `Attachment.commit`.
        """
        attachment = attachment_of(volume)
        await patiently(lambda: attachment.commit(change, more))

    async def commit_map(self, volume: Volume, change: VdiChange, more: DraftMore) -> VdiRecord:
        """Switch a VDI to another map. Waits long, as writes stop until the outcome is known."""
        return await patiently(lambda: attachment_of(volume).commit(change, more, MAP_PATIENCE_S))


def attachment_of(volume: Volume) -> Attachment:
    """Return a VDI's attachment. Raises SheepError: it is not held here."""
    if volume.attachment is None:
        raise SheepError(f"{volume.name} was detached meanwhile")
    return volume.attachment
