"""`tools/bench scale` counts what a simulated cluster sends, and judges its growth."""

import pytest

from benchmarks import bench_scale, health_cost
from e2e.soak import slow


def size(nodes, join_s=10, **per_s):
    def event(seconds):
        rates = {"node": 30, "leader": nodes, "etcd": nodes, **per_s}
        costs = {
            role: dict.fromkeys(("messages", "bytes", "cpu_s"), rate * seconds)
            for role, rate in rates.items()
        }
        return {"seconds": seconds, "costs": costs}

    return {"nodes": nodes, "events": {"idle": event(10), "join": event(join_s)}}


@pytest.mark.parametrize(
    ("large", "over"),
    [
        (size(1000, node=60), set()),
        (size(1000, join_s=30), set()),
        (size(1000, join_s=5, node=61), {"node"}),
        (size(1000, leader=1020, etcd=1020), {"leader", "etcd"}),
    ],
)
def test_growth_is_judged_over_equal_times(large, over):
    rows = list(bench_scale.growths([size(100), large]))
    assert {row.role for row in rows if not row.ok} == over
    assert bench_scale.growth_table(rows).count("OVER") == 2 * len(over)


@slow
def test_each_event_shows_in_the_counts():
    found = bench_scale.measure(4, idle_s=5)
    idle, opening, death, join = found["events"].values()
    assert (idle["epochs"], opening["epochs"]) == (0, 0)
    assert idle["costs"]["etcd"]["kinds"]["etcd keep_alive"] == 4 * 3 * 2
    assert opening["costs"]["client"]["kinds"]["FENCE"]
    assert join["costs"]["new node"]["kinds"]["JOINED"]
    assert death["costs"]["leader"]["kinds"]["etcd commit"] >= 2 * death["epochs"] > 0
    assert all(idle["costs"][role]["cpu_s"] > 0 for role in ("node", "leader"))
    assert "| death |" in bench_scale.cost_table(found)


@pytest.mark.parametrize(
    ("calls", "cpu_s", "ok"), [(10, 12, True), (12, 10, False), (10, 21, False)]
)
def test_a_health_check_may_grow_linearly(calls, cpu_s, ok):
    small = {"state": "healthy", "nodes": 100, "calls": 1, "cpu_s": 1}
    large = small | {"nodes": 1000, "calls": calls, "cpu_s": cpu_s}
    assert [each["ok"] for each in health_cost.judged([small, large])] == [None, ok]


@slow
def test_a_health_check_makes_no_more_calls_for_each_node_in_a_larger_cluster():
    costs = [*bench_scale.measure_health(20), *bench_scale.measure_health(100)]
    assert [cost["verdict"] for cost in costs] == ["ok", "down"] * 2
    untimed = list(health_cost.judged([cost | {"cpu_s": 0} for cost in costs]))
    assert health_cost.table(untimed).count("at most linear") == 2
