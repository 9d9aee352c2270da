"""Reads that need the disk share threads, and fail one by one."""

from fakes.drive import Drive
from fakes.static_cluster import static_cluster
from fakes.waiting import wait_until
from sheepfs.core.errors import Status
from storaged.replica.segment_reads import BATCH
from unit.storaged.replica.cold_reads import make_cold, put_in_place, read_together
from unit.storaged.replica.one_object import BLOCK, OID, OTHER, V, change


async def test_reads_that_come_together_share_a_thread(tmp_path, monkeypatch):
    monkeypatch.setattr("sheepfs.runtime.turns.TURN_S", 60)
    async with static_cluster(tmp_path, 1) as (cluster, router):
        blocks = [bytes([n + 1]) * BLOCK for n in range(BATCH + 3)]
        await change(cluster, router, OID, b"".join(blocks), 0, V)
        node = cluster.nodes[1]
        await put_in_place(node)
        await read_together(router, [(OID, 0)])
        make_cold(node, monkeypatch)
        work, started = node.replica.local.disk, []
        start = work.start_read
        monkeypatch.setattr(work, "start_read", lambda *both: started.append(start(*both)))
        found = await read_together(router, [(OID, n) for n in range(len(blocks))])
        assert found == [(0, block) for block in blocks]
        assert len(started) == 2
        await wait_until(lambda: node.server.statistics()["held_bytes"] == 0)


async def test_damage_fails_only_its_own_read(tmp_path, monkeypatch):
    async with static_cluster(tmp_path, 3) as (cluster, router):
        for oid in (OID, OTHER):
            await change(cluster, router, oid, b"a" * BLOCK, 0, V)
        node = cluster.nodes[1]
        await put_in_place(node)
        Drive(node.path).rot(OID, 0)
        make_cold(node, monkeypatch)
        first, bad, last = await read_together(router, [(OTHER, 0), (OID, 0), (OTHER, 0)])
        assert first == last == (0, b"a" * BLOCK)
        assert bad[0] == Status.CORRUPT
        await wait_until(lambda: node.replica.counters.corrupt_blocks)
