"""`tools/bench cold`: every part, on small disks."""

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from benchmarks import bench_cold
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak, only_at_full_length
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak


@only_at_full_length
def test_every_part_runs(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    small = ["--size", "16M", "--turns", "1", "--runtime", "0.1"]
    results = bench_cold.measure(bench_cold.build_parser().parse_args(small), tmp_path)
    assert list(tmp_path.iterdir()) == []
    assert {row["part"] for row in results["figures"] if row["value"] > 0} == set(bench_cold.PARTS)
    assert "| shards read meanwhile | 0 files | ≤ 0 | yes |" in bench_cold.table(results)


def test_sigterm_leaves_no_daemon_and_no_file(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)

    def daemons():
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                if f"{tmp_path}/".encode() in path.read_bytes():
                    yield path

    argv = [sys.executable, "-m", "benchmarks.bench", "cold", "--only", "idle", "--size", "16M"]
    environment = os.environ | {"PYTHONPATH": str(Path(bench_cold.__file__).parents[1])}
    with subprocess.Popen([*argv, "--directory", tmp_path], env=environment) as bench:
        try:
            wait_for(lambda: list(tmp_path.glob("*/pooled/node3/sheepfs.json")), 180, "a node")
            assert any(daemons())
        finally:
            bench.terminate()
    assert (bench.returncode, list(tmp_path.iterdir())) == (130, [])
    wait_for(lambda: not any(daemons()), 60, "its processes to end")
