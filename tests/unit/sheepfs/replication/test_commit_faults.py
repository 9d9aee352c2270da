"""A flush sent with its rows counts only if every member took them at that attempt (I1, I3)."""

from __future__ import annotations

import pytest

from e2e.soak import slow
from fakes.waiting import wait_until
from sheepfs.core.errors import Status
from sheepfs.core.geometry import OBJECT_SIZE, is_map_object
from sheepfs.core.wire import Op
from unit.sheepfs.volume.cached_writes import BLOCK, burst, written_once

B, C = b"b" * BLOCK, b"c" * BLOCK


@pytest.fixture(autouse=True)
def no_timed_flush(monkeypatch):
    monkeypatch.setattr("sheepfs.volume.flusher.FLUSH_EVERY_S", 3600)
    monkeypatch.setattr("storaged.store.store.TICK_S", 3600)


@slow
@pytest.mark.parametrize("fault", ["busy", "stale", "held", "link"])
@pytest.mark.parametrize("row", ["overwrite", "creation", "page"])
async def test_a_row_that_one_member_misses_is_durable_after_the_flush(tmp_path, row, fault):
    async with written_once(tmp_path) as (cluster, mount):
        await mount.volume.resize(2 * OBJECT_SIZE)
        await mount.flush()
        node, missed, held, at_pages = cluster.nodes[1], [], [], []
        handlers = node.server.handlers
        usual_write, usual_flush = handlers[Op.WRITE], handlers[Op.FLUSH]

        def write(client, header, payload):
            if is_page := is_map_object(header.oid):
                at_pages.append(node.probe.is_flushed)
            if missed or is_page != (row == "page"):
                usual_write(client, header, payload)
                return
            missed.append(header)
            if fault == "held":
                held.append((client, header, bytes(payload)))
            elif fault == "link":
                mount.router.links[1].give_up()
            else:
                client.reply(header, b"", Status.BUSY if fault == "busy" else Status.STALE_OBJECT)

        def flush(client, header, payload):
            usual_flush(client, header, payload)
            if held:
                usual_write(*held.pop())

        def flushed(code):
            states = [each.probe.is_flushed for each in cluster.nodes.values()]
            results.append((code, all(states), mount.held.replicator.busy))

        handlers[Op.WRITE], handlers[Op.FLUSH] = write, flush
        offsets, results = [BLOCK if row == "overwrite" else OBJECT_SIZE, 0], []
        assert burst(mount, offsets, [B, C]) == [0, 0]
        mount.volume.flush(flushed)
        await wait_until(lambda: results)
        assert missed
        assert results == [(0, True, False)]
        assert row == "overwrite" or at_pages[0], "the map named data that was not durable"
        await mount.volume.detach()
        assert [await mount.read(offset, BLOCK) for offset in offsets] == [B, C]
