"""What etcd needs from its hosts, in health and before a stop."""

import pytest
import trio

from sheepfs.admin.health.checks.etcd_hosts import check_etcd_hosts
from sheepfs.admin.health.checks.facts import Facts
from sheepfs.admin.nodes.etcd_health import stop_obstacles
from sheepfs.admin.nodes.host_states import Host
from sheepfs.core.clustermap import ClusterMap
from sheepfs.core.node_status import NodeReport
from sheepfs.metadata.etcd_identity import EtcdMember
from storaged.leader.etcd_syncs import READ_EVERY_S, READINGS, EtcdSyncs

MIB, GIB = 1 << 20, 1 << 30


def member(n, **fields):
    return EtcdMember(f"host{n}", (f"10.0.0.{n}",), True)._replace(**fields)


def report(n, free=10 * GIB, total=20 * GIB, **fields):
    where = {"host": f"host{n}.example.org", "address": f"10.1.0.{n}:7000"}
    return NodeReport(**where, system_total=total, system_free=free, **fields)


def names(members, *reports):
    facts = Facts(ClusterMap(1, "c" * 32), dict(enumerate(reports, 1)), members)
    return [each.name for each in check_etcd_hosts(facts)]


@pytest.mark.parametrize(
    ("free", "total", "is_low"),
    [
        (700 * MIB, GIB, False),
        (200 * MIB, GIB, True),
        (GIB, 50 * GIB, True),
        (9 * GIB, 999 * GIB, False),
    ],
)
def test_only_the_room_on_a_members_host_counts_even_after_its_crash(free, total, is_low):
    found = names([member(1, answers=False)], report(1, free, total), report(2, 0))
    assert found == ["etcd-host-full host1"] * is_low


@pytest.mark.parametrize(
    ("before", "now", "is_slow"),
    [
        pytest.param(None, (50, 20), False, id="may be long ago"),
        pytest.param((1, 1), (10, 7), False, id="a few"),
        pytest.param((9000, 9000), (9050, 9020), True, id="has become slow"),
        pytest.param((100, 0), (150, 50), False, id="has recovered"),
        pytest.param((9000, 9000), (50, 20), True, id="has restarted"),
    ],
)
def test_the_recent_syncs_decide(before, now, is_slow):
    leader = report(1, etcd_syncs={"10.0.0.1": before} if before else {})
    found = names([member(1, syncs=now[0], fast_syncs=now[1])], leader)
    assert found == ["etcd-slow host1"] * is_slow


async def test_the_leader_remembers_the_syncs_of_some_minutes_ago(autojump_clock):
    async def members():
        return [member(1, syncs=round(trio.current_time() / READ_EVERY_S)), member(2)]

    syncs = EtcdSyncs(members, lambda: True)
    with trio.move_on_after((READINGS + 2.5) * READ_EVERY_S):
        await syncs.run()
    assert syncs.earlier() == {"10.0.0.1": (3, 0)}


@pytest.mark.parametrize(
    ("states", "may_stop"),
    [
        ("ok ok ok", True),
        ("full ok ok", True),
        ("ok full ok", False),
        ("ok slow ok", False),
        ("full full full", False),
        ("slow slow slow", True),
        ("ok full ok ok ok", True),
        ("ok full slow ok ok", False),
    ],
)
def test_the_first_host_may_not_leave_the_majority_to_a_weak_member(states, may_stop):
    hosts = dict(enumerate(states.split(), 1))
    members = [member(n, syncs=50 * (state == "slow")) for n, state in hosts.items()]
    reports = {n: report(n, MIB if state == "full" else GIB) for n, state in hosts.items()}
    reports[9] = report(9, etcd_syncs={each.hosts[0]: (0, 0) for each in members})
    assert (not stop_obstacles(members, reports, Host("host1", "10.1.0.1"))) == may_stop
