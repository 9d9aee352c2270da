"""Finding and releasing the withheld blocks of outdated objects (sheepfs.core.withheld)."""

from __future__ import annotations

from contextlib import suppress

from sheepfs.core.errors import CorruptError, ObjectNotFoundError, RetryableError
from storaged.replica.damage import OUTDATED
from storaged.replica.replica import Replica
from storaged.store.format import SUMS
from storaged.store.patch import Patch


async def examine(replica: Replica, oid: int) -> dict[int, int]:
    """Return an object's withheld blocks with their real checksums, and update the record.

    Raises SheepError: it is a suspect that must wait, or its packs are out of reach.
    """
    local, found = replica.local, {}
    # Without a file or a table it is missing or damaged, which has an entry of its own.
    with suppress(ObjectNotFoundError, CorruptError):
        if oid in replica.store.suspects:
            await replica.trust.resolve(oid)
        found = await local.packs.read(local.engine.withheld, oid)
    if found:
        local.damage.outdated(oid)
    else:
        local.damage.solved(oid, OUTDATED)
    return found


async def accept_all(replica: Replica) -> None:
    """Make the outdated objects on record readable, durably. Raises SheepError: some are left."""
    local, record = replica.local, replica.local.damage
    errors = await _release_each(replica, [problem.oid for problem in record.final(OUTDATED)])
    for what, group in sorted(record.overflow):
        if what == OUTDATED and replica.gate.node in replica.gate.sync_members(*group):
            oids = [info.oid for info in await local.list_group(*group)]
            if more := await _release_each(replica, oids):
                errors += more
            else:
                record.overflow.discard((what, group))
    await replica.durability.flush()
    if errors:
        raise errors[0]


async def _release_each(replica: Replica, oids: list[int]) -> list[RetryableError]:
    """Return why some must wait: they do not hold up the others."""
    errors = []
    for oid in oids:
        try:
            await _release(replica, oid)
        except RetryableError as error:
            errors.append(error)
    return errors


async def _release(replica: Replica, oid: int) -> None:
    local, store = replica.local, replica.store
    if not (local.is_in_sync(oid) and await examine(replica, oid)):
        return
    async with replica.requests.holding(oid):
        if (entry := store.get(oid)) is None:
            return
        table = bytearray(await local.engine.sums(oid))
        for block, checksum in (await local.packs.read(local.engine.withheld, oid)).items():
            SUMS[1].pack_into(table, block * 8, checksum)
        patch = Patch(entry.version, entry.lineage, bytes(table), frozenset(), (), entry.damaged)
        await local.patch(oid, patch)
