"""Removing the layers of an abandoned timeline from a store.

The timeline that is kept issues the same layer ids for other disks. So nothing of those layers may
stay, not even in quarantine, and no map may name one (I19). Older objects stay, because they may be
last copies. The node is behind, so it compares them with its peers' copies by checksum.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Mapping
from itertools import chain

import trio

from sheepfs.core.errors import CorruptError, ProtocolError
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    FIRST_WIDE,
    ROW,
    SEQUENCE_BITS,
    capacity_of,
    is_map_object,
    layer_of,
    make_layer,
    next_serial,
    pool_of_layer,
    serial_of,
    tag_of,
)
from sheepfs.core.map_page import format_pages, parse_pages
from sheepfs.core.pools import class_of_pool
from sheepfs.core.timeline import Numbers
from sheepfs.runtime.tasks import plain_errors
from sheepfs.runtime.turns import Turn
from storaged.store import rows
from storaged.store.store import Store
from storaged.store.waiting import when_ready

_LAST_CLASS_ROWS = (FIRST_WIDE - 16) * ROW
"""No cluster lives to issue these serials. The first serial cannot have a device class."""


async def drop_layers(store: Store, first: Numbers, in_use: Mapping[int, int]) -> None:
    """Remove the layers that were issued after `first`. Safe to repeat. Raises SheepError.

    Args:
        in_use: the layers that the kept timeline's holders write -> the holder's generation.

    Durability: all is durable on return.
    """
    with plain_errors():
        async with trio.open_nursery() as nursery:
            # Without this task, nobody hears that a direct write of the log has ended.
            # A failure of the drive needs no handler here, because the next change raises it.
            nursery.start_soon(store.run, lambda error: None)
            await _drop(store, first, in_use)
            nursery.cancel_scope.cancel()


async def _drop(store: Store, first: Numbers, in_use: Mapping[int, int]) -> None:

    def is_abandoned(layer: int) -> bool:
        return serial_of(layer) > first.layer

    turn = Turn()
    for copy in await store.quarantined():
        is_later_map = is_map_object(copy.oid) and copy.version >> SEQUENCE_BITS >= first.generation
        if is_later_map or is_abandoned(layer_of(copy.oid)):
            await when_ready(store.change, rows.Delete(copy.store_name, copy.version))
        await turn.give_way()
    for oid in chain.from_iterable(store.ids()):
        if is_abandoned(layer_of(oid)):
            await when_ready(store.delete, oid)
        elif is_map_object(oid):
            await _void_entries(store, oid, is_abandoned)
        highest = min(first.generation - 1, in_use.get(layer_of(oid), first.generation))
        if (entry := store.get(oid)) and entry.version >> SEQUENCE_BITS > highest:
            # A write with a lower version would pass for a retry, and change nothing.
            row = rows.Patch(oid, entry.version, entry.lineage, 1, entry.lineage, {})
            await when_ready(store.change, row)
        await turn.give_way()
    await store.flush()


async def _void_entries(store: Store, oid: int, is_abandoned: Callable[[int], bool]) -> None:
    """Let a map's entries for abandoned layers read as missing data, and never as zeros (I3)."""
    table = await store.table(oid)
    for offset in [n * BLOCK_SIZE for n, address in enumerate(table.addresses) if address]:
        try:
            owners = parse_pages(await store.read(oid, offset, BLOCK_SIZE))
        except (CorruptError, ProtocolError):
            continue  # Nobody else can read this page either.
        if is_abandoned(max(owners)) and (entry := store.get(oid)):
            page = array("Q", (_never_issued(n) if is_abandoned(n) else n for n in owners))
            row = rows.Write(oid, offset, format_pages(page), entry.version, entry.version + 1)
            await when_ready(store.write, row)


def is_void(layer: int) -> bool:
    """Return whether a map names this layer in place of an abandoned one."""
    return layer == _never_issued(layer)


def _never_issued(like: int) -> int:
    """Return a layer of the same pool and family that has no objects. Serials begin at 2."""
    pool = pool_of_layer(like)
    serial = next_serial(_LAST_CLASS_ROWS, pool, capacity_of(like)) if class_of_pool(pool) else 1
    return make_layer(serial, tag_of(like), pool)
