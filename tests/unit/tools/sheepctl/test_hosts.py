"""`sheepctl host`: what belongs to one host, and whether it may stop."""

from __future__ import annotations

import pytest

from sheepfs.admin.base.session import Answers
from sheepfs.admin.nodes.host_states import Host, etcd_without, hosts_of, metadata_hosts
from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.metadata.etcd_identity import EtcdMember

MEMBERS = [EtcdMember(f"host{n}", (f"10.0.0.{n}", "127.0.0.1"), n != 3) for n in (1, 2, 3)]


def test_nodes_etcd_and_open_disks_are_put_together() -> None:
    addresses = ["tls://10.0.0.1:7000", "tls://10.0.0.1:7001", "10.0.0.2:7000", "[fd00::4]:7000"]
    nodes = {
        number: Node(number, NodeState.ACTIVE, address, 1, f"zone{number}", 1.0)
        for number, address in enumerate(addresses, 1)
    }
    statuses: Answers = {1: {"host": "host1"}, 2: {"host": "host1"}, 3: "no answer", 4: {}}
    used = {"host1": ["b.raw", "a.raw"], "host9": ["c.raw"]}
    assert hosts_of(ClusterMap(1, "c" * 32, nodes, {}), statuses, MEMBERS, used) == [
        Host("host1", "10.0.0.1", (1, 2), True, ("a.raw", "b.raw")),
        Host("host3", "10.0.0.3", (), True),
        Host("host9", "", (), False, ("c.raw",)),
        Host("zone3", "10.0.0.2", (3,), True),
        Host("zone4", "fd00::4", (4,)),
    ]


@pytest.mark.parametrize(("host", "is_fine"), [(1, False), (2, False), (3, True), (4, True)])
def test_more_than_half_of_etcd_must_be_left(host: int, is_fine: bool) -> None:
    problem = etcd_without(MEMBERS, Host(f"host{host}", f"10.0.0.{host}"))
    assert problem == "" if is_fine else "1 of 3 members, and needs 2" in problem


def test_programs_look_for_metadata_where_it_went() -> None:
    three = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
    assert metadata_hosts(three, MEMBERS) is three
    assert metadata_hosts(three, MEMBERS[:1]) is three, "two have yet to join"
    new = EtcdMember("host5", ("10.0.0.5",), True)
    assert metadata_hosts(three, MEMBERS[1:]) is three, "the first is being replaced"
    assert metadata_hosts(three, [*MEMBERS[1:], new]) == ["10.0.0.2", "10.0.0.3", "10.0.0.5"]
    four = metadata_hosts(three, [*MEMBERS, new])
    assert four == [*three, "10.0.0.5"], "the first has an heir, and is about to leave"
    assert metadata_hosts(four, [*MEMBERS[1:], new]) == ["10.0.0.2", "10.0.0.3", "10.0.0.5"]


def test_a_host_with_one_address_for_data_and_another_for_etcd_is_one_host() -> None:
    nodes = {1: Node(1, NodeState.ACTIVE, "192.168.9.1:7000", 1, "host1", 1.0)}
    statuses: Answers = {1: {"host": "host1.example.org"}}
    (host, *others) = hosts_of(ClusterMap(1, "c" * 32, nodes, {}), statuses, MEMBERS, {})
    assert (host.nodes, host.keeps_metadata) == ((1,), True)
    assert len(others) == 2
    assert "1 of 3 members" in etcd_without(MEMBERS, host)
