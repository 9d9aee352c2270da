"""A store on a real file system drops the layers of an abandoned timeline."""

from array import array

import pytest
import trio

from fakes.stores import open_store
from fakes.waiting import DEADLINE_S
from sheepfs.core.geometry import (
    BLOCK_SIZE,
    SEQUENCE_BITS,
    data_object,
    make_layer,
    map_object,
    next_serial,
    pool_of_layer,
    serial_of,
)
from sheepfs.core.map_page import format_pages, parse_pages
from sheepfs.core.pools import make_pool
from sheepfs.core.timeline import Numbers
from storaged.store import rows
from storaged.store.rewind import drop_layers

FIRST = Numbers(generation=65537, layer=70000)


@pytest.mark.parametrize("pool", [3, make_pool(2, "hdd")])
async def test_older_data_stays_and_no_map_names_an_abandoned_layer(tmp_path, pool):
    old, later = (make_layer(next_serial(last, pool, 1), 5, pool) for last in (5, FIRST.layer))
    page = format_pages(array("Q", [old, later])).ljust(BLOCK_SIZE, b"\0")
    the_map, kept, gone = map_object(old, 0), data_object(old, 0), data_object(later, 1)
    store = open_store(tmp_path / "node", "c", 4)
    for oid in the_map, kept, gone:
        store.write(rows.Write(oid, 0, page, 0, FIRST.generation << SEQUENCE_BITS, rows.NOTHING))
    store.keep_copy(gone)
    for _ in "first time", "again":
        with trio.fail_after(DEADLINE_S):
            await drop_layers(store, FIRST, {})
        store.close(clean=False)
        store = open_store(tmp_path / "node", "c", 4)
    assert (store.has(kept), store.has(gone), await store.quarantined()) == (True, False, [])
    assert store.last_layer == serial_of(old)
    first, void, hole, *_ = parse_pages(await store.read(the_map, 0, BLOCK_SIZE))
    assert (first, hole, pool_of_layer(void)) == (old, 0, pool)
    assert void
    assert not 2 <= serial_of(void) < 1 << 35
    assert await store.read(kept, 0, BLOCK_SIZE) == page
    store.write(rows.Write(kept, 0, b"new", 0, 2 << SEQUENCE_BITS, rows.NOTHING))
    assert await store.read(kept, 0, 3) == b"new"
    store.close()
