"""`tools/bench copying`: its arithmetic, and every job on a small disk."""

import pytest

from benchmarks.bench_copying import JOBS, Cost, build_parser, measure, summary, table
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak


def test_the_ratio_is_that_of_the_processor_times_within_each_turn():
    turns = [[Cost(1, 9), Cost(10, 5)], [Cost(4, 8), Cost(8, 5)], [Cost(9, 7), Cost(30, 5)]]
    printed = table({"beside": "old", "jobs": [summary("packing", turns)]})
    assert printed.endswith("| packing | 4 / 10 | 8 / 5 | 0.30 (0.10, 0.50) |")
    alone = table({"beside": None, "jobs": [summary("packing", [[Cost(1, 9)]])]})
    assert alone.endswith("| packing | 1 | 9 |")


@in_soak
def test_a_rebuild_runs_with_encryption(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    line = "--size 16M --turns 1 --only rebuild --encrypted"
    [job] = measure(build_parser().parse_args(line.split()), tmp_path)["jobs"]
    assert job["mb_per_s"] > 0


@in_soak
def test_every_job_runs(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    jobs = measure(build_parser().parse_args(["--size=16M", "--turns=1"]), tmp_path)["jobs"]
    assert [job["name"] for job in jobs if job["processor_us"] > 0] == list(JOBS)
    assert list(tmp_path.iterdir()) == []
