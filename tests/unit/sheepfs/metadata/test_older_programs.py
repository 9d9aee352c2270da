"""Programs from before 64228979 are refused with the cause, and those of 64228979 are not."""

from dataclasses import replace

import pytest
import trio

from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.errors import ProtocolError, UsageError
from sheepfs.core.features import FEATURES, REQUIRED, UPGRADE
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.records import AliveRecord, HolderRecord, OpenerRecord
from sheepfs.metadata.older_programs import refuse_older_daemons, refuse_older_mounts
from sheepfs.net.greeting import DAEMON_LEVEL, Greeting

KEYS = Keys("test")
OF_64228979 = AliveRecord(1, 7, "a", "z", 1.0, features="classes packs cold-delete standby scale")
OF_31FF734B = replace(OF_64228979, id=2, features="classes packs")
MAP_OF_LEVEL_1 = (
    b'{"format":"2 (this cluster needs a newer version of sheepfs: upgrade this host)",'
    b'"epoch":1,"cluster":"c","nodes":[],"pools":{},"requires":["scale"]}'
)


async def put(store, key, record):
    await store.commit(Transaction([], [Put(key, record.encode())]))


def test_64228979_finds_all_that_it_looks_for():
    assert set(OF_64228979.features.split()) <= set(FEATURES.split())
    assert all(DAEMON_LEVEL[key] is True for key in ("batches", "commits", "reads"))


def test_a_greeting_tells_an_older_daemon():
    assert Greeting(batches=True, reads=True).is_of_older_daemon
    assert not Greeting(batches=True, reads=True, commits=True).is_of_older_daemon


def test_the_bytes_of_a_map_with_a_level():
    cluster_map = ClusterMap(1, "c", requires=REQUIRED)
    assert (cluster_map.encoded, ClusterMap.decode(MAP_OF_LEVEL_1)) == (MAP_OF_LEVEL_1, cluster_map)
    with pytest.raises(ProtocolError, match=f"requires later: {UPGRADE}"):
        ClusterMap.decode(MAP_OF_LEVEL_1.replace(b"scale", b"later"))


async def test_only_older_daemons_are_named(fake_etcd, autojump_clock):
    await put(fake_etcd, KEYS.alive_node(1), OF_64228979)
    await put(fake_etcd, KEYS.alive_plain(1), replace(OF_64228979, features=""))
    await refuse_older_daemons(fake_etcd, KEYS)
    await put(fake_etcd, KEYS.alive_node(2), OF_31FF734B)
    with pytest.raises(UsageError, match=r"\(node 2\). Stop all .* to release 0.3 first"):
        await refuse_older_daemons(fake_etcd, KEYS, patience_s=20)


async def test_the_record_of_a_crashed_daemon_may_expire(fake_etcd, autojump_clock):
    await put(fake_etcd, KEYS.alive_node(2), OF_31FF734B)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(refuse_older_daemons, fake_etcd, KEYS, 20)
        await trio.sleep(5)
        assert nursery.child_tasks
        await fake_etcd.commit(Transaction([], [Delete(KEYS.alive_node(2))]))


async def test_an_older_daemon_keeps_nobody_out_of_an_upgraded_cluster(fake_etcd):
    await put(fake_etcd, KEYS.alive_node(2), OF_31FF734B)
    await fake_etcd.commit(Transaction([], [Put(KEYS.map, MAP_OF_LEVEL_1)]))
    await refuse_older_daemons(fake_etcd, KEYS)


async def test_an_older_mount_is_named_while_it_holds_a_disk(fake_etcd):
    await put(fake_etcd, KEYS.holder(1), HolderRecord(1, "of 64228979", "id", features="scale"))
    await put(fake_etcd, KEYS.holder(2), HolderRecord(1, "detached"))
    await put(fake_etcd, KEYS.opener(2), OpenerRecord("reader"))
    await refuse_older_mounts(fake_etcd, KEYS)
    await put(fake_etcd, KEYS.holder(3), HolderRecord(1, "h:1:/mnt", "id"))
    with pytest.raises(UsageError, match=r"\(h:1:/mnt\)"):
        await refuse_older_mounts(fake_etcd, KEYS)
