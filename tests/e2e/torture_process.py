"""Run `tools/torture` from a test."""

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from e2e import partition, power
from e2e.mounted_cluster import missing_for_mount

ROOT = Path(__file__).parents[2]


@contextmanager
def torture(tmp_path, *arguments):
    """Run the tool; however it ends, it must leave no mount."""
    if reason := partition.missing() or missing_for_mount() or power.missing("xfs"):
        pytest.skip(reason)
    path = f"{ROOT / 'tests'}:{ROOT / 'tools'}"
    with subprocess.Popen(
        [sys.executable, "-m", "torture", "--json", f"--directory={tmp_path}", *arguments],
        env={**os.environ, "PYTHONPATH": path},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        try:
            yield process
        finally:
            process.terminate()
    assert f"{tmp_path}/" not in Path("/proc/mounts").read_text()
