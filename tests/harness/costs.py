"""The table of what each test file costs, its budgets, and `tools/test-costs`, which renews it.

Always holds:
- Costs are processor seconds of one reference machine. A run times a fixed piece of work between
  its tests, and its own seconds are scaled by that.
- A run that left out, skipped or failed some tests of a file can raise its cost, but not lower it.
"""

import argparse
import heapq
import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
TABLE = ROOT / "tests/costs.txt"
RESULTS = ROOT / ".cache/test-results/costs.json"
QUICK_BUDGET_S = 378
GATE_BUDGET_S = 2100
"""They are 3/5 and 10/3 of the 630 s that plain `tools/test` cost in the release 64228979."""
NEW_TEST_S = 0.2
"""What a test function counts for until it is measured."""
REFERENCE_S = 0.0074
"""What the work in `slowness` takes on the reference machine, with all its processors busy."""
HEADER = """\
# Written by tools/test-costs; see "The budget" in docs/internals/testing.md.
# Processor seconds of the quick and of the slow tests, number of test functions, file.
"""


class Row(NamedTuple):
    quick_s: float = 0.0
    slow_s: float = 0.0
    functions: int = 0


def slowness():
    """Return how many seconds this machine now needs for one second of the reference machine.

    The work uses nothing of the product, so a slower product does show in the table.
    """
    start = time.thread_time()
    heap, blocks = [], {}
    for number in range(10_000):
        key = f"object {number * 7919 % 1009}"
        blocks[key] = key.encode().ljust(256)
        heapq.heappush(heap, key)
        if len(heap) > 100:
            blocks.pop(heapq.heappop(heap), None)
    return (time.thread_time() - start) / REFERENCE_S


def count_functions(root=ROOT):
    """Return test file -> the number of test functions in it."""
    function = re.compile(r"^ *(?:async )?def test_", re.MULTILINE)
    return {
        str(path.relative_to(root)): len(function.findall(path.read_text()))
        for path in sorted(root.glob("tests/**/test_*.py"))
    }


def read_table(path=TABLE):
    lines = (line.split() for line in path.read_text().splitlines() if not line.startswith("#"))
    return {file: Row(float(quick), float(slow), int(n)) for quick, slow, n, file in lines}


def write_table(table, path=TABLE):
    lines = (
        f"{row.quick_s:6.2f} {row.slow_s:7.2f} {row.functions:4} {file}\n"
        for file, row in sorted(table.items())
    )
    path.write_text(HEADER + "".join(lines))


def unmeasured(table, functions):
    """Return the files that the table lacks, or that have gained tests since they were measured."""
    return [file for file, n in functions.items() if file not in table or n > table[file].functions]


def totals(table):
    """Return command -> its cost and its budget."""
    quick_s = sum(row.quick_s for row in table.values())
    slow_s = sum(row.slow_s for row in table.values())
    return {
        "tools/test": (quick_s, QUICK_BUDGET_S),
        "tools/test --all": (quick_s + slow_s, GATE_BUDGET_S),
    }


def problems(table, functions):
    """Return the budgets that are exceeded, if each unmeasured test counts as a cheap one."""
    new = sum(max(n - table.get(file, Row()).functions, 0) for file, n in functions.items())
    estimated = table | {"unmeasured": Row(quick_s=new * NEW_TEST_S)}
    advice = "make tests cheaper, delete redundant ones, or move some to the soak"
    if new:
        advice = f"run `tools/test-costs --new`, since that has an estimate for {new} new tests"
    return [
        f"`{command}` costs {cost_s:.0f} s, over its budget of {budget_s} s: {advice}"
        for command, (cost_s, budget_s) in totals(estimated).items()
        if cost_s > budget_s
    ]


def renewed(table, functions, results, paths=("tests",)):
    """Return the table with a run's results for the files below `paths`, without deleted files."""
    table = {file: row for file, row in table.items() if file in functions}
    for file, collected in results["collected"].items():
        if file not in functions or not any(map(Path(file).is_relative_to, paths)):
            continue
        old = table.get(file, Row())
        costs_s, count = [], functions[file]
        for tier, old_s in (("quick", old.quick_s), ("slow", old.slow_s)):
            cost_s = results["cpu_s"].get(file, {}).get(tier, 0) / results["slowness"]
            if results["finished"].get(file, {}).get(tier, 0) < collected.get(tier, 0):
                cost_s, count = max(cost_s, old_s), old.functions
            costs_s.append(cost_s)
        table[file] = Row(*costs_s, count)
    return table


def _test_path(text):
    path = Path(text).resolve()
    if not path.exists() or not path.is_relative_to(ROOT / "tests"):
        raise argparse.ArgumentTypeError(f"{text} is no file or folder in tests/")
    return str(path.relative_to(ROOT))


def _parser():
    parser = argparse.ArgumentParser(
        "tools/test-costs",
        description="Run the gate's tests, and write their processor times to tests/costs.txt.",
    )
    parser.add_argument("paths", nargs="*", type=_test_path, help="only these files or folders")
    parser.add_argument("--new", action="store_true", help="only the files that have new tests")
    parser.add_argument(
        "--last-run", action="store_true", help="run nothing: take the last results of tools/test"
    )
    return parser


def main():
    options = _parser().parse_args()
    table, functions, paths = read_table(), count_functions(), options.paths
    if options.new:
        paths += unmeasured(table, functions)
    elif not paths:
        paths = ["tests"]
    has_failed = False
    if paths and not options.last_run:
        RESULTS.unlink(missing_ok=True)
        # The table cannot pass its own test before it is renewed.
        command = [ROOT / "tools/test", "--all", "--deselect=tests/test_budget.py", *paths]
        jobs = {} if paths == ["tests"] else {"SHEEPFS_JOBS": "2"}
        done = subprocess.run(command, env={**jobs, **os.environ, "SHEEPFS_SOAK": ""}, check=False)
        has_failed = done.returncode not in (0, 5)  # 5: all the named tests belong to the soak.
    if paths:
        if not RESULTS.exists():
            sys.exit(f"test-costs: no run of tools/test has written {RESULTS}")
        table = renewed(table, functions, json.loads(RESULTS.read_text()), paths)
        write_table(table)
    for command, (cost_s, budget_s) in totals(table).items():
        print(f"{command}: {cost_s:.0f} s of {budget_s} s")
    sys.exit("\n".join(problems(table, functions)) or int(has_failed))


if __name__ == "__main__":
    main()
