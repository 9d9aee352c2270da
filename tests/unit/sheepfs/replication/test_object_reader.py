"""Which members a read asks before it fails."""

from fakes.drive import Drive
from fakes.static_cluster import static_cluster
from fakes.waiting import wait_until
from sheepfs.replication.object_reader import ObjectReader
from storaged.recovery.recovery import JoinedGroup
from unit.storaged.replica.cold_reads import make_cold, put_in_place
from unit.storaged.replica.one_object import BLOCK, OID, V, change


async def test_a_member_that_has_joined_during_a_failed_read_is_asked_too(tmp_path, monkeypatch):
    async with static_cluster(tmp_path, 2) as (cluster, router):
        await change(cluster, router, OID, b"a" * BLOCK, 0, V)
        node = cluster.nodes[1]
        await put_in_place(node)
        Drive(node.path).rot(OID, 0)
        make_cold(node, monkeypatch)
        cluster.auto_join = False
        cluster.publish([1], [2])
        await wait_until(lambda: router.map.epoch == cluster.map.epoch)
        # From now on, the reader learns of a map only by asking for it.
        for link in router.all_links():
            link.on_map = lambda *_: None
        monkeypatch.setattr(router.feed, "_heard_of", lambda *_: None)
        work = node.replica.local.disk
        start = work.start_read

        def promote_and_start(*both):
            monkeypatch.setattr(work, "start_read", start)
            cluster.auto_join = True
            groups = enumerate(cluster.map.pools[cluster.copies])
            cluster.joined(2, [JoinedGroup(cluster.copies, pg, g.changed) for pg, g in groups])
            return start(*both)

        monkeypatch.setattr(work, "start_read", promote_and_start)
        assert await ObjectReader(router, 0).fetch(OID, 0, BLOCK) == b"a" * BLOCK
        assert node.replica.counters.corrupt_blocks
