"""Object files that name packs. A pack is just a dict of blocks."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from functools import cache

from released.storaged.store.entry import Place
from released.storaged.store.objects import ObjectStore

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.geometry import BLOCK_SIZE, data_object, make_layer
from storaged.cold.pack_format import pack_id
from storaged.store.format import ZERO_BLOCK, block_sum
from storaged.store.packed import Fetched
from unit.storaged.store.helpers import copy, finish, flush, open_store, put

Blocks = Mapping[int, bytes]


@cache
def noise(seed: int) -> bytes:
    return random.Random(seed).randbytes(BLOCK_SIZE)


BASE, HEIR, OTHER = (data_object(make_layer(serial, 1, 3), 0) for serial in (1, 2, 3))
P, Q, R = (pack_id(129, 3, number) for number in (1, 2, 3))
DATA = {i: noise(i) for i in (0, 1, 2, 600, 1023)}
"""Their sources lie in three sectors of the header."""
NEW = noise(5000)
PATH = f"objects/3/0000/{BASE:016x}"


def plain(disk: FaultyDisk | None = None, data: Blocks = DATA, **options: int) -> ObjectStore:
    """Return a store whose only object, `BASE`, is flushed."""
    store = open_store(disk or FaultyDisk(), **options)
    put(store, BASE, create=True)
    for i, block in data.items():
        put(store, BASE, i * BLOCK_SIZE, block)
    flush(store)
    return store


def family(disk: FaultyDisk | None = None, **options: int) -> ObjectStore:
    """Like `plain`, with an `HEIR` that has overwritten block 1."""
    store = plain(disk, **options)
    copy(store, BASE, HEIR, BLOCK_SIZE, NEW)
    flush(store)
    return store


def packed(disk: FaultyDisk | None = None) -> ObjectStore:
    """Like `plain`, with block 1 in `Q` and the others in `P`."""
    store = plain(disk)
    adopt(store, BASE, places(P) | places(Q, [1]))
    return store


def places(base: int, blocks: Iterable[int] = DATA) -> dict[int, Place]:
    return {i: Place(base, block_sum(DATA[i])) for i in blocks}


def begin_rebase(store: ObjectStore, oid: int, wanted: Mapping[int, Place]) -> None:
    store.rebasing.prepare(oid, {place.base for place in wanted.values()})
    store.rebasing.rebase(oid, wanted)


def rebase(store: ObjectStore, oid: int, wanted: Mapping[int, Place]) -> None:
    finish(store, store.begin_objects(oid))
    begin_rebase(store, oid, wanted)
    finish(store, store.begin_objects(oid))


def adopt(store: ObjectStore, oid: int, wanted: Mapping[int, Place]) -> None:
    rebase(store, oid, wanted)
    store.rebasing.shed(oid)


def lent(
    store: ObjectStore, *packs: int, data: Mapping[int, bytes | None] = DATA
) -> AbstractContextManager[None]:
    """Lend all of some packs, by default of those that the catalog says the group needs."""
    sums = [block_sum(data.get(i) or ZERO_BLOCK) if i in data else 0 for i in range(1024)]
    is_released = isinstance(store, ObjectStore)
    packs_of_group = store.directory.catalog.packs_of_group if is_released else store.groups.packs
    named = packs or set(packs_of_group(3, 0))
    return store.packed.lent([Fetched(pack, data, sums) for pack in named])
