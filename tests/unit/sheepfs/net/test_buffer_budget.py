"""The receive buffers of a client that reads from many nodes."""

import trio

from fakes.static_cluster import static_cluster
from sheepfs.core.wire import Op
from sheepfs.net import buffer_budget

FRAME = 100 << 10


async def test_only_the_last_links_keep_a_large_buffer(tmp_path, monkeypatch):
    monkeypatch.setattr(buffer_budget, "KEPT_BYTES", FRAME)

    async def echo(link):
        data = bytes([link.node]) * FRAME
        assert (await link.call(Op.PROBE, data))[1] == data

    async with static_cluster(tmp_path) as (cluster, router):
        for node in cluster.nodes.values():
            node.server.handlers[Op.PROBE] = lambda to, header, data: to.reply(header, bytes(data))
        links = router.all_links()
        for link in links:
            await echo(link)
        assert [link.connection.memory_bytes > FRAME for link in links] == [False, False, True]
        async with trio.open_nursery() as nursery:
            for link in links * 5:
                nursery.start_soon(echo, link)
