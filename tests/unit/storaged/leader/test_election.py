"""The leader key, when the candidate's lease ends."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import trio

from fakes.memory_etcd import FakeEtcd
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import LeaderRecord
from sheepfs.metadata.transfer import export_metadata
from storaged.leader.election import Election
from storaged.membership.membership import ensure_config

KEYS = Keys("test")


async def candidate(etcd):
    return SimpleNamespace(node=1, incarnation=7, address="host1:7000", lease=await etcd.grant(60))


async def follow(etcd, me, wait_for_others):
    """Stand for election for a while, as a daemon that has heard no other one."""
    liveness = Mock(may_stand=lambda _: False, is_over=lambda _: False, ask=AsyncMock())
    election = Election(
        etcd, KEYS, me, liveness, Mock(), served=lambda: ClusterMap(1, "c"), note_answer=Mock(),
        wait_for_others=wait_for_others, complain=Mock(),
    )  # fmt: skip
    with trio.move_on_after(10):
        await election.follow(lambda: None)


async def test_a_candidate_whose_lease_ends_while_it_waits_leaves_the_key_free(autojump_clock):
    etcd = FakeEtcd()
    me = await candidate(etcd)

    async def lose_lease():
        await etcd.revoke(me.lease)
        me.lease = 0

    await follow(etcd, me, lose_lease)
    assert me.lease == 0
    assert await etcd.get(KEYS.leader) is None


async def test_a_key_that_an_earlier_release_left_without_a_lease_counts_as_free(autojump_clock):
    etcd = FakeEtcd()
    await ensure_config(etcd, KEYS, 8)
    dead = Put(KEYS.leader, LeaderRecord(2, 9, "host2:7000").encode())
    await etcd.commit(Transaction([], [dead]))
    assert "leader" not in (await export_metadata(etcd, KEYS, 0.0)).keys
    me = await candidate(etcd)
    await follow(etcd, me, trio.sleep_forever)
    assert not (await etcd.get(KEYS.leader)).lease, "a daemon that reaches no other one leads"
    await follow(etcd, me, trio.lowlevel.checkpoint)
    assert (await etcd.get(KEYS.leader)).lease == me.lease
