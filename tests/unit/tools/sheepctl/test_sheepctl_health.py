"""The verdict of `sheepctl cluster status`."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

from sheepfs.admin.health.checks.verdict import Health, assess
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup, Sickness
from sheepfs.metadata.etcd_identity import EtcdMember

GROUPS = 4


def cluster(
    *states: NodeState, sync: tuple[int, ...] = (1, 2, 3), joining: tuple[int, ...] = ()
) -> ClusterMap:
    nodes = {
        number: Node(number, state, f"10.0.0.{number}:7000", number, f"z{number}", 1.0)
        for number, state in enumerate(states, 1)
    }
    return ClusterMap(7, "ab" * 16, nodes, {3: (PlacementGroup(7, sync, joining),) * GROUPS})


def answer(**fields: Any) -> dict[str, Any]:
    return {"total": 100, "free": 60, "corrupt_blocks": 0, "repaired_blocks": 0, **fields}


ACTIVE = NodeState.ACTIVE
THREE = (ACTIVE, ACTIVE, ACTIVE)


def test_all_nodes_up_and_all_groups_whole_is_ok() -> None:
    health = assess(cluster(*THREE), {n: answer() for n in (1, 2, 3)})
    assert (health.verdict, health.reasons) == ("ok", ())
    assert (health.total_bytes, health.free_bytes) == (300, 180)


def test_nodes_that_share_a_file_system_count_it_once():
    statuses = {1: answer(file_system="a"), 2: answer(file_system="a"), 3: answer(file_system="b")}
    health = assess(cluster(*THREE), statuses)
    assert (health.total_bytes, health.free_bytes, health.hot_free_bytes) == (200, 120, 120)
    assert health.pools[0].writable == 30
    assert assess(cluster(*THREE), statuses | {2: "down"}).total_bytes == 200


def test_a_node_that_is_down_is_named_and_writes_go_on() -> None:
    health = assess(
        cluster(ACTIVE, ACTIVE, NodeState.DOWN, sync=(1, 2)), {1: answer(), 2: answer(), 3: "no"}
    )
    assert health.verdict == "degraded"
    assert any("node 3" in reason and "down" in reason for reason in health.reasons)
    assert health.pools[0].degraded == GROUPS


def test_it_says_what_to_do_about_nodes_that_are_away() -> None:
    health = assess(
        cluster(ACTIVE, NodeState.DOWN, NodeState.DOWN),
        {1: answer(), 2: "attempts to connect failed", 3: "no answer within 3 s"},
    )
    assert [advice.partition(";")[0] for advice in health.advice] == [
        "start node 2 again",
        "see whether the host of node 3 runs, and can be reached",
    ]
    assert assess(cluster(*THREE), {n: answer() for n in (1, 2, 3)}).advice == ()


def test_it_says_how_long_a_node_is_waited_for() -> None:
    found = cluster(ACTIVE, ACTIVE, NodeState.DOWN, sync=(1, 2))
    leader = answer(given_up_in_s={"3": 480.0})
    assert any(
        "is down; it is expected back within 8 min" in reason
        for reason in assess(found, {1: leader, 2: answer(), 3: "refused"}).reasons
    )
    leader = answer(given_up_in_s={"3": 0.0})
    assert not any(
        "expected" in reason
        for reason in assess(found, {1: leader, 2: answer(), 3: "refused"}).reasons
    )


def test_a_node_that_is_out_because_its_disk_hangs_says_so() -> None:
    health = assess(
        cluster(ACTIVE, ACTIVE, NodeState.DOWN, sync=(1, 2)),
        {1: answer(disk_hangs_s=0.0), 2: answer(), 3: answer(disk_hangs_s=31.0)},
    )
    assert "node 3 at 10.0.0.3:7000 is down: its drive hangs, for 31 s now" in health.reasons


def test_a_conversion_is_a_reason_only_while_it_does_not_get_on() -> None:
    told = [answer(conversion={"files_left": 9, "problem": each}) for each in ("", "full", "")]
    (reason,) = assess(cluster(*THREE), dict(enumerate(told, 1))).reasons
    assert reason == "node 2 cannot convert its object files: full"


def test_a_disk_that_fails_to_read_again_and_again_is_to_be_replaced() -> None:
    answers = {1: answer(unreadable_blocks=1), 2: answer(unreadable_blocks=16), 3: answer()}
    (reason,) = assess(cluster(*THREE), answers).reasons
    assert reason.startswith("the drive of node 2 could not read blocks 16 times")


def test_a_node_that_is_down_and_hangs_is_told_from_one_that_has_ended() -> None:
    states = (ACTIVE, NodeState.DOWN, NodeState.DOWN)
    health = assess(
        cluster(*states, sync=(1,)),
        {1: answer(), 2: "Connection refused", 3: "no answer within 4 s"},
    )
    assert "node 2 at 10.0.0.2:7000 is down" in health.reasons
    silent = "node 3 at 10.0.0.3:7000 is down, and silent: it hangs, or it cannot be reached"
    assert silent in health.reasons


def test_too_few_copies_for_writes_is_down_and_comes_first() -> None:
    health = assess(
        cluster(ACTIVE, NodeState.DOWN, NodeState.DOWN, sync=(1,)),
        {1: answer(), 2: "refused", 3: "refused"},
    )
    assert health.verdict == "down"
    assert "take no writes" in health.reasons[0]


def test_groups_whose_members_all_vanished_at_once_are_not_whole() -> None:
    dead = (NodeState.DOWN,) * 3
    health = assess(cluster(*dead, ACTIVE), {1: "no", 2: "no", 3: "no", 4: answer()})
    assert health.verdict == "down"
    assert "take no writes" in health.reasons[0]
    assert (health.pools[0].whole, health.pools[0].stopped) == (0, GROUPS)


def test_no_node_and_no_answering_node_are_down() -> None:
    assert assess(ClusterMap(0, "ab" * 16), {}).verdict == "down"
    assert assess(cluster(*THREE), {n: "refused" for n in (1, 2, 3)}).verdict == "down"


def test_fewer_nodes_than_copies_is_degraded() -> None:
    health = assess(cluster(ACTIVE, ACTIVE, sync=(1, 2)), {1: answer(), 2: answer()})
    assert health.verdict == "degraded"
    assert any("add nodes" in reason for reason in health.reasons)


def test_catching_up_full_disks_stalls_and_corruption_are_reasons() -> None:
    health = assess(
        cluster(*THREE, sync=(1, 2), joining=(3,)),
        {1: answer(free=5), 2: answer(stalled=["vm1.raw: waits for node 3"]), 3: answer()},
    )
    text = "; ".join(health.reasons)
    for part in ("groups of the pool of 3 copies are resyncing", "nearly full", "vm1.raw"):
        assert part in text
    corrupt = assess(
        cluster(*THREE), {1: answer(corrupt_blocks=2, repaired_blocks=1), 2: answer(), 3: answer()}
    )
    assert "1 corrupt blocks" in corrupt.reasons[0]


def test_a_full_node_is_named_and_what_can_still_be_written() -> None:
    four = (*THREE, ACTIVE)
    statuses = {n: answer() for n in (1, 2, 3, 4)}
    statuses[2] = answer(free=0)
    health = assess(cluster(*four), statuses)
    assert (
        "node 2 is full, writes that need room on it fail (0 % free); groups move"
        in (health.reasons[0])
    )
    assert health.pools[0].writable == 0
    assert assess(cluster(*four), {**statuses, 2: answer(free=10)}).pools[0].writable == 10
    # All groups are on all nodes already.
    assert "add drives" in assess(cluster(*THREE), statuses).reasons[0]


def test_what_was_corrupt_and_is_repaired_is_no_reason() -> None:
    repaired = answer(corrupt_blocks=2, repaired_blocks=2)
    health = assess(cluster(*THREE), {1: repaired, 2: answer(), 3: answer()})
    assert (health.verdict, health.repaired_blocks) == ("ok", 2)


def test_what_scrubbing_could_not_repair_is_a_reason() -> None:
    scrubbed = answer(scrub={"unrepairable": 2})
    health = assess(cluster(*THREE), {1: scrubbed, 2: answer(), 3: scrubbed})
    assert health.verdict == "degraded"
    assert health.reasons[0].startswith("4 ")
    assert "sheepctl scrub status" in health.reasons[0]


def test_a_certificate_that_ends_soon_is_named() -> None:
    until = 1_800_000_000.0
    health = assess(
        cluster(*THREE),
        {n: answer(certificates={"node host1": until} if n < 3 else {}) for n in (1, 2, 3)},
    )
    assert [reason for reason in health.reasons if "node host1 expires on 2027-01-" in reason]
    assert len(health.reasons) == 1


def test_an_authority_is_replaced_before_it_ends() -> None:
    year_s = 365 * 86400.0
    until = [time.time() + years * year_s for years in (9, 0.4)]
    answers = {
        1: answer(authority_until=until[0]),
        2: answer(authority_until=until[1]),
        3: answer(),
    }
    (reason,) = assess(cluster(*THREE), answers).reasons
    assert "identity rotate --begin" in reason
    del answers[2]["authority_until"]
    assert assess(cluster(*THREE), answers).verdict == "ok"


def test_it_reminds_of_an_authority_that_has_yet_to_take_over() -> None:
    health = assess(cluster(*THREE), {n: answer(rotation="trust") for n in (1, 2, 3)})
    assert health.verdict == "ok"
    (advice,) = health.advice
    assert "identity rotate" in advice


def test_etcd_that_stands_still_with_the_next_failure_is_told() -> None:
    def told(*members: EtcdMember) -> str:
        return " ".join(assess(cluster(*THREE), {n: answer() for n in (1, 2, 3)}, members).reasons)

    one, two, three = (EtcdMember(f"host{n}", (f"10.0.0.{n}",), True) for n in (1, 2, 3))
    assert told(one) == told(one, two, three) == ""
    dead = two._replace(answers=False)
    assert "etcd on host2 does not answer; 2 of 3 members are left" in told(one, dead, three)
    assert told(one, dead._replace(is_asked=False), three) == "", "no endpoint leads to it"
    assert "2 members, and stops if either fails" in told(one, three)


def test_etcd_is_named_before_it_is_full_and_when_it_is() -> None:
    def told(**fields: Any) -> str:
        member = EtcdMember("host1", ("10.0.0.1",), True, **fields)
        return " ".join(assess(cluster(*THREE), {n: answer() for n in (1, 2, 3)}, [member]).reasons)

    assert (
        told() == told(size_bytes=80, quota_bytes=100) == told(size_bytes=9, quota_bytes=-1) == ""
    )
    nearly = told(size_bytes=81, quota_bytes=100)
    assert "etcd on host1 is nearly full" in nearly
    full = told(size_bytes=101, quota_bytes=100, alarms=("NOSPACE",))
    assert "etcd is out of space" in full
    assert "nearly" not in full
    assert all("sheepctl metadata compact" in text for text in (nearly, full))
    assert "etcd on host1 has the alarm CORRUPT" in told(alarms=("CORRUPT",))
    assert "LimitNOFILE" in told(open_files=1000, most_files=1024)


def test_a_node_is_named_before_it_is_out_of_inodes_or_descriptors() -> None:
    def told(**fields: Any) -> str:
        return " ".join(
            assess(cluster(*THREE), {1: answer(), 2: answer(**fields), 3: answer()}).reasons
        )

    assert told(inodes={"total": 100, "free": 15}, descriptors={"open": 82, "limit": 100}) == ""
    assert "node 2 has few inodes" in told(inodes={"total": 100, "free": 14})
    assert "few inodes" in told(total=4 << 30, free=400 << 20, inodes={"total": 120, "free": 100})
    assert "node 2 has no inodes" in told(inodes={"total": 100, "free": 0})
    assert "node 2 is running out of file descriptors" in told(
        descriptors={"open": 91, "limit": 100}
    )


def in_zones(zones: str, copies: int) -> Health:
    """Return the health of one node for each letter; the first `copies` of them hold all groups."""
    nodes = {n: Node(n, ACTIVE, f"10.0.0.{n}:7000", n, z, 1.0) for n, z in enumerate(zones, 1)}
    pools = {copies: (PlacementGroup(7, tuple(range(1, copies + 1)), ()),) * GROUPS}
    return assess(ClusterMap(7, "ab" * 16, nodes, pools), {n: answer() for n in nodes})


def test_a_zone_without_which_writes_stop_is_named() -> None:
    (reason,) = in_zones("aab", 3).reasons
    assert reason.startswith("losing zone a would stop writes")
    for zones, copies in (("abc", 3), ("aba", 2), ("aabb", 4), ("aabbc", 5), ("ab", 1)):
        health = in_zones(zones, copies)
        assert (health.verdict, health.advice) == ("ok", ())


def test_a_cluster_on_one_machine_is_ok_and_gets_advice() -> None:
    health = in_zones("aaa", 3)
    assert (health.verdict, health.reasons) == ("ok", ())
    assert "all nodes are in zone a" in health.advice[0]


def test_a_sick_node_is_named_with_the_cause_and_the_consequence() -> None:
    sick = {3: Sickness(3, "its disk or its link is slow")}
    statuses = {n: answer() for n in (1, 2, 3)}
    out = replace(cluster(ACTIVE, ACTIVE, NodeState.DOWN, sync=(1, 2)), sick=sick)
    health = assess(out, statuses)
    assert "node 3 at 10.0.0.3:7000 is taken out: its disk or its link is slow" in health.reasons
    assert "returns by itself" in health.advice[0]
    needed = assess(replace(cluster(*THREE), sick=sick), statuses)
    assert needed.verdict == "degraded"
    assert "stays in" in needed.reasons[0]
    ended = assess(out, statuses | {3: "attempts to connect failed"})
    assert "node 3 at 10.0.0.3:7000 is down" in ended.reasons


def test_trouble_for_which_nobody_is_taken_out_is_not_ok() -> None:
    leader = answer(complaints=["node 2 cannot reach node 3"])
    health = assess(cluster(*THREE), {1: leader, 2: answer(), 3: answer()})
    assert (health.verdict, health.reasons) == ("degraded", ("node 2 cannot reach node 3",))
