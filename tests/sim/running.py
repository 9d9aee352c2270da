"""Running seeds in processes of their own, for the tests."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from e2e.soak import SOAK

TESTS = Path(__file__).parents[1]
LIMIT_S = 36_000 if SOAK else 3600


def simulate(*arguments, real_time=None, speed=1):
    """Run `python -m sim` with these arguments.

    Args:
        real_time: what the machine's wall clock says.
        speed: how much faster than they should its other clocks run, as on a slow machine.
    """
    program = ("-m", "sim")
    if real_time is not None:
        clocks = (
            f"time.time = lambda: {real_time};"
            f" time.monotonic = lambda real=time.monotonic: real() * {speed};"
            f" time.perf_counter_ns = lambda real=time.perf_counter_ns: real() * {speed}"
        )
        run = "runpy.run_module('sim', run_name='__main__')"
        program = ("-c", f"import runpy, time; {clocks}; {run}")
    return subprocess.run(
        [sys.executable, *program, *arguments],
        cwd=TESTS,
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
