"""`tools/bench cold`: every part, on small disks."""

import pytest

from benchmarks import bench_cold
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import only_at_full_length, slow


@slow
@only_at_full_length
def test_every_part_runs(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    small = ["--size", "16M", "--turns", "1", "--runtime", "0.1"]
    results = bench_cold.measure(bench_cold.build_parser().parse_args(small), tmp_path)
    assert list(tmp_path.iterdir()) == []
    assert {row["part"] for row in results["figures"] if row["value"] > 0} == set(bench_cold.PARTS)
    assert "| shards read meanwhile | 0 files | ≤ 0 | yes |" in bench_cold.table(results)
