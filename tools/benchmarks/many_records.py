"""Records of very many VDIs and snapshots in etcd, and what a look at one family of them reads."""

from __future__ import annotations

import time
from collections.abc import Sequence

from sheepfs.core.geometry import make_layer
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue, Put, Transaction
from sheepfs.core.records import LayerRecord, NameRecord, SnapshotRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.store import Reading, Revision, Store
from sheepfs.runtime.tasks import for_each

FIRST = 100_000
"""Ids from here on: no VDI of the cluster has them yet."""
_AT_ONCE = 16


class _CountingEtcd(Etcd):
    """Counts the records that it gets."""

    received = 0

    async def list(self, prefix: str) -> tuple[list[KeyValue], int]:
        """See Store."""
        found, revision = await super().list(prefix)
        self.received += len(found)
        return found, revision

    async def read(
        self,
        keys: Sequence[str],
        prefixes: Sequence[str],
        after: int,
        known: KeyValue | None = None,
    ) -> Reading:
        """See Store."""
        reading = await super().read(keys, prefixes, after, known)
        self.received += len(reading.found) + len(reading.changed)
        return reading

    async def replay(self, first: int, last: int) -> Sequence[Revision]:
        """See Store."""
        found = await super().replay(first, last)
        self.received += sum(len(each.put) + len(each.deleted) for each in found)
        return found


def _family(keys: Keys, number: int, copies: int, snapshots: int, is_clone: bool) -> Transaction:
    """Return what makes one VDI with its snapshots; each of these froze a layer."""
    vdi = FIRST + number * (snapshots + 1)
    origin = FIRST if is_clone else vdi
    family = make_layer(origin, origin, copies)
    layers = [make_layer(vdi + i, origin, copies) for i in range(snapshots + 1)]
    name = f"many{number}.raw"
    record = VdiRecord(vdi, 1 << 30, copies, layers[-1], layers[0], family)
    puts = [
        Put(keys.vdi(name), record.encode()),
        Put(keys.vdi_name(vdi), NameRecord(name).encode()),
        *(Put(keys.layer(layer), LayerRecord(vdi, family).encode()) for layer in layers),
    ]
    for i in range(1, snapshots + 1):
        snapshot = SnapshotRecord(vdi + i, vdi, 1 << 30, copies, layers[i], family)
        puts.append(Put(keys.snapshot(vdi, f"day{i}"), snapshot.encode()))
    return Transaction([], puts)


async def fill(
    store: Store, keys: Keys, copies: int, vdis: int, snapshots: int, as_clones: bool = False
) -> None:
    """Make the records of `many0.raw` and so on, with snapshots `day1` and so on."""

    async def make(number: int) -> None:
        await store.commit(_family(keys, number, copies, snapshots, as_clones))

    await for_each(make, range(vdis), _AT_ONCE)
    last = b"%d" % (FIRST + vdis * (snapshots + 1))
    await store.commit(Transaction([], [Put(keys.counter(n), last) for n in ("vdi", "layer")]))


async def look(etcd: str, cluster: str, copies: int, vdis: int, snapshots: int) -> dict[str, float]:
    """Make the records, delete one snapshot and look at its family as reclaim does.

    Returns:
        `all`: records that the first look read; `read`: those of the look after the deletion, and
        `ms` how long that took.
    """
    keys = Keys(cluster)
    async with _CountingEtcd(etcd) as store:
        await fill(store, keys, copies, vdis, snapshots)
        catalog = Catalog(store, keys)
        name = f"many{vdis // 2}.raw"
        record, _ = await catalog.vdis.get(name)
        store.received = 0
        await catalog.roots.of(record.family)
        everything, store.received = store.received, 0
        await catalog.snapshots.delete(name, "day1", keep_s=0)
        began = time.monotonic()
        await catalog.roots.of(record.family)
        took_ms = (time.monotonic() - began) * 1000
        return {"all": everything, "read": store.received, "ms": took_ms}
