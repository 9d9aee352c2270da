"""Retention locks with a cool-off period; `snapshots.protect` sets the simpler kinds."""

from __future__ import annotations

from sheepfs.api import snapshots
from sheepfs.api.client import Client
from sheepfs.api.vdis import Ref
from sheepfs.core.snapshot_lock import SnapshotLock


async def set_lock(client: Client, snapshot: Ref, lock: SnapshotLock) -> None:
    """Replace a snapshot's lock; `UNLOCKED` removes it. A protection without an end stays.

    Raises:
        SnapshotProtectedError: its lock is final, and the new one is not, or ends sooner.
    """
    found = await snapshots.get(client, snapshot)
    await client.catalog.snapshots.lock(found.vdi_name, found.tag, lock)
