"""Records of very many VDIs and snapshots in etcd, and what a look at one family of them reads."""

from __future__ import annotations

import time
from collections.abc import Sequence

import trio

from sheepfs.core.geometry import make_layer
from sheepfs.core.keys import Keys
from sheepfs.core.kv import KeyValue, Put, Transaction
from sheepfs.core.records import LayerRecord, NameRecord, SnapshotRecord, VdiRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.store import Reading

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


def _family(keys: Keys, number: int, copies: int, snapshots: int) -> Transaction:
    """Return what makes one VDI with its snapshots; each of these froze a layer."""
    vdi = FIRST + number * (snapshots + 1)
    layers = [make_layer(vdi + i, vdi, copies) for i in range(snapshots + 1)]
    name = f"many{number}.raw"
    record = VdiRecord(vdi, 1 << 30, copies, layers[-1], layers[0], layers[0])
    puts = [
        Put(keys.vdi(name), record.encode()),
        Put(keys.vdi_name(vdi), NameRecord(name).encode()),
        *(Put(keys.layer(layer), LayerRecord(vdi, layers[0]).encode()) for layer in layers),
    ]
    for i in range(1, snapshots + 1):
        snapshot = SnapshotRecord(vdi + i, vdi, 1 << 30, copies, layers[i], layers[0])
        puts.append(Put(keys.snapshot(vdi, f"day{i}"), snapshot.encode()))
    return Transaction([], puts)


async def look(etcd: str, cluster: str, copies: int, vdis: int, snapshots: int) -> dict[str, float]:
    """Make the records, delete one snapshot and look at its family as reclaim does.

    Returns:
        `all`: records that the first look read; `read`: those of the look after the deletion, and
        `ms` how long that took.
    """
    keys = Keys(cluster)
    async with _CountingEtcd(etcd) as store:
        numbers = iter(range(vdis))

        async def worker() -> None:
            for number in numbers:
                await store.commit(_family(keys, number, copies, snapshots))

        async with trio.open_nursery() as nursery:
            for _ in range(_AT_ONCE):
                nursery.start_soon(worker)
        last = b"%d" % (FIRST + vdis * (snapshots + 1))
        counters = [Put(keys.counter(what), last) for what in ("vdi", "layer")]
        await store.commit(Transaction([], counters))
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
