"""Who holds a VDI: waiting for its release, and taking it from a host that is gone."""

from __future__ import annotations

import trio

from sheepfs.admin.base.client import with_catalog, with_cluster
from sheepfs.admin.base.records import VdiInfo
from sheepfs.cluster.cluster import Cluster
from sheepfs.core.errors import HeldElsewhereError
from sheepfs.core.records import Purpose
from sheepfs.metadata.catalog import Catalog


@with_catalog
async def users(catalog: Catalog) -> dict[int, str]:
    """Return the holder of each VDI that is in use; a brief lock, as for a snapshot, is no use."""
    locks = await catalog.vdis.locks()
    return {vdi: lock.owner for vdi, lock in locks.items() if lock.purpose == Purpose.USE}


@with_catalog
async def attached_vdi(catalog: Catalog, vdi: int) -> VdiInfo:
    """Return a VDI, without its holder; also one that was deleted while a machine has it open.

    Raises: VdiNotFoundError.
    """
    name, record, _ = await catalog.vdis.find(vdi)
    return VdiInfo.of(name, record)


@with_cluster
async def wait_released(cluster: Cluster, vdi: int, timeout_s: float) -> bool:
    """Wait until no mount holds a VDI; return False on timeout."""
    async with cluster.store.watch(cluster.keys.lock(vdi)) as hints:
        with trio.move_on_after(timeout_s):
            while await cluster.attachments.is_held(vdi):
                await hints.receive()
            return True
    return False


@with_cluster
async def lock_revision(cluster: Cluster, vdi: int) -> int:
    """Return the revision that identifies a VDI's current lock; 0 if it is not locked."""
    found = await cluster.store.get(cluster.keys.lock(vdi))
    return found.create_revision if found else 0


@with_cluster
async def force_detach(cluster: Cluster, vdi: int, revision: int) -> None:
    """Take a VDI from its holder and fence its writes, unless it has lost the VDI since.

    Args:
        revision: `lock_revision` from before the caller decided which host is gone.

    Raises:
        HeldElsewhereError: another host uses it now.
    """
    try:
        await cluster.attachments.take_from_holder(vdi, seen=revision)
    except HeldElsewhereError:
        # A mount that only holds it to resync after a dead host will release it soon.
        if await cluster.attachments.is_kept_in_order(vdi):
            raise
