"""What a dead holder left unflushed is durable before its heir reads it (I2)."""

from e2e.soak import slow
from fakes.static_cluster import static_cluster
from fakes.static_mount import LAYER, StaticMount, StaticRecord
from sheepfs.core.geometry import data_object
from sheepfs.core.wire import Op
from sheepfs.net.link import Link

OLD, NEW = b"o" * 4096, b"n" * 4096


@slow
async def test_members_flush_before_their_copies_count_and_after_a_repair(tmp_path, monkeypatch):
    answered = {1: [], 2: [], 3: []}
    call = Link.call

    async def noting(link, op, *arguments, **fields):
        reply = await call(link, op, *arguments, **fields)
        if fields.get("token"):
            answered[link.node].append(op)
        return reply

    async with static_cluster(tmp_path) as (cluster, _):
        etcd = StaticRecord()
        dead, heir = StaticMount(cluster, etcd), StaticMount(cluster, etcd)
        await dead.start()
        await dead.write(0, OLD)
        await dead.flush()
        await dead.end()
        oid, node = data_object(LAYER, 0), cluster.nodes[1]
        node.probe.write(oid, 0, NEW, node.store.get(oid).version + 1)

        monkeypatch.setattr(Link, "call", noting)
        await heir.start()
        await heir.volume.attach()
        assert await heir.read(0, len(NEW)) == NEW
        for ops in answered.values():
            assert Op.FLUSH in ops[: ops.index(Op.STAT)]
        for ops in answered[2], answered[3]:
            assert Op.FLUSH in ops[ops.index(Op.REPAIR) :]
