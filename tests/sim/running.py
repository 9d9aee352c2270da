"""Running seeds in processes of their own, for the tests."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from e2e.soak import SOAK

TESTS = Path(__file__).parents[1]
ALL_SEEDS = (
    ("0-1999 h0-499", "0-1999 --writethrough", "0-499 h0-99 --packing")
    if SOAK
    else ("0-99 --faults 1", "h0-4", "100-103 --faults 1 --writethrough", "0-7 --packing")
)
"""What is run one after the other; a seed brings two faults otherwise."""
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


class Seeds:
    """All seeds, run beside whatever else goes on, with what that leaves of the processors."""

    def __init__(self) -> None:
        self._output = tempfile.TemporaryFile("w+")  # noqa: SIM115 - closed in `end`
        runs = " && ".join(f"{sys.executable} -m sim {arguments}" for arguments in ALL_SEEDS)
        self._process = subprocess.Popen(
            ["nice", "-n", "19", "sh", "-c", runs],
            cwd=TESTS,
            stdout=self._output,
            stderr=subprocess.STDOUT,
            process_group=0,  # Of this session still, or being nice would mean nothing.
        )

    def outcome(self) -> tuple[int, str]:
        """Wait for the end; give the exit code and what was printed."""
        code = self._process.wait(LIMIT_S)
        self._output.seek(0)
        return code, self._output.read()

    def end(self) -> None:
        """End it, if it still runs."""
        if self._process.poll() is None:
            os.killpg(self._process.pid, 9)
            self._process.wait()
        self._output.close()
