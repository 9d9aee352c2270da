"""Background resync, by any mount, of VDIs whose holder died.

A VDI that was deleted while in use then moves to the trash. The same scan finds the
unfinished moves (background_moves.py).

Always holds:
- The resync yields at once to anybody who wants the VDI (`Volume.resync`).
- A holder that may be alive is left alone, whatever etcd knows of it (sheepfs.metadata.claims).
- A failed resync is retried by whichever mount comes first.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Collection, Iterable

import trio

from sheepfs.cluster.background_moves import background_moves
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.errors import CorruptError, HeldElsewhereError, SheepError, VdiNotFoundError
from sheepfs.core.names import DELETED
from sheepfs.core.records import VdiRecord
from sheepfs.volume.volume import Volume

log = logging.getLogger(__name__)

PAUSE_S = 2.0
"""Delay before each scan: it lets a restarting VM go first, and coalesces changes."""
SCANNED_PER_S = 50
"""VDIs. Every mount scans, and among thousands some lock changes all the time."""
POLL_S = 30.0
PARALLEL = 4


async def resync_abandoned(cluster: Cluster) -> None:
    """Resync the VDIs of dead holders, now and whenever one dies. Runs until cancelled."""
    slots = trio.CapacityLimiter(PARALLEL)
    busy: set[int] = set()
    not_before: dict[int, float] = {}
    """Backoff for VDIs held elsewhere, since unrelated locks change all the time."""

    async def work(vdi: int) -> None:
        try:
            async with slots:
                await resync(cluster, vdi)
        except VdiNotFoundError:
            pass
        except HeldElsewhereError as error:
            log.debug("disk %d is not resynced: %s", vdi, error)
            not_before[vdi] = trio.current_time() + POLL_S / 2
        except SheepError as error:
            log.warning("disk %d is not resynced yet: %s", vdi, error)
            if isinstance(error, CorruptError):
                not_before[vdi] = trio.current_time() + POLL_S / 2
        finally:
            busy.discard(vdi)

    async with (
        trio.open_nursery() as nursery,
        background_moves(cluster) as moves,
        cluster.store.watch(cluster.keys.locks, poll_s=POLL_S) as hints,
    ):
        async for _ in hints:
            await trio.sleep(PAUSE_S)
            try:
                vdis, locks = await _scan(cluster)
            except SheepError as error:
                log.debug("disks cannot be listed: %s", error)
                continue
            moves.review(vdis, locks)
            now = trio.current_time()
            not_before = {vdi: when for vdi, when in not_before.items() if when > now}
            for vdi in _abandoned(cluster, vdis, locks):
                if vdi not in busy and vdi not in not_before:
                    busy.add(vdi)
                    nursery.start_soon(work, vdi)
            if (rest_s := len(vdis) / SCANNED_PER_S - PAUSE_S) > 0:
                await trio.sleep(random.uniform(0, 2 * rest_s))


async def abandoned(cluster: Cluster) -> list[int]:
    """Return the VDIs without a lock that were not detached cleanly, or are deleted.

    Raises: SheepError.
    """
    return _abandoned(cluster, *await _scan(cluster))


async def _scan(cluster: Cluster) -> tuple[list[tuple[str, VdiRecord, int]], set[str]]:
    """Return all VDIs, and the keys of all locks."""
    held, _ = await cluster.store.list(cluster.keys.locks)
    return await cluster.catalog.vdis.all_alive(), {kv.key for kv in held}


def _abandoned(
    cluster: Cluster, vdis: Iterable[tuple[str, VdiRecord, int]], locks: Collection[str]
) -> list[int]:
    return [
        record.id
        for name, record, _ in vdis
        if (not record.clean or name.startswith(DELETED))
        and cluster.keys.lock(record.id) not in locks
    ]


async def resync(cluster: Cluster, vdi: int) -> None:
    """Resync a VDI and remove what its last holder left behind.

    Raises:
        HeldElsewhereError: the last holder may be alive, or somebody else has it.
        SheepError: etcd does not answer.
    """
    async with cluster.opened(vdi, again=True) as volume:
        if isinstance(volume, Volume) and not volume.record.clean:
            await volume.resync()
    await cluster.catalog.vdis.bury(vdi)
