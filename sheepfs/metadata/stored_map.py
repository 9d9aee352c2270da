"""Reading and writing the cluster map in etcd, in either layout of `sheepfs.core.map_log`.

Always holds:
- Every read asks etcd, and returns the map that it had at some moment during the call.
- Only what the process lacks is transferred and decoded.
- A write takes effect in one transaction, on condition that the key `map` is as it was read.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, KeyValue, Put, Transaction, Unchanged
from sheepfs.core.map_delta import checksum, decode_whole
from sheepfs.core.map_log import HEAD, Head, MapWrite, plan_write
from sheepfs.metadata.store import Store


class StoredMap(NamedTuple):
    """A map, and the key `map` that stands for it."""

    map: ClusterMap
    head: KeyValue

    @property
    def revision(self) -> int:
        """For a condition that the map is unchanged."""
        return self.head.mod_revision


_last: WeakKeyDictionary[Store, StoredMap] = WeakKeyDictionary()
"""What each connection read or wrote last, shared by all parts of a program."""


def last_known(store: Store, keys: Keys) -> StoredMap | None:
    """Return the map that was last read or written through this connection."""
    last = _last.get(store)
    return last if last and last.head.key == keys.map else None


async def read_map(store: Store, keys: Keys, known: ClusterMap | None = None) -> StoredMap | None:
    """Read the map; None if no leader has made one yet.

    Args:
        known: a map that the caller has from elsewhere, which may save reading.

    Raises:
        UnreachableError: etcd does not answer.
        ProtocolError: the map is damaged, or of a newer format.
    """
    while True:
        last = last_known(store, keys)
        found = (await store.read([keys.map], (), 0, last.head if last else None)).found
        if not found:
            return None
        if stored := await resolve(store, keys, found[0], known):
            return stored


async def resolve(
    store: Store, keys: Keys, found: KeyValue, known: ClusterMap | None = None
) -> StoredMap | None:
    """Like `read_map`, for a key `map` that was read already. None: it is outdated; read again."""
    last = last_known(store, keys)
    if last and last.head == found:
        return last
    bases = [each for each in (known, last.map if last else None) if each]
    head = Head.parse(found.value)
    digest = head.digest if head else checksum(found.value)
    result = next((base for base in bases if base.memo.digest == digest), None)
    if result is None:
        result = await _load(store, keys, head, bases) if head else decode_whole(found.value)
    if result is None:
        return None
    stored = _last[store] = StoredMap(result, found)
    return stored


async def _load(store: Store, keys: Keys, head: Head, bases: list[ClusterMap]) -> ClusterMap | None:
    async def read(names: Sequence[str]) -> dict[str, bytes]:
        reading = await store.read([keys.root + name for name in names], (), 0)
        return {kv.key.removeprefix(keys.root): kv.value for kv in reading.found}

    if usable := [base for base in bases if head.oldest <= base.epoch < head.epoch]:
        base = max(usable, key=lambda base: base.epoch)
        if found := head.replay(base, await read(head.delta_keys(base.epoch))):
            return found
    values = await read([HEAD, *head.part_keys, *head.delta_keys(head.checkpoint)])
    try:
        return head.assemble(values)
    except ProtocolError:
        now = Head.parse(values.get(HEAD, b""))
        if now and now.checkpoint == head.checkpoint:
            raise
        return None


async def write_map(
    store: Store,
    keys: Keys,
    old: StoredMap | None,
    new: ClusterMap,
    conditions: Sequence[Unchanged] = (),
    changes: Sequence[Put | Delete] = (),
) -> bool:
    """Replace the map, together with other changes; return whether all conditions held.

    Raises what `Store.commit` does.
    """
    write = plan_write(new, old.head.value, old.map) if old else plan_write(new)
    staged, own = as_changes(keys, write)
    unchanged = Unchanged(keys.map, old.revision if old else 0)
    final = Transaction([*conditions, unchanged], [*changes, *own])
    revision = await commit_staged(store, staged, final)
    if revision is None:
        return False
    created = old.head.create_revision if old else revision
    _last[store] = StoredMap(new, KeyValue(keys.map, write.puts[HEAD], created, revision))
    return True


def as_changes(keys: Keys, write: MapWrite) -> tuple[list[Put], list[Put | Delete]]:
    """Return what to stage, and the changes of the final transaction."""
    staged, puts = (
        [Put(keys.root + name, value) for name, value in values.items()]
        for values in (write.staged, write.puts)
    )
    return staged, [*puts, *(Delete(keys.root + name) for name in write.deletes)]


async def commit_staged(store: Store, staged: Sequence[Put], final: Transaction) -> int | None:
    """Like `Store.commit`, after puts that would not fit into the same request."""
    conditions = list(final.conditions)
    for put in staged:
        revision = await store.commit(Transaction(final.conditions, [put]))
        if revision is None:
            return None
        # Another writer may be filling the same slot.
        conditions.append(Unchanged(put.key, revision))
    return await store.commit(Transaction(conditions, final.changes))
