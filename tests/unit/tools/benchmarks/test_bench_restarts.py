"""`tools/bench restarts`, with a few disks."""

import pytest

from benchmarks.bench_restarts import GIB, measure, table
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak


@in_soak
def test_both_restarts_are_measured(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    results = measure(3, GIB, tmp_path)
    assert min(*results["replaced"].values(), *results["killed"].values()) > 0
    assert "| killed |" in table(results)
