"""Measure how long programs wait under real faults, against their limits: `tools/bench stalls`.

It runs the tests that record a waiting time, one after the other. The machine must be idle, and
most faults need root. Exit code 1: a wait is over its limit, a test failed, or none was measured.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from xml.etree import ElementTree

TEST = Path(__file__).parents[1] / "test"


@dataclass(frozen=True)
class Stall:
    """One wait that a test has recorded (tests/harness/stalls.py)."""

    test: str
    what: str
    waited_s: float
    limit_s: float
    ok: bool


def read_stalls(junit: Path) -> list[Stall]:
    """Return the waits in a test run's results."""
    stalls = []
    for case in ElementTree.parse(junit).iter("testcase"):
        test = f"{case.attrib['classname'].replace('.', '/')}.py::{case.attrib['name']}"
        for recorded in case.iterfind("properties/property[@name='stall']"):
            waited, limit, what = recorded.attrib["value"].split(" ", 2)
            waited_s, limit_s = float(waited), float(limit)
            stalls.append(Stall(test, what, waited_s, limit_s, waited_s < limit_s))
    return stalls


def table(stalls: Sequence[Stall]) -> str:
    """Return the waits as a Markdown table."""
    lines = ["| wait | s | limit | verdict | test |", "| --- | --- | --- | --- | --- |"]
    lines += [
        f"| {s.what} | {s.waited_s:.2f} | {s.limit_s:.2f} | {'ok' if s.ok else 'OVER'} | {s.test} |"
        for s in stalls
    ]
    return "\n".join(lines)


def run_tests(selection: Sequence[str], junit: Path) -> int:
    """Run the tests with their output on standard error; return the exit code."""
    # With --all it installs what the slow tests need; the later -m counts.
    argv = [str(TEST), "--all", "-m", "stalls", f"--junit-xml={junit}", *selection]
    environment = {"SHEEPFS_PREALLOCATE_MIB": "", **os.environ, "SHEEPFS_JOBS": "1"}
    with subprocess.Popen(argv, env=environment, stdout=sys.stderr) as tests:
        try:
            return tests.wait()
        except KeyboardInterrupt:
            tests.terminate()
            tests.wait()
            return 130


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench stalls", description=__doc__)
    parser.add_argument("tests", nargs="*", metavar="PATH", help="test files or folders (all)")
    parser.add_argument("-k", default="", metavar="EXPRESSION", help="only tests with such a name")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        junit = Path(directory, "junit.xml")
        code = run_tests(["-k", arguments.k, *map(os.path.abspath, arguments.tests)], junit)
        if code == 130:
            return code
        stalls = read_stalls(junit) if junit.exists() else []
    if not stalls:
        print("bench: no test recorded a wait: see the output above", file=sys.stderr)
        return 1
    print(json.dumps([*map(asdict, stalls)], indent=1) if arguments.json else table(stalls))
    return int(code != 0 or not all(stall.ok for stall in stalls))
