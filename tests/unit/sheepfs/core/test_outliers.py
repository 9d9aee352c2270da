"""A node is an outlier only in comparison with its peers."""

from __future__ import annotations

import json
import random

import pytest

from sheepfs.core.clustermap import ClusterMap, Node, NodeState, Sickness
from sheepfs.core.errors import ProtocolError
from sheepfs.core.outliers import (
    Comparison,
    Observation,
    compare,
    hears_others,
    holds_up,
    is_saturated,
    probers,
)
from sheepfs.net.probes import PROBE_TIMEOUT_S

FAST = [0.002] * 8


def cluster(zones, down=(), sick=()):
    nodes = {
        n: Node(n, NodeState.DOWN if n in down else NodeState.ACTIVE, f"h{n}:1", n, zone, 1.0)
        for n, zone in enumerate(zones, 1)
    }
    return ClusterMap(1, "c", nodes, sick={n: Sickness(n, "slow") for n in sick})


@pytest.mark.parametrize(
    ("samples", "peers", "is_slow"),
    [
        ([0.3] * 8, [FAST, FAST], True),
        ([0.002, 0.2] * 4, [FAST, FAST], True),
        ([0.03] * 8, [FAST, FAST], False),
        ([*FAST[2:], 2.0, 2.0], [FAST, FAST], False),
        ([0.3] * 8, [FAST, [0.1] * 8], False),
        ([0.3] * 3, [FAST, FAST], False),
        ([0.3] * 8, [FAST, []], False),
        ([0.3] * 8, [], False),
    ],
)
def test_what_counts_as_slow(samples, peers, is_slow):
    assert compare(samples, peers).is_slow() is is_slow


def test_stalls_that_hit_all_nodes_alike_rarely_single_one_out():
    rng = random.Random(0)

    def draw():
        return [0.2 if rng.random() < 0.25 else 0.002 for _ in range(8)]

    assert sum(compare(draw(), [draw(), draw(), draw()]).is_slow() for _ in range(2000)) < 40


def test_probers_are_sound_nodes_of_other_zones():
    assert probers(cluster("aabbccd"), 1) == [3, 5, 7]
    assert probers(cluster("aabbccd"), 6) == [7, 1, 3]
    assert probers(cluster("aabbccd", down=[3], sick=[4]), 1) == [5, 7]


@pytest.mark.parametrize(
    ("zones", "expected"),
    [
        ("aaabc", [4, 5]),
        ("abbbbc", [2, 6]),
        ("aaabbb", [4, 2]),
        ("abbbb", [2, 3, 4]),
        ("aaa", [2, 3]),
        ("a", []),
    ],
)
def test_a_host_has_one_prober_unless_there_is_no_other_host(zones, expected):
    assert probers(cluster(zones), 1) == expected


@pytest.mark.parametrize(
    ("zones", "silent", "expected"),
    [
        ("abc", [1], True),
        ("aabbcc", [1, 2], True),
        ("abcde", [1, 2], False),
        ("ab", [1], False),
        ("aaaabc", [1, 2, 3, 4], True),
        ("abbbb", [1], False),
        ("aaa", [1], True),
        ("aaa", [1, 2], False),
    ],
)
def test_an_observer_that_has_lost_much_is_the_likely_cause(zones, silent, expected):
    assert hears_others(cluster(zones), silent) is expected


def test_an_observation_survives_the_wire():
    sent = Observation("h:1:/mnt", 0, 3, 77, True, 3.5, False, Comparison(8, 0.5, 8, 0.1))
    assert Observation.decode(json.loads(sent.encode())["observation"]) == sent


@pytest.mark.parametrize(
    "wrong",
    [{"node": None}, {"silent_s": float("nan")}, {"silent_s": -1}, {"probes": [1]}, {"probes": 3}],
)
def test_a_malformed_observation_is_refused(wrong):
    content = json.loads(Observation("m", 0, 3, 77).encode())["observation"]
    with pytest.raises(ProtocolError):
        Observation.decode(content | wrong)


def test_the_map_names_sick_nodes_only_if_there_are_some():
    assert b"sick" not in cluster("abc").encoded
    found = cluster("abc", sick=[2])
    assert found.encoded.endswith(b',"sick":{"2":[2,"slow"]}}')
    assert ClusterMap.decode(found.encoded) == found
    assert [found.sickness(n) for n in (1, 2, 9)] == ["", "slow", ""]


def test_one_late_request_is_suspicious_until_the_first_probes_are_read():
    found = [holds_up([*FAST, 0.4, *FAST[:looks]], [FAST, FAST]) for looks in range(3)]
    assert found == [True, True, False]


@pytest.mark.parametrize(
    ("upper_s", "utilization", "peers", "expected"),
    [
        pytest.param(0.7, 1.0, [0.1, 0.8], True, id="the slower of two loaded drives"),
        pytest.param(1.4, 1.0, [0.8], False, id="far slower"),
        pytest.param(0.7, 1.0, [0.2], False, id="its peer has little to do"),
        pytest.param(0.7, 0.6, [0.6], False, id="a bad link"),
        pytest.param(0.7, 0.0, [0.0], False, id="no counters"),
    ],
)
def test_only_a_load_on_its_peers_too_excuses_a_drive(upper_s, utilization, peers, expected):
    assert is_saturated(Comparison(8, upper_s, 8, 0.065), utilization, peers) == expected


def test_no_load_excuses_probes_that_time_out():
    assert not is_saturated(Comparison(8, PROBE_TIMEOUT_S, 8, 0.2), 1.0, [1.0])
