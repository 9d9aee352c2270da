"""`tools/bench programs`, with small files."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks import bench_programs
from e2e.soak import slow
from harness.prerequisites import needs


@slow
@needs("fio")
def test_jobs_measure_and_leave_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench_programs, "GIB", 16 << 20)
    monkeypatch.setattr(bench_programs, "RUNTIME_S", 1)
    image = tmp_path / "image"
    assert bench_programs.fill(tmp_path) > 0
    assert bench_programs.convert(image, tmp_path) > 0
    assert bench_programs.commits(2, tmp_path) > 0
    assert bench_programs.beside_stream(tmp_path) > 0
    assert list(tmp_path.iterdir()) == [image]


def test_the_share_is_the_median_of_the_turns() -> None:
    printed = bench_programs.table({"job": [(1, 10), (4, 8), (9, 30)]})
    assert printed.endswith("| job | 4 | 10 | 0.30 (0.10, 0.50) |")
