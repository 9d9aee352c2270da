"""The fences that follow from etcd, for a node that has no member to learn them from (I6)."""

from __future__ import annotations

from contextlib import suppress

from sheepfs.core.errors import ProtocolError
from sheepfs.core.keys import Keys
from sheepfs.core.records import FencingRecord, HolderRecord, LockRecord, VdiRecord
from sheepfs.metadata.store import Store
from sheepfs.runtime.turns import Turn


async def issued_fences(store: Store, keys: Keys) -> dict[int, int]:
    """Return VDI -> a token above those of all former holders, and below the next one's.

    The current holder passes, unless it began as a borrower and has lost its lock.

    Raises UnreachableError, ProtocolError.
    """
    reading = await store.read((keys.fencing,), (keys.vdis, keys.locks, keys.holders), 0)
    fencing = FencingRecord.decode(reading.found[0].value) if reading.found else FencingRecord()
    there = {kv.key: kv for kv in reading.changed}
    tokens, turn = {}, Turn()
    for kv in (kv for kv in reading.changed if kv.key.startswith(keys.vdis)):
        await turn.give_way()
        with suppress(ProtocolError):
            record = VdiRecord.decode(kv.value)
            lock, last = there.get(keys.lock(record.id)), there.get(keys.holder(record.id))
            if lock is not None:
                token = LockRecord.decode(lock.value).token or fencing.token(lock.create_revision)
            elif last and (one := HolderRecord.decode(last.value)).generation == record.generation:
                # In an imported record, `since` is a revision of another etcd.
                token = fencing.token(min(one.since or last.mod_revision, last.mod_revision))
            else:
                token = fencing.token(kv.mod_revision)
            tokens[record.id] = token
    return tokens
