"""`tools/bench growth`, with few objects."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks import bench_growth
from e2e.soak import in_soak


@in_soak
def test_it_starts_with_all_the_objects_that_it_made(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # What others have cached on this machine is not ours to drop.
    monkeypatch.setattr(bench_growth, "drop_caches", lambda: False)
    arguments = ["--starts", "--objects", "2000", "--directory", str(tmp_path), "--json"]
    monkeypatch.setattr("sys.argv", ["bench", *arguments])
    assert bench_growth.main() == 0
    results = json.loads(capsys.readouterr().out)
    for kind in ("without_index", "crash", "clean"):
        assert results[kind]["objects"] == 2_000
    assert list(tmp_path.iterdir()) == []


def test_a_disk_that_is_too_small_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["--objects", str(1 << 50), "--directory", str(tmp_path)]
    monkeypatch.setattr("sys.argv", ["bench", *arguments])
    with pytest.raises(SystemExit):
        bench_growth.main()
    assert "or fewer --objects" in capsys.readouterr().err
