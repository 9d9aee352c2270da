"""`sheepctl cluster groups` and `node rack`, and the advice about both."""

import pytest

from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.session import Session
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.features import FEATURES
from sheepfs.core.racks import RackRecord
from sheepfs.core.records import AliveRecord
from sheepfs.core.stripes import Code
from storaged.leader.decision import decide


def put_map(sheepctl, racks="------", groups=64, features=FEATURES, **more):
    """Six hosts with two nodes each."""
    alive = {n: AliveRecord(n, n, f"h{n}:1", f"h{n % 6}", 9.0, "", features) for n in range(1, 13)}
    named = {n: RackRecord(n, racks[n % 6].strip("-")) for n in alive}
    found = decide(ClusterMap(0, CLUSTER), alive, set(), [3], groups, (), 0.0, racks=named, **more)
    sheepctl.put(KEYS.map, found.encoded)


@pytest.fixture(autouse=True)
def nodes_answer(monkeypatch):
    async def statuses(_, found):
        return {n: {"total": 1000, "free": 900, "used": 100} for n in found.nodes}

    monkeypatch.setattr(Session, "statuses", statuses)


def test_groups_are_shown_and_asked_for(sheepctl):
    put_map(sheepctl)
    assert "a split is due" in sheepctl.good("cluster groups").out
    pool = {
        "copies": 3,
        "groups": 64,
        "per_node": 16.0,
        "advised": 128,
        "target": 64,
        "device_class": "any",
    }
    told = sheepctl.good("cluster groups --auto off --json").json
    assert told == {"auto": False, "pools": [pool]}
    assert sheepctl.good("cluster groups 200 --json").json["pools"][0]["target"] == 256
    assert "never merge" in sheepctl.bad(2, "cluster groups 32")
    assert "ask for fewer" in sheepctl.bad(2, "cluster groups 65536")
    assert "at most 65536" in sheepctl.bad(2, "cluster groups 65537")
    assert "no disk with 2 copies" in sheepctl.bad(2, "cluster groups 128 --copies 2")


def test_a_rack_is_set_for_a_whole_host_and_shown(sheepctl):
    put_map(sheepctl, "aabbcc")
    assert "RACK" in sheepctl.good("node list").out
    assert sheepctl.good("node list --json").json[1]["rack"] == "b"
    told = sheepctl.good("node rack 1 r1 --json").json
    assert told == {"nodes": [{"node": 1, "rack": "r1"}, {"node": 7, "rack": "r1"}]}
    assert "node 7 is in no rack" in sheepctl.good("node rack 1 auto").out
    assert "letters, digits" in sheepctl.bad(2, "node rack 1 a=b")
    sheepctl.put(KEYS.alive_node(1), AliveRecord(1, 1, "h1:1", "z1", 9.0).encode())
    assert "older than" in sheepctl.bad(1, "node rack 1 r1")


@pytest.mark.parametrize(
    ("layout", "advice"),
    [
        ({"groups": 16}, "sheepctl cluster groups 128 --copies 3"),
        ({"racks": "aaabbb"}, "losing one rack (a, b) would stop writes"),
        ({"racks": "aaabbc"}, "rack c will fill up first"),
        ({"racks": "abcde-"}, "no rack is known for h5"),
        ({"racks": "aabbcc", "cold_wanted": {129: Code(3, 1)}}, "3+1 needs hosts in 4 racks"),
    ],
)
def test_a_weak_layout_gets_advice(sheepctl, layout, advice):
    put_map(sheepctl, **layout)
    assert advice in sheepctl.good("cluster status --json").out
