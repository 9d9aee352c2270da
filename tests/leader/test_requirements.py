"""A cluster requires a feature only when it needs it, and shuts nobody out by that."""

from dataclasses import replace

import pytest
import trio

from fakes.memory_etcd import FakeServer
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.errors import ProtocolError
from sheepfs.core.features import FEATURES, SCALE, UPGRADE
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import AliveRecord, HolderRecord, OpenerRecord
from sheepfs.metadata.claims import RETURNS_WITHIN_S
from storaged.leader import requirements
from storaged.leader.observation import EtcdState
from storaged.server import Server

KEYS = Keys("test")
NODE = Node(1, NodeState.ACTIVE, "a", 7, "z", 1.0, features=FEATURES, features_of=7)
ALIVE = AliveRecord(1, 7, "a", "z", 1.0, features=FEATURES)
SEEN = EtcdState(ClusterMap(4, "c", {1: NODE}), alive={1: ALIVE})
FORMAT_2 = (
    b'{"format":"2 (this cluster needs a newer version of sheepfs: upgrade this host)",'
    b'"epoch":1,"cluster":"c","nodes":[],"pools":{},"requires":["scale"]}'
)


@pytest.fixture
def needed(monkeypatch):
    monkeypatch.setattr(requirements, "NEEDS", [lambda seen: "growth"])


def switch(hosts=(), **holders):
    server = FakeServer()
    puts = [Put(KEYS.holders + name, record.encode()) for name, record in holders.items()]
    server.commit(Transaction([], puts))
    return requirements.Requirements(server.client(), KEYS, lambda: hosts)


async def test_a_small_cluster_stays_open():
    assert await switch().next_map(SEEN) is None


async def test_it_is_required_once(needed):
    ours, let_go = HolderRecord(1, "m", "id", features=SCALE), HolderRecord(1, "old")
    one = switch(a=ours, b=let_go, c=OpenerRecord("m"))
    following = await one.next_map(SEEN)
    assert following == replace(SEEN.map, epoch=5, requires={SCALE})
    assert await one.next_map(replace(SEEN, map=following)) is None
    assert requirements.able(following, {1: ALIVE, 2: replace(ALIVE, features="")}) == {1: ALIVE}


@pytest.mark.parametrize(
    ("seen", "others", "named"),
    [
        (replace(SEEN, alive={1: replace(ALIVE, features="packs")}), {}, "node 1"),
        (EtcdState(ClusterMap(4, "c", {1: replace(NODE, features_of=6)})), {}, "node 1"),
        (SEEN, {"hosts": ["10.0.0.9"]}, "a mount or service at 10.0.0.9"),
        (SEEN, {"cut_off": HolderRecord(1, "h:1:/mnt", "id")}, "the mount h:1:/mnt"),
    ],
)
async def test_an_older_program_is_waited_for_and_named(needed, seen, others, named):
    one = switch(**others)
    assert await one.next_map(seen) is None
    assert one.complaints[0].startswith(f"growth waits for the upgrade of {named}")


async def test_a_leader_that_has_just_started_waits_for_clients(needed):
    assert await switch(None).next_map(SEEN) is None


async def test_the_wait_for_clients_begins_when_the_map_names_the_leader(autojump_clock):
    server = Server("c", {}, dict)
    for is_up in False, True, False, True:
        server.note_membership(is_up=is_up)
        assert server.older_hosts() is None
        autojump_clock.jump(RETURNS_WITHIN_S)
        server.note_membership(is_up=is_up)
        assert server.older_hosts() == ([] if is_up else None)


async def test_it_goes_on_after_the_upgrade(needed, autojump_clock):
    one = switch(hosts := ["10.0.0.9"])
    assert await one.next_map(SEEN) is None
    hosts.clear()
    await trio.sleep(requirements.ASK_AGAIN_S)
    assert (await one.next_map(SEEN)).requires == {SCALE}


def test_the_bytes_of_format_2():
    cluster_map = ClusterMap(1, "c", requires=frozenset({SCALE}))
    assert (cluster_map.encoded, ClusterMap.decode(FORMAT_2)) == (FORMAT_2, cluster_map)
    with pytest.raises(ProtocolError, match=f"requires later: {UPGRADE}"):
        ClusterMap.decode(FORMAT_2.replace(b"scale", b"later"))
