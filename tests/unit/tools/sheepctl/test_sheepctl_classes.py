"""`sheepctl node class` and `cluster hot-class`, and what classes change in other commands."""

from dataclasses import replace

import pytest
import trio

from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.session import Session
from sheepfs.admin.nodes import nodes as api_nodes
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.features import FEATURES
from sheepfs.core.geometry import make_layer
from sheepfs.core.records import AliveRecord, NodeWish


def put_map(sheepctl, hot="", **changes):
    """Zones z1 to z3 have an SSD (1 to 3), z1 to z4 a hard disk (4 to 7); `changes`: of node 3."""
    nodes = {
        n: Node(
            *(n, NodeState.ACTIVE, f"h{n}:1", n, f"z{n if n < 4 else n - 3}", 9.0),
            device_class="ssd" if n < 4 else "hdd",
            features=FEATURES,
            features_of=n,
        )
        for n in range(1, 8)
    }
    nodes[3] = replace(nodes[3], **changes)
    pools = {3: (PlacementGroup(3, (1, 2, 3)), PlacementGroup(3, (1, 2, 6)))}
    found = ClusterMap(3, CLUSTER, nodes, pools, class_rules={"hot": hot} if hot else {})
    sheepctl.put(KEYS.map, found.encoded)


def stored(sheepctl, key):
    found = trio.run(FakeEtcd(sheepctl.server).get, key)
    return found and found.value


@pytest.fixture(autouse=True)
def status(monkeypatch, sheepctl):
    """What every node answers."""
    answer = {"total": 1000, "free": 900, "used": 100}

    async def statuses(_, found):
        return dict.fromkeys(found.nodes, answer)

    monkeypatch.setattr(Session, "statuses", statuses)
    put_map(sheepctl)
    return answer


def test_a_class_is_shown_set_and_given_back(sheepctl):
    assert [row["device_class"] for row in sheepctl.good("node list --json").json[2:4]] == [
        "ssd",
        "hdd",
    ]
    head, _, first, *_ = (line.split() for line in sheepctl.good("node list").out.splitlines())
    assert first[head.index("CLASS")] == "ssd"
    assert "node 7 is ssd" in sheepctl.good("node class 7 ssd").out
    assert NodeWish.decode(stored(sheepctl, KEYS.wish(7))).device_class == "ssd"
    assert "(set)" in sheepctl.good("node info 7").out
    sheepctl.put(KEYS.alive_node(7), AliveRecord(7, 7, "h7:1", "z4", 9.0, "hdd").encode())
    told = sheepctl.good("node class 7 auto --json").json
    assert told == {"node": 7, "device_class": "hdd", "auto": True}
    assert stored(sheepctl, KEYS.wish(7)) is None
    assert "there is no node 9" in sheepctl.bad(2, "node class 9 ssd")


def test_the_list_has_no_class_column_while_all_nodes_are_of_one_class(sheepctl):
    found = ClusterMap.decode(stored(sheepctl, KEYS.map))
    nodes = {n: replace(node, device_class="hdd") for n, node in found.nodes.items()}
    sheepctl.put(KEYS.map, replace(found, nodes=nodes).encoded)
    head = sheepctl.good("node list").out.splitlines()[0].split()
    assert head == ["NODE", "STATE", "ADDRESS", "ZONE", "OBJECTS", "USED", "FREE", "JOINING"]


def test_the_hot_class_is_shown_set_and_ended(sheepctl):
    assert "the hot class is any" in sheepctl.good("cluster hot-class").out
    assert "1 groups have a copy on another class" in sheepctl.good("cluster hot-class ssd").out
    told = sheepctl.good("cluster hot-class --json").json
    assert told == {"device_class": "ssd", "nodes": [1, 2, 3], "groups_outside": 1, "problems": []}
    put_map(sheepctl, "ssd", features="")
    assert "the hot class is any" in sheepctl.good("cluster hot-class any").out


def test_a_class_that_is_too_small_for_a_pool_in_use_is_refused(sheepctl, status):
    status["used"] = 700
    assert "would move to ssd nodes" in sheepctl.bad(1, "cluster hot-class ssd")
    status["used"] = 100
    sheepctl.put(KEYS.layer(make_layer(2, 2, 4)), b"")
    assert "4 copies needs 1 more ssd node" in sheepctl.bad(1, "cluster hot-class ssd")
    assert stored(sheepctl, KEYS.setting("classes")) is None
    sheepctl.good("node class 7 ssd")
    sheepctl.good("cluster hot-class ssd")


def test_older_daemons_are_named(sheepctl):
    sheepctl.put(KEYS.alive_node(8), AliveRecord(8, 8, "h8:1", "z8", 9.0).encode())
    refusal = sheepctl.bad(1, "cluster hot-class hdd")
    assert "older than release 0.3 (node 8)" in refusal
    put_map(sheepctl, state=NodeState.DOWN)
    new = AliveRecord(8, 9, "h8:1", "z8", 9.0, features=FEATURES)
    sheepctl.put(KEYS.alive_node(8), new.encode())
    sheepctl.good("cluster hot-class hdd")


@pytest.mark.parametrize(
    "line", ["node class 3 hdd", "node drain 3", "node remove 3 --drain", "node weight 3 0"]
)
def test_the_hot_class_is_not_made_too_small(sheepctl, line):
    sheepctl.good("cluster hot-class ssd")
    put_map(sheepctl, "ssd")
    assert "needs 1 more ssd node" in sheepctl.bad(1, line)
    assert stored(sheepctl, KEYS.wish(3)) is None
    sheepctl.good("node drain 6")


def test_a_dead_node_of_the_class_may_go_and_others_stand_in(sheepctl, monkeypatch):
    monkeypatch.setattr(api_nodes, "LEADER_ACTS_S", 0.01)
    put_map(sheepctl, "ssd", state=NodeState.DOWN)
    assert "another class stand in" in sheepctl("node remove 3").err
    assert NodeWish.decode(stored(sheepctl, KEYS.wish(3))).removed
    shown = sheepctl("cluster status").out
    assert "another class stand in" in shown
    assert "ssd, with" in shown
