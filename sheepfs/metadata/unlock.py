"""Take a VDI from its holder by force.

Always holds:
- The lock goes only after every node that serves has refused the holder's token for good (I6); so
  whoever attaches next never meets a write of the old holder.
- The generation changes too, so a hung holder cannot restore its lock when it wakes.
"""

from __future__ import annotations

import dataclasses

from sheepfs.core.errors import HeldElsewhereError
from sheepfs.core.records import FencingRecord, HolderRecord, LockRecord, Purpose, VdiRecord
from sheepfs.metadata.attach import Fence, with_new_layer
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.transactions import Draft


async def force_unlock(
    catalog: Catalog, vdi: int, fence: Fence, seen: int | None = None
) -> str | None:
    """Take a VDI away from its holder, also one without a lock; the next one finds it unclean.

    Args:
        seen: create revision of the lock that the caller saw (0: there was none), so that nobody
            else loses the VDI; None: whoever has it.

    Returns:
        Who held it; None when nobody did.

    Raises:
        VdiNotFoundError: it was deleted meanwhile.
        HeldElsewhereError: it has a new holder by now.
        UnreachableError: etcd does not answer.
        SheepError: what `fence` raised; the lock stays.
    """
    store, keys = catalog.store, catalog.keys
    # In this order, or a mount that attaches in between would be fenced without its lock seen.
    last, lock = await store.get(keys.holder(vdi)), await store.get(keys.lock(vdi))
    name, found, _ = await catalog.vdis.find(vdi)
    owner = await catalog.claims.holder(found)
    if not owner:
        return None
    if seen is not None and lock is not None and lock.create_revision != seen:
        raise HeldElsewhereError(f"disk {name!r} has just been taken by {owner}", owner)
    # Between the holder's token and the next one's, as the commit below uses a revision too.
    attached = max(lock.create_revision if lock else 0, last.mod_revision if last else 0)
    fencing = await catalog.records.get(keys.fencing, FencingRecord) or FencingRecord()
    await fence(vdi, fencing.token(attached + 1))

    async def decide(draft: Draft) -> str:
        name, record, revision = await catalog.vdis.find(vdi)
        draft.unchanged(keys.vdi(name), revision)
        fencing = await draft.get(keys.fencing, FencingRecord) or FencingRecord()
        now = await draft.read(keys.lock(vdi))
        if now is None and record.clean and not await catalog.claims.holder(record):
            return owner  # It detached by itself.
        if now is not None and (lock is None or now.mod_revision != lock.mod_revision):
            successor = LockRecord.decode(now.value)
            # The holder's own mount may be the first to begin the resync.
            is_new = lock is None or now.create_revision != lock.create_revision
            is_successor = is_new or successor.owner != owner
            if is_successor and successor.purpose in (Purpose.RESYNC, Purpose.WORK):
                # The fenced holder has let go, and such a successor yields to any writer.
                draft.delete(keys.opener(vdi, owner))
                return owner
            holder = await catalog.claims.holder(record)
            raise HeldElsewhereError(
                f"disk {name!r} has just been taken by {holder}: unlock it again to take it from"
                " this new holder",
                holder,
            )
        await _end_generation(draft, catalog, name, record, fencing)
        draft.delete(keys.lock(vdi))
        draft.delete(keys.opener(vdi, owner))  # Its files are fenced, though it may not know yet.
        return owner

    return await catalog.records.commit(decide)


async def unlock_silent(catalog: Catalog, vdi: int, fence: Fence, owner: str) -> bool:
    """Take a VDI from `owner` if its lock has expired and no node hears it; return whether.

    etcd decides before the nodes fence, so a holder that returns in time is unharmed. If this ends
    in between, the next attach fences, as after a holder that was given up.

    Raises: VdiNotFoundError, UnreachableError, and what `fence` raised.
    """
    keys = catalog.keys
    seen = await catalog.store.get(keys.holder(vdi))
    if seen is None or await catalog.store.get(keys.lock(vdi)) is not None:
        return False
    last = HolderRecord.decode(seen.value)
    if last.owner != owner or not last.client or not await catalog.claims.is_silent(last.client):
        return False

    async def decide(draft: Draft) -> int | None:
        name, record, revision = await catalog.vdis.find(vdi)
        draft.unchanged(keys.vdi(name), revision)
        lock, now = await draft.read(keys.lock(vdi)), await draft.read(keys.holder(vdi))
        if lock is not None or now != seen or record.generation != last.generation:
            return None
        fencing = await draft.get(keys.fencing, FencingRecord) or FencingRecord()
        await _end_generation(draft, catalog, name, record, fencing)
        return fencing.token(seen.mod_revision + 1)

    token = await catalog.records.commit(decide)
    if token is not None:
        await fence(vdi, token)
    return token is not None


async def _end_generation(
    draft: Draft, catalog: Catalog, name: str, record: VdiRecord, fencing: FencingRecord
) -> None:
    keys, record = catalog.keys, await catalog.activity.inherited(record)
    if record.generation < fencing.generation:
        # With the new generation, the next attach could not tell that the record is restored.
        record = await with_new_layer(draft, catalog, record)
    generation = fencing.generation_after(record.generation)
    draft.put(keys.vdi(name), dataclasses.replace(record, generation=generation))
    # Without its name, or its next process would find itself the last holder, and go on.
    draft.put(keys.holder(record.id), HolderRecord(generation, ""))
