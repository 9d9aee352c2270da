"""`tools/bench large`: its judges, and every step on small disks."""

import os

import pytest

from benchmarks.bench_large import PIECE, Cost, compare, measure, objects, summary, table
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak
from sheepctl.quickstart.processes import StartError
from sheepfs.core.geometry import BLOCK_SIZE, OBJECT_SIZE


def test_only_what_grows_faster_than_the_data_is_a_miss():
    row = summary("fill", Cost(1, 2, 100, 50, 0), Cost(10, 40, 120, 50, 0), data_ratio=10)
    assert row["misses"] == ["processor_s"]
    printed = table({"small": 1 << 30, "large": 10 << 30, "steps": [row]})
    assert printed.endswith("| fill | 1.0 / 10.0 | **2.0 / 40.0** | 100 / 120 | 50 / 50 |  |")


def test_a_lost_write_and_swapped_blocks_are_noticed(tmp_path):
    disk, [data] = tmp_path / "disk", objects(OBJECT_SIZE, frozenset())
    disk.write_bytes(data)
    compare(disk, OBJECT_SIZE, frozenset())
    with pytest.raises(StartError, match="wrong bytes"):
        compare(disk, OBJECT_SIZE, frozenset({OBJECT_SIZE // PIECE - 1}))
    disk.write_bytes(data[BLOCK_SIZE : 2 * BLOCK_SIZE] + data[:BLOCK_SIZE] + data[2 * BLOCK_SIZE :])
    with pytest.raises(StartError, match="wrong bytes"):
        compare(disk, OBJECT_SIZE, frozenset())


@in_soak
def test_every_step_runs(tmp_path):
    if reason := missing_for_mount() or (os.geteuid() and "needs root"):
        pytest.skip(reason)
    steps = measure(OBJECT_SIZE, 4 * OBJECT_SIZE, tmp_path, small_runs=1)["steps"]
    assert steps[-1]["step"] == "restore the changes"
    assert all(step["large"]["node_mib"] > 0 for step in steps)
    assert list(tmp_path.iterdir()) == []
