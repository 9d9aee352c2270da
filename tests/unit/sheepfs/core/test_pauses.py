"""When pauses count as recurring, and which node is blamed for them."""

import json

import pytest

from sheepfs.core.clustermap import ClusterMap, Node, NodeState
from sheepfs.core.node_status import NodeReport
from sheepfs.core.pauses import WINDOW_S, PauseLog, Pauses
from sheepfs.core.pausing_nodes import find_pausing

NONE, SOME, MANY = Pauses(), Pauses(5, 10.0, True, 9.0), Pauses(30, 60.0, True, 9.0)


def logged(pause_s, every_s, times):
    log = PauseLog()
    for number in range(times):
        log.add(pause_s, number * every_s)
    return log, (times - 1) * every_s


@pytest.mark.parametrize(
    ("pause_s", "every_s", "times", "recur"),
    [
        (2, 8, 3, True),
        (0.4, 2, 13, True),
        (3, 120, 3, True),
        (4, 8, 2, False),
        (0.4, 60, 99, False),
    ],
)
def test_pauses_recur_if_they_are_several_and_add_up(pause_s, every_s, times, recur):
    log, now = logged(pause_s, every_s, times)
    assert log.summary(now).recur == log.summary(now + every_s).recur == recur


def test_pauses_end_when_the_next_is_long_overdue():
    log, now = logged(2, 8, 10)
    assert log.summary(now + 20) == Pauses(10, 20.0, True, 0.0)
    assert not log.summary(now + 31).recur
    assert log.summary(now + WINDOW_S + 1) == NONE


def test_pauses_near_the_limit_do_not_come_and_go():
    log, now = logged(0.6, 30, 10)
    for number in range(1, 30):
        log.add(0.4, now + 30 * number)
        assert log.summary(now + 30 * number).recur


def judge(zones, fields, hard_disks=()):
    """Return node -> its grade. `zones`: a letter for each node; `fields`: of a node's report."""
    nodes = {
        n: Node(
            n,
            NodeState.ACTIVE,
            f"h:{n}",
            n,
            zone,
            1.0,
            device_class="hdd" if n in hard_disks else "ssd",
        )
        for n, zone in enumerate(zones, 1)
    }
    sent = {n: NodeReport(node=n, pinged=[*nodes.keys() - {n}], **fields(n)) for n in nodes}
    reports = {n: NodeReport.decode(json.loads(json.dumps(r.encode()))) for n, r in sent.items()}
    return {
        each.node: "severe" if each.is_severe else "outlier" if each.is_outlier else "alike"
        for each in find_pausing(ClusterMap(1, "c" * 32, nodes), reports)
    }


@pytest.mark.parametrize(
    ("drives", "hard_disks", "grades"),
    [
        ([SOME, NONE, NONE], (), {1: "outlier"}),
        ([MANY, NONE, NONE], (), {1: "severe"}),
        ([MANY, MANY, NONE], (), {1: "outlier", 2: "outlier"}),
        ([MANY, MANY, MANY], (), {1: "alike", 2: "alike", 3: "alike"}),
        ([MANY, MANY, NONE], (1, 2), {1: "alike", 2: "alike"}),
        ([MANY, NONE, NONE], (1,), {1: "alike"}),
        pytest.param([MANY, None, None], (), {1: "alike"}, id="older peers"),
    ],
)
def test_a_drive_is_compared_with_others_of_its_class(drives, hard_disks, grades):
    assert judge("abc", lambda n: {"drive_pauses": drives[n - 1]}, hard_disks) == grades


@pytest.mark.parametrize(
    ("zones", "grades"),
    [
        ("abc", {1: "severe"}),
        ("aaabc", {1: "severe", 2: "severe", 3: "severe"}),
        ("ab", {1: "alike", 2: "alike"}),
    ],
)
def test_a_host_whose_port_flaps_gets_no_other_blamed(zones, grades):
    def fields(witness):
        is_inside = zones[witness - 1] == "a"
        return {"silences": {n: MANY for n, z in enumerate(zones, 1) if (z == "a") != is_inside}}

    assert judge(zones, fields) == grades


@pytest.mark.parametrize(("loaded", "grade"), [({1}, "alike"), ({1, 4, 6}, "severe")])
def test_a_loaded_drive_is_not_compared_with_idle_ones(loaded, grade):
    def fields(n):
        return {"drive_pauses": MANY if n == 1 else NONE, "work_per_s": 900 * (n in loaded)}

    assert judge("aabbcc", fields) == {1: grade}
