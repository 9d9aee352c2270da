"""`tools/bench workloads`: its arithmetic, and every job on small disks."""

import pytest

from benchmarks import bench_workloads, workloads
from benchmarks.bench_workloads import Run, summary, table, undisturbed
from benchmarks.machine_counters import parse
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak


def run(rate=1.0, steal=0.0):
    return Run(rate, 1.0, None, 4.0, steal)


def test_counters_are_the_kernels_fields():
    before = parse(" ".join(["1"] * 17), "cpu  1 1 1 1 1 1 1 1 1 1\ncpu0 …")
    after = parse(" ".join(map(str, range(1, 18))), "cpu  11 1 1 61 1 1 1 31 9 9\ncpu0 …")
    counted = after.since(before)
    assert (counted.flushes, counted.written_bytes, counted.steal) == (15, 6 * 512, 0.3)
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
    jobs = [summary(workloads.WORKLOADS[0], turns)]
    printed = table({"beside": "old", "jobs": jobs, "peak_mib": peaks})
    assert "90 / 80 MiB in a daemon, 70 / 60 MiB in a mount" in printed
    assert " ~ | 4 / 10 | 1.0 / 1.0 | - / - | 4 / 4 | 0.30 (0.10, 0.50) |" in printed


def measure(directory, options=""):
    if reason := missing_for_mount():
        pytest.skip(reason)
    small = f"--size 8M --spread 64M --turns 1 --runtime 0.1 {options}"
    results = bench_workloads.measure(
        bench_workloads.build_parser().parse_args(small.split()), directory
    )
    assert list(directory.iterdir()) == []
    return results


@in_soak
def test_every_job_runs(tmp_path):
    jobs = measure(tmp_path)["jobs"]
    assert [job["name"] for job in jobs if job["rate"] > 0] == [w.name for w in workloads.WORKLOADS]


@in_soak
def test_an_encrypted_cluster_takes_turns_with_a_plain_one(tmp_path):
    results = measure(tmp_path, "--encrypted --beside-plain --only remote-reads")
    assert [len(job["ratios"]) for job in results["jobs"]] == [1]
    assert [peaks["daemon"] > 0 for peaks in results["peak_mib"]] == [True, True]
