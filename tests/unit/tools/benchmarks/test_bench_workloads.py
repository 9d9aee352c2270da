"""`tools/bench workloads`: its arithmetic, and every job on small disks."""

import sys
from collections import Counter
from contextlib import contextmanager

import pytest

from benchmarks import bench_workloads, call_counter, ceph, workload_runs, workloads
from benchmarks.bench_workloads import mean_ratio, summary, table, undisturbed
from benchmarks.machine_counters import parse
from benchmarks.workload_runs import Run, Tally
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import ManagedProcess, StartError

COUNTS = [{"calls": 7, "idle_calls": 1}, {"calls": 9, "idle_calls": 2}]


def run(rate=1.0, steal=0.0):
    return Run(rate, 1.0, None, 4.0, steal, 2.0, 50.0)


def test_counters_are_the_kernels_fields():
    before = parse(" ".join(["1"] * 17), "cpu  1 1 1 1 1 1 1 1 1 1\ncpu0 …")
    after = parse(" ".join(map(str, range(1, 18))), "cpu  11 1 1 61 1 1 1 31 9 9\ncpu0 …")
    counted = after.since(before)
    assert (counted.flushes, counted.written_bytes, counted.steal) == (15, 6 * 512, 0.3)
    assert counted.read_bytes == 2 * 512
    assert parse("", "cpu" + " 1" * 10).since(before).flushes is None


@pytest.mark.parametrize(
    ("steals", "taken"), [([0.2, 0.04, 0.0], 0.04), ([0.3, 0.1, 0.2, 0.4, 0.0], 0.1)]
)
def test_a_disturbed_run_is_repeated_a_few_times(steals, taken):
    left = iter(steals)
    assert undisturbed(lambda: run(steal=next(left))).steal == taken


def test_the_ratio_is_the_median_of_the_turns_and_a_disturbed_job_is_marked():
    turns = [[run(1), run(10)], [run(4), run(8, steal=0.5)], [run(9), run(30)]]
    peaks = [{"daemon": 90, "mount": 70}, {"daemon": 80, "mount": 60}]
    jobs = [summary(workloads.WORKLOADS[0], turns, COUNTS)]
    printed = table({"others": [{"name": "old"}], "jobs": jobs, "peak_mib": peaks})
    assert "90 / 80 MiB in a daemon, 70 / 60 MiB in a mount" in printed
    costs = "50 / 50 | - / - | 4 / 4 | 2.0 / 2.0 | 7.0 / 9.0 | 1.0 / 2.0"
    assert f" ~ | 4 / 10 | 1.0 / 1.0 | {costs} | 0.30 (0.10, 0.50) |" in printed
    assert "0.30 times old" in printed


def test_each_other_system_has_its_ratio_and_what_is_unequal_is_stated():
    jobs = [summary(workloads.WORKLOADS[0], [[run(6), run(3), run(2)]])]
    others = [{"name": "old"}, {"name": "Ceph", "unequal": ["It has no FUSE."]}]
    printed = table({"others": others, "jobs": jobs, "peak_mib": [{"daemon": 1, "mount": 1}]})
    assert "| 6 / 3 / 2 |" in printed
    assert "| 2.00 (2.00, 2.00) | 3.00 (3.00, 3.00) |" in printed
    assert "2.00 times old, 3.00 times Ceph." in printed
    assert "sheepfs and Ceph:\n\n- It has no FUSE." in printed
    assert (jobs[0]["beside"]["rate"], jobs[0]["ratios"]) == (3, [2])


def test_the_mean_of_the_ratios_is_geometric():
    assert mean_ratio([{"ratios": [0.1, 0.5, 0.6]}, {"ratios": [8]}]) == pytest.approx(2)


def test_counts_alone_give_no_rate_and_no_ratio():
    jobs = [summary(workloads.WORKLOADS[0], [], COUNTS)]
    peaks = [{"daemon": 1, "mount": 1}]
    printed = table({"others": [{"name": "old"}], "jobs": jobs, "peak_mib": peaks})
    assert f"depth 32 |{' - / - |' * 6} 7.0 / 9.0 | 1.0 / 2.0 |\n" in printed
    assert "times old" not in printed
    assert "lowest" not in printed


def report(runtime_ms, writes, syncs=None):
    """Return fio's report; `writes` and `syncs` say how many took each number of milliseconds."""

    def bins(counts):
        return {"bins": {str(ms * 10**6): times for ms, times in counts.items()}} if counts else {}

    return {
        "read": {"total_ios": 0, "runtime": 0, "clat_ns": {}},
        "write": {
            "total_ios": sum(writes.values()),
            "runtime": runtime_ms,
            "clat_ns": bins(writes),
        },
        "sync": {"lat_ns": bins(syncs)},
    }


def test_rate_and_p99_are_those_of_all_rounds_together():
    tally = Tally()
    tally.add_fio(report(1000, {2: 980}))
    tally.add_fio(report(3000, {10: 15, 90: 5}))
    assert tally.run()[:2] == (250, 10)
    tally.add_fio(report(1000, {1: 1}, syncs={30: 1}))
    assert tally.run().p99_ms == 30


@pytest.mark.parametrize(
    ("name", "longest_s", "expected"),
    [
        ("commits", 99, "prepare 5 ( 20 ) finish"),
        ("snapshot-commits", 99, "prepare 5 finish prepare ( 20 ) finish"),
        ("cold-reads", 12, "prepare 5 finish prepare ( 12 ) finish prepare ( 8 ) finish"),
    ],
)
def test_only_the_rounds_after_the_warm_up_are_measured(monkeypatch, name, longest_s, expected):
    steps = []

    def fio(workload, testbed, paths, runtime_s):
        steps.append(round(min(runtime_s, longest_s)))
        return report(1000 * steps[-1], {1: 100 * steps[-1]})

    @contextmanager
    def watch(*_):
        steps.append("(")
        yield
        steps.append(")")

    monkeypatch.setattr(Tally, "watch", watch)
    monkeypatch.setattr(workload_runs, "_fio", fio)
    monkeypatch.setattr(workload_runs, "_prepare", lambda *_: [steps.append("prepare")])
    monkeypatch.setattr(workload_runs, "_finish", lambda *_: steps.append("finish"))
    workload, tally = next(one for one in workloads.WORKLOADS if one.name == name), Tally()
    workload_runs.run_fio(workload, None, 20, tally)
    assert " ".join(map(str, steps)) == expected
    assert tally.requests == 2000


SERVER = """
import os, threading, time
def request(): len("")
def serve():
    for _ in range(1000): request()
while True:
    if os.path.exists("work"):
        serve()
        thread = threading.Thread(target=serve)
        thread.start()
        thread.join()
        os.remove("work")
    time.sleep(0.01)
"""


def test_calls_are_counted_only_on_demand_and_in_the_main_thread(tmp_path):
    node = ManagedProcess("node1", tmp_path, [sys.executable, "-c", call_counter.PRELUDE + SERVER])
    tally = Tally(requests=500)

    def work():
        (tmp_path / "work").touch()
        node.wait_ready(lambda: not (tmp_path / "work").exists(), DEADLINE_S)

    node.start()
    try:
        for _ in range(2):
            work()
            with tally.count_calls([node]):
                work()
        idle = tally.count_idle(0)
    finally:
        node.kill()
    counted = tally.calls_per_request(idle)
    assert "<string>:request" not in idle.calls["nodes"]
    assert counted["calls_by_function"]["<string>:request"] == 4
    assert call_counter.BUILT_IN not in counted["calls_by_function"]
    assert counted["calls_by_program"] == {"nodes": counted["calls"]}
    assert counted["c_calls"] >= 4
    with pytest.raises(StartError, match="node1 has ended"), tally.count_calls([node]):
        pass


def test_idle_calls_are_scaled_to_the_run_and_not_subtracted():
    busy = Tally(requests=10, calls={"mount": Counter(f=900)}, counted_s=20)
    idle = Tally(calls={"mount": Counter({"f": 6, call_counter.BUILT_IN: 50})}, counted_s=3)
    counted = busy.calls_per_request(idle)
    assert (counted["calls"], counted["idle_calls"]) == (90, 4)


def measure(directory, options=""):
    if reason := missing_for_mount():
        pytest.skip(reason)
    small = f"--size 8M --spread 64M --turns 1 --runtime 0.1 {options}"
    results = bench_workloads.measure(
        bench_workloads.parse(bench_workloads.build_parser(), small.split()), directory
    )
    assert list(directory.iterdir()) == []
    return results


@in_soak
def test_every_job_runs(tmp_path):
    jobs = measure(tmp_path)["jobs"]
    assert [job["name"] for job in jobs if job["rate"] > 0] == [w.name for w in workloads.WORKLOADS]
    assert all(job["calls"] > 0 and job["syscalls"] > 0 and job["p99_ms"] > 0 for job in jobs)


@in_soak
def test_an_encrypted_cluster_takes_turns_with_a_plain_one(tmp_path):
    results = measure(tmp_path, "--encrypted --beside-plain --only remote-reads")
    assert [len(job["ratios"]) for job in results["jobs"]] == [1]
    assert [peaks["daemon"] > 0 for peaks in results["peak_mib"]] == [True, True]


@in_soak
def test_a_cluster_takes_turns_with_a_local_file(tmp_path):
    jobs = measure(tmp_path, "--beside-file --only snapshot-commits remote-reads")["jobs"]
    assert [(len(job["ratios"]), job["beside"]["calls"]) for job in jobs] == [(1, 0)] * 2


@in_soak
@pytest.mark.skipif(not ceph.is_unpacked(), reason="needs Ceph: tools/test -m soak fetches it")
def test_a_cluster_takes_turns_with_ceph_and_a_local_file(tmp_path):
    results = measure(tmp_path, "--beside-ceph --beside-file --only cold-reads first-fill")
    assert [other["name"][:4] for other in results["others"]] == ["Ceph", "a lo"]
    assert all(other["rate"] > 0 for job in results["jobs"] for other in job["others"])
    assert results["jobs"][0]["others"][0]["calls"] is None
