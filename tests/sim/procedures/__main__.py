"""Try scenarios by hand: `cd tests; python -m sim.procedures --help`."""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

from sim.procedures.faults import Fault
from sim.procedures.scenarios import SCENARIOS
from sim.procedures.trial import Trial


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m sim.procedures", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help=", ".join(SCENARIOS))
    parser.add_argument("--fault", type=Fault, action="append", help="kill, ctrl-c or failure")
    parser.add_argument("--at", default="", help="only the points with this text in their names")
    parser.add_argument("--alone", action="store_true", help="give each fault a site of its own")
    parser.add_argument("--list", action="store_true", help="only list the points")
    parser.add_argument("--history", type=Path, help="write that of the first problem to a file")
    arguments = parser.parse_args()
    return max(_try(name, arguments) for name in arguments.names or SCENARIOS)


def _try(name: str, arguments: argparse.Namespace) -> int:
    trial, began = Trial(SCENARIOS[name]), time.process_time()
    trial.run_without_faults()
    faults = arguments.fault or list(Fault)
    points = [each for each in trial.points if each.fault in faults and arguments.at in str(each)]
    if arguments.list:
        print(*points, sep="\n")
    elif not trial.problems:
        trial.run_all(points, most=1 if arguments.alone else sys.maxsize)
    for problem in trial.problems:
        print(f"{name}: {problem}")
    took_s = time.process_time() - began
    print(f"{name}: {len(trial.tried)} faults on {trial.sites} sites, {took_s:.1f} s", flush=True)
    if arguments.history:
        arguments.history.write_text("\n".join(trial.history))
    return bool(trial.problems)


sys.exit(main())
