"""The leader key, when the candidate's lease ends."""

from types import SimpleNamespace
from unittest.mock import Mock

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


async def test_a_candidate_whose_lease_ends_while_it_waits_leaves_the_key_free(autojump_clock):
    etcd = FakeEtcd()
    me = SimpleNamespace(node=1, incarnation=7, address="host1:7000", lease=await etcd.grant(60))

    async def lose_lease():
        await etcd.revoke(me.lease)
        me.lease = 0

    election = Election(
        etcd, KEYS, me, Mock(may_stand=lambda _: False), Mock(),
        served=lambda: ClusterMap(1, "c"), note_answer=Mock(), wait_for_others=lose_lease,
        complain=Mock(),
    )  # fmt: skip
    with trio.move_on_after(10):
        await election.follow(lambda: None)
    assert me.lease == 0
    assert await etcd.get(KEYS.leader) is None


async def test_a_leader_key_that_an_earlier_release_left_without_a_lease_is_not_exported():
    etcd = FakeEtcd()
    await ensure_config(etcd, KEYS, 8)
    leader = Put(KEYS.leader, LeaderRecord(1, 7, "host1:7000").encode())
    await etcd.commit(Transaction([], [leader]))
    assert "leader" not in (await export_metadata(etcd, KEYS, 0.0)).keys
