"""Data directories with packs, made by the store of a release.

`format_4.tar.xz` is `make_cluster` of the version that introduced format 4. Never make it again.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from released.storaged.cold import shards as released_shards
from released.storaged.store.directory import DataDirectory
from released.storaged.store.entry import Place
from released.storaged.store.objects import ObjectStore

from sheepfs.core.geometry import BLOCK_SIZE, data_object, make_layer, map_object
from sheepfs.core.stripes import Code
from storaged.cold import galois
from storaged.cold.pack_format import Codec, Origin, pack_id
from storaged.cold.packing import build
from storaged.cold.shards import ShardName, ShardStore
from storaged.store.format import cluster_hash
from unit.storaged.cold.samples import MIXED, image, text
from unit.storaged.store.helpers import CLUSTER, flush

FROZEN, OPEN, MAP, SNAPSHOT_MAP = (make_layer(number, 1, 3) for number in (3, 5, 4, 6))
BASE, HEIR = data_object(FROZEN, 0), data_object(OPEN, 0)
PG = 2
PACK, OTHER_PACK = pack_id(133, 3, 1 << 50), pack_id(133, 3, 2 << 50)
WRITTEN = {1: text(101), 2: text(102)}
"""By the heir: over a packed block, and over a hole."""


def write(store: ObjectStore, oid: int, blocks: Mapping[int, bytes], version: int, **more) -> None:
    store.mark([oid])
    for number, data in blocks.items():
        new = {} if store.get(oid) else {"create": True, "pool": 3, "pg": PG, **more}
        store.write(oid, number * BLOCK_SIZE, data, version, **new)
    flush(store)


def put_shards(
    stores: Sequence[ObjectStore], blocks: Mapping[int, bytes], code: str, pack: int = PACK
) -> None:
    """Give store i shard i of a pack of `BASE`."""
    cluster = cluster_hash(CLUSTER)
    origin = Origin(cluster, BASE, 1, 0)
    files = build(pack, origin, Code.parse(code), Codec.ZSTD, *image(blocks), galois.multiply)
    for slot, (store, data) in enumerate(zip(stores, files, strict=True)):
        shards_of(store).put(ShardName(PG, pack, slot), data)


def shards_of(store: ObjectStore) -> ShardStore:
    directory = store.directory if isinstance(store, ObjectStore) else store._directory
    kind = released_shards.ShardStore if isinstance(store, ObjectStore) else ShardStore
    return kind(directory.disk, directory.health, directory.space, cluster_hash(CLUSTER))


def adopt(store: ObjectStore, oids: Iterable[int], blocks: Mapping[int, bytes], pack: int = PACK):
    """Move some blocks into a pack, and punch them; heirs must come first."""
    sums = image(blocks)[1]
    for oid in oids:
        store.directory.allow_packs()
        store.rebasing.prepare(oid, ())
        store.rebasing.rebase(oid, {number: Place(pack, sums[number]) for number in blocks})
        flush(store)
        store.rebasing.shed(oid)


def make_cluster(root: Path) -> None:
    """Make `node0` to `node2`: a snapshot, and a disk that inherits from it, packed as 2+1."""
    paths = [root / f"node{number}" for number in range(3)]
    stores = [ObjectStore(DataDirectory.open(p, cluster=CLUSTER, create=True)) for p in paths]
    put_shards(stores, MIXED, "2+1")
    for node, store in enumerate(stores, 1):
        store.directory.set_node_id(node)
        write(store, BASE, MIXED, 1)
        write(store, HEIR, WRITTEN, 2, base=BASE)
        for layer, owner in ((SNAPSHOT_MAP, FROZEN), (MAP, OPEN)):
            write(store, map_object(layer, 0), {0: array("Q", [owner]).tobytes()}, 3)
        adopt(store, (HEIR, BASE), MIXED)
        store.close()
