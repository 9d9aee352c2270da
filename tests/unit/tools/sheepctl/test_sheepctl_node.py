"""`sheepctl node` and `cluster recover`: what they put into etcd, print, and refuse."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import CLUSTER, Bench
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.session import Answers, Session
from sheepfs.admin.nodes import nodes as api_nodes
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.records import NodeWish
from sheepfs.core.restore import Restore
from sheepfs.core.seen import HighestSeen
from sheepfs.metadata.etcd_identity import EtcdMember


@pytest.fixture(autouse=True)
def five_nodes(monkeypatch: pytest.MonkeyPatch, sheepctl: Bench) -> None:
    """Nobody listens at them; node 1 is down, and node 5 is empty."""
    monkeypatch.setattr(api_nodes, "LEADER_ACTS_S", 0.05)
    nodes = {
        n: Node(
            n, NodeState.DOWN if n == 1 else NodeState.ACTIVE, "127.0.0.1:1", n, f"z{n}", 9.0, 1e9
        )
        for n in range(1, 6)
    }
    groups = (PlacementGroup(3, (2, 3, 4)), PlacementGroup(3, (2, 3), (), (1,)))
    sheepctl.put(KEYS.map, ClusterMap(3, CLUSTER, nodes, {3: groups}).encoded)


def wish(sheepctl: Bench, node: int) -> NodeWish | None:
    found = trio.run(FakeEtcd(sheepctl.server).get, KEYS.wish(node))
    return None if found is None else NodeWish.decode(found.value)


def test_drain_is_kept_in_etcd_until_it_is_undone(sheepctl: Bench) -> None:
    out = sheepctl.good("node drain 2").out
    assert "node 2 is being drained: 2 groups are to move" in out
    out = sheepctl.good("node drain 5").out
    assert "node 5 is empty: sheepctl node remove 5" in out
    assert wish(sheepctl, 2) == NodeWish(2, draining=True)
    assert sheepctl.good("node drain 2 --undo --json").json == {
        "nodes": [{"node": 2, "draining": False, "groups_left": 2}],
        "problem": None,
    }
    assert wish(sheepctl, 2) is None


def test_drain_says_when_there_is_nowhere_to_go(sheepctl: Bench) -> None:
    done = sheepctl("node drain 3 4 5")
    assert done.code == 1
    assert "2 groups of 3 copies have nowhere to go" in done.out
    assert wish(sheepctl, 3) == NodeWish(3, draining=True)


def test_a_node_may_be_stopped_if_every_disk_works_on(
    sheepctl: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "no: without node 4" in sheepctl("node ok-to-stop 4").out, "nobody answers"

    async def statuses(_: Session, found: ClusterMap) -> Answers:
        return {node.id: {"incarnation": node.incarnation} for node in found.nodes.values()}

    monkeypatch.setattr(Session, "statuses", statuses)
    out = sheepctl.good("node ok-to-stop 4").out
    assert "yes: all disks work on without node 4" in out
    done = sheepctl("node ok-to-stop 2 --json")
    assert done.code == 1
    assert done.json == {"nodes": [2], "ok": False, "stopped": {"3": 1}, "single": 1}
    assert "2 groups of 3 copies take no writes" in sheepctl("node ok-to-stop 2 3").out
    sheepctl.server.members = [one._replace(alarms=("NOSPACE",)) for one in sheepctl.server.members]
    done = sheepctl("node ok-to-stop 4")
    assert done.code == 1
    assert "no: etcd is out of space" in done.out


def test_a_host_that_will_be_switched_off_is_waited_for(
    sheepctl: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def statuses(_: Session, found: ClusterMap) -> Answers:
        return {n: {"incarnation": node.incarnation} for n, node in found.nodes.items()} | silent

    silent: Answers = {}
    nodes = {
        n: Node(n, NodeState.ACTIVE, f"10.0.0.{n}:7000", 10 + n, f"host{n}", 9.0)
        for n in range(2, 6)
    }
    groups = (PlacementGroup(3, (2, 3, 4)), PlacementGroup(3, (2, 3)))
    sheepctl.put(KEYS.map, ClusterMap(3, CLUSTER, nodes, {3: groups}).encoded)
    monkeypatch.setattr(Session, "statuses", statuses)
    out = sheepctl.good("host maintenance host4").out
    assert "yes: all goes on without host4" in out
    assert "not copied elsewhere until it has been away for 2 h" in out
    assert wish(sheepctl, 4) == NodeWish(4, maintenance_s=7200.0, maintenance_of=14)
    assert "in maintenance, for 2 h at most" in sheepctl.good("host list").out
    done = sheepctl("host maintenance host3")
    assert (done.code, wish(sheepctl, 3)) == (1, None)
    assert "Nothing was changed" in done.out
    silent[3] = "no answer"
    done = sheepctl("host maintenance 10.0.0.3 --for 1d --json")
    assert done.code == 1, "one group would be left with one copy"
    assert (done.json["host"], done.json["maintenance_s"]) == ("host3", 86400.0)
    assert wish(sheepctl, 3) is not None, "it may be off already, and a part on its way"
    sheepctl.good("host maintenance host3 --end")
    assert wish(sheepctl, 3) is None
    for bad in ("0", "31d", "soon"):
        sheepctl.bad(2, f"host maintenance host4 --for {bad}")
    assert "there is no host host9" in sheepctl.bad(2, "host maintenance host9")


def test_weight_is_set_and_ends(sheepctl: Bench) -> None:
    sheepctl.good("node weight 2 120.5")
    sheepctl.good("node drain 2")
    assert wish(sheepctl, 2) == NodeWish(2, draining=True, weight=120.5)
    sheepctl.good("node drain 2 --undo")
    assert "by the size of its drive" in sheepctl.good("node weight 2 auto").out
    assert wish(sheepctl, 2) is None
    for bad in ("-1", "nan", "inf", "much"):
        assert "weight" in sheepctl.bad(2, "node weight 2", "--", bad)


def test_a_node_that_is_needed_is_not_removed(sheepctl: Bench) -> None:
    assert "is up, and 2 groups are on it" in sheepctl.bad(1, "node remove 2")
    assert wish(sheepctl, 2) is None


def test_a_removal_is_wished_for_and_the_leader_waited_for(sheepctl: Bench) -> None:
    for node in (1, 5):
        assert "no leader has carried that out" in sheepctl.bad(1, f"node remove {node}")
        assert wish(sheepctl, node) == NodeWish(node, removed=True)
    without = ClusterMap(4, "ab" * 16, {2: Node(2, NodeState.ACTIVE, "h:1", 2, "z", 1.0)})
    sheepctl.put(KEYS.map, without.encoded)
    assert "was removed already" in sheepctl.bad(2, "node remove 1")


def test_what_is_no_node_is_refused(sheepctl: Bench) -> None:
    assert "there is no node 9; there are 1, 2, 3, 4, 5" in sheepctl.bad(2, "node drain 2 9")
    assert wish(sheepctl, 2) is None
    assert "sheepctl node list" in sheepctl.bad(2, "node info vm1")


def test_info_says_what_a_node_holds_and_why_it_cannot_go(sheepctl: Bench) -> None:
    sheepctl.good("node drain 2")
    told = sheepctl.good("node info 2 --json").json
    assert told["groups"] == {"sync": 2, "joining": 0, "away": 0, "waiting": 0}
    assert told["removable"] is False
    assert "empty it first" in told["why_not"]
    text = sheepctl.good("node info 1").out
    assert "1 expected back" in text
    assert "sheepctl node remove 1" in text
    assert "drained" in sheepctl.good("node info 2").out


def test_info_says_that_a_node_was_too_full(sheepctl: Bench) -> None:
    full = Node(2, NodeState.ACTIVE, "127.0.0.1:1", 2, "z", 9.0, share=0.7, is_full=True)
    sheepctl.put(KEYS.map, ClusterMap(4, CLUSTER, {2: full}).encoded)
    text = sheepctl.good("node info 2").out
    assert "70% of its weight counts" in text
    assert "writes go on without it" in text


def test_limits_for_nodes_that_come_and_go_are_shown_and_set(sheepctl: Bench) -> None:
    shown = {"returns": 3, "longest_s": 300.0, "disk_limit_s": 5.0, "slow_s": 0.05}
    assert sheepctl.good("node flapping --json").json == shown
    assert "more than 5 times" in sheepctl.good("node flapping --returns 5").out
    sheepctl.good("node flapping --longest 60")
    assert "no pending request for 30 s" in sheepctl.good("node flapping --disk 30").out
    assert "never taken out" in sheepctl.good("node flapping --slow 0").out
    assert "500 ms more" in sheepctl.good("node flapping --slow 500").out
    shown = {"returns": 5, "longest_s": 60.0, "disk_limit_s": 30.0, "slow_s": 0.5}
    assert sheepctl.good("node flapping --json").json == shown
    assert "--longest" in sheepctl.bad(2, "node flapping --longest 2d")
    assert "use 1 to" in sheepctl.bad(2, "node flapping --disk 0")


def test_quarantine_is_shown_and_set(sheepctl: Bench) -> None:
    assert sheepctl.good("node quarantine --json").json == {"keep_s": 3600.0, "objects": {}}
    out = sheepctl.good("node quarantine --keep 2d").out
    assert "no node that answers has anything" in out
    assert "for 2 d" in out
    assert sheepctl.good("node quarantine --json").json["keep_s"] == 2 * 86400
    assert "--keep" in sheepctl.bad(2, "node quarantine --keep soon")


def test_ids_are_listed_for_completion(sheepctl: Bench) -> None:
    assert sheepctl.good("node list --ids").out.split() == ["1", "2", "3", "4", "5"]


def test_recover_has_nothing_to_do_while_every_group_has_a_member_that_is_up(
    sheepctl: Bench,
) -> None:
    assert "nothing to give up" in sheepctl.good("cluster recover").out
    assert sheepctl.good("cluster recover --accept-loss --yes --json").json["done"] is False


def test_recover_warns_of_a_silent_node_after_a_recovery_of_the_metadata(sheepctl: Bench) -> None:
    found = ClusterMap.decode(trio.run(FakeEtcd(sheepctl.server).get, KEYS.map).value)
    sheepctl.put(KEYS.map, replace(found, restore=Restore(3, 0, HighestSeen())).encoded)
    said = sheepctl.good("cluster recover").out
    assert "node 1 may have the only current copies" in said
    assert "nothing to give up" not in said


def test_the_commands_show_wear_and_the_lack_of_room_below_etcd(sheepctl, monkeypatch):
    async def statuses(_, found):
        told = {"host": "full", "system_total": 1 << 30, "system_free": 0, "wear_percent": 93}
        return {n: {"incarnation": n} | (told if n == 3 else {}) for n in found.nodes}

    monkeypatch.setattr(Session, "statuses", statuses)
    listed = sheepctl.good("drive list").out
    assert all(text in listed for text in ("WEAR", "93%", "worn", "sheepctl drive replace 3"))
    sheepctl.server.members = [EtcdMember(name, (name,), True) for name in ("full", "b", "c")]
    sheepctl.good("node ok-to-stop 4")
    assert "no: full has no room below etcd" in sheepctl("host ok-to-stop b").out
    del sheepctl.server.members[2]
    assert sheepctl("node ok-to-stop 4 --json").json["ok"] is False
