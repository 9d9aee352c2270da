"""`sheepctl cold` and `vdi cold`, as far as etcd alone decides."""

import sys
from dataclasses import replace

import pytest
import trio

from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from sheepfs.admin.base.records import Protection
from sheepfs.admin.base.session import Session
from sheepfs.admin.cold import policies, progress
from sheepfs.admin.cold import pools as cold_pools
from sheepfs.admin.cold import survey as cold_survey
from sheepfs.admin.cold.protection import protection
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.cold_records import ColdPolicy, ColdPoolRecord
from sheepfs.core.features import FEATURES
from sheepfs.core.geometry import data_object
from sheepfs.core.records import AliveRecord, LayerRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.net.pack_usage import ObjectUse
from storaged.cold import group_pass


def map_of(zones, disks=1, features=FEATURES):
    nodes = {
        n: Node(n, NodeState.ACTIVE, "", n, f"z{n % zones}", 9.0, features=features, features_of=n)
        for n in range(1, zones * disks + 1)
    }
    return ClusterMap(3, CLUSTER, nodes, {3: (PlacementGroup(3, (1, 2, 3)),)})


def stored(sheepctl, key, kind):
    found = trio.run(FakeEtcd(sheepctl.server).get, key)
    return found and kind.decode(found.value)


@pytest.fixture(autouse=True)
def on_disk(monkeypatch, sheepctl):
    """The pools that the nodes have directories of. No daemon runs, and none is waited for."""
    pools = []

    async def nobody(*_, **__):
        return {}

    async def ask_for_pools(*_):
        return {1: pools}

    monkeypatch.setattr(Session, "refuse_restored", nobody)
    monkeypatch.setattr(cold_survey, "ask_running", nobody)
    monkeypatch.setattr(cold_pools, "ask_running", ask_for_pools)
    monkeypatch.setattr(cold_pools, "MAP_PATIENCE_S", 0)
    sheepctl.put(KEYS.map, map_of(3).encoded)
    return pools


@pytest.fixture
def vm1(sheepctl):
    """The id of a VDI in the pool `archive`."""
    sheepctl.put(KEYS.cold_pool(129), ColdPoolRecord(129, "1+2", "archive").encode())
    return sheepctl.good("vdi create vm1 1G --cold archive --json").json["id"]


@pytest.mark.parametrize(
    ("code", "line", "told"),
    [
        (1, "archive --code 4+2", "add 3 nodes"),
        (1, "archive --class hdd", "Now 0 hdd nodes"),
        (2, "archive --code 4", "a code is k+m"),
        (2, "archive --after 1d", "--default"),
        (2, "none", "pool name"),
    ],
)
def test_a_pool_that_cannot_be_is_refused(sheepctl, code, line, told):
    assert told in sheepctl.bad(code, f"cold create {line} --yes")
    assert sheepctl.good("cold list --json").json["pools"] == []


def test_an_older_daemon_prevents_a_pool(sheepctl):
    sheepctl.put(KEYS.alive_node(1), AliveRecord(1, 1, "h1:1", "z1", 9.0).encode())
    assert "older than" in sheepctl.bad(1, "cold create archive --yes")


def test_a_weak_pool_needs_consent(sheepctl, monkeypatch):
    done = sheepctl("cold create archive --code 2+1")
    assert done.code == 2
    for words in ("only 1 host", "no spare host", "add --yes"):
        assert words in done.err
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr("builtins.input", lambda _: "no")
    assert sheepctl("cold create archive --json").json["error"]["code"] == "failed"
    assert stored(sheepctl, KEYS.cold_pool(129), ColdPoolRecord) is None


@pytest.mark.parametrize(("zones", "code"), [(4, "1+2"), (5, "2+2"), (7, "4+2")])
def test_a_good_pool_needs_none_and_gets_an_unused_id(sheepctl, on_disk, zones, code):
    sheepctl.put(KEYS.map, map_of(zones).encoded)
    on_disk.append(131)
    assert "no leader" in sheepctl.bad(1, "cold create archive --default --after 2h")
    assert stored(sheepctl, KEYS.cold_pool(132), ColdPoolRecord).code == code
    assert "exists" in sheepctl.bad(1, "cold create archive")
    assert "into archive after 2 h" in sheepctl.good("cold default").out
    assert sheepctl.good("cold default none --json").json["default_pool"] is None


def test_a_disk_is_born_with_its_policy(sheepctl, vm1):
    keys = KEYS.vdi("vm1.raw"), KEYS.cold_policy(vm1)
    disk, policy = (trio.run(FakeEtcd(sheepctl.server).get, key) for key in keys)
    assert disk.create_revision == policy.create_revision
    sheepctl.good("vdi create vm1 1G --cold archive --exist-ok")
    sheepctl.good("vdi create vm2 1G --cold default")
    assert "is default" in sheepctl.bad(1, "vdi create vm2 1G --cold archive --exist-ok")


def test_a_policy_is_set_shown_and_given_up(sheepctl, vm1):
    assert "after 7 d" in sheepctl.good("vdi cold vm1 archive --after 7d").out
    sheepctl.good("vdi cold vm1 archive --now --no-wait")
    policy = stored(sheepctl, KEYS.cold_policy(vm1), ColdPolicy)
    assert (policy.pool, policy.after_s, policy.before > 0) == (129, 7 * 86400, True)
    assert sheepctl.good("vdi cold vm1 --json").json["pool"] == "archive"
    assert "use archive" in sheepctl.bad(1, "vdi cold vm1 archiv")
    assert "name a pool" in sheepctl.bad(2, "vdi cold vm1 none --now")
    assert "cold pool is archive" in sheepctl.bad(1, "vdi create vm1 1G --cold none --exist-ok")
    assert "never packed" in sheepctl.good("vdi cold vm1 none --no-wait").out
    assert "no policy" in sheepctl.good("vdi cold vm1 default").out


def test_a_vdi_needs_more_copies_than_the_pool_has_parity(sheepctl, vm1):
    assert "at least 3 copies" in sheepctl.bad(2, "vdi create vm2 1G --copies 2 --cold archive")
    assert sheepctl.good("vdi list --names").out == "vm1.raw\n"
    assert "vdi cold vm1.raw none" in sheepctl.bad(2, "vdi copies vm1 2")


def test_unpacking_is_refused_without_room(sheepctl, vm1, monkeypatch):
    async def survey(_, vdi):
        oid, pack = data_object(vdi.layer, 0), 129 << 56
        copies = {oid: [ObjectUse(oid, 1, 0, 1024, 0, {pack: 1024})]}
        return cold_survey.Survey(map_of(3), {vdi.layer}, copies, {pack: oid}, True)

    async def statuses(_, found):
        return {node: {"total": 100 << 20, "free": 16 << 20} for node in found.nodes}

    monkeypatch.setattr(policies, "take_survey", survey)
    monkeypatch.setattr(Session, "statuses", statuses)
    assert "would take 12 MiB" in sheepctl.bad(1, "vdi cold vm1 none")
    assert stored(sheepctl, KEYS.cold_policy(vm1), ColdPolicy).pool == 129


def test_a_policy_goes_with_the_last_layer_of_its_vdi(sheepctl, vm1):
    layers = Catalog(FakeEtcd(sheepctl.server), KEYS).layers
    (first,) = trio.run(layers.of_vdi, vm1)
    sheepctl.put(KEYS.layer(first + 1), LayerRecord(vm1, first).encode())
    trio.run(layers.forget, first)
    assert stored(sheepctl, KEYS.cold_policy(vm1), ColdPolicy)
    trio.run(layers.forget, first + 1)
    assert stored(sheepctl, KEYS.cold_policy(vm1), ColdPolicy) is None


def test_protection_counts_the_fullest_zones_and_only_nodes_that_are_up():
    found = map_of(3, disks=2)
    assert protection(found, range(1, 7), 4) == Protection(1, 2)
    found = replace(found, nodes={**found.nodes, 1: replace(found.nodes[1], state=NodeState.DOWN)})
    assert protection(found, range(1, 7), 4) == Protection(0, 1)
    assert protection(found, [1, 2, 3, 4, None], 4) == Protection(-1, -1)


def test_the_wait_expects_what_daemons_pack():
    assert progress.LEAST_BLOCKS == group_pass.LEAST_BLOCKS
