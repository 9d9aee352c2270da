"""Run the damage enumeration. A case is named COPIES.VICTIM.DAMAGE.ENDING.ORDER.ACTION."""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from sim.enumeration import cases, story
from sim.planted import ALL
from sim.scenario import Outcome

PROGRAM = "python -m sim damage"


def _arguments(words: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    add = parser.add_argument
    add("names", nargs="*", default=["*"], metavar="CASE", help="a name, or a pattern like '3.*'")
    among = parser.add_mutually_exclusive_group().add_argument
    among("--sample", action="store_true", help="only the gate's cases")
    among("--product", action="store_true", help="every combination; all of them take hours")
    add("--list", action="store_true", help="only print the names")
    add("--bug", default="", choices=["", *ALL], metavar="NAME", help="plant a bug")
    add("--first", action="store_true", help="end with the first case that fails")
    add("--jobs", type=int, default=os.cpu_count() or 1)
    add("--history", metavar="FILE", help="write the last case's history there")
    arguments = parser.parse_args(words)
    if arguments.jobs < 1:
        parser.error("--jobs: use 1 or more")
    choose = cases.sample if arguments.sample else cases.whole
    choose = cases.every_case if arguments.product else choose
    arguments.cases = []
    for name in arguments.names:
        if not (found := cases.matching(name, choose)):
            parser.error(f"no case is named {name}: see --list --product")
        arguments.cases += found
    return arguments


def _outcomes(chosen: Sequence[cases.Case], bug: str, jobs: int) -> Iterator[Outcome]:
    run = partial(story.run, bug=bug)
    if jobs == 1 or len(chosen) == 1:
        yield from map(run, chosen)
        return
    with multiprocessing.get_context("fork").Pool(
        jobs, signal.signal, (signal.SIGINT, signal.SIG_IGN)
    ) as pool:
        yield from pool.imap(run, chosen)


def _reason(problem: str) -> str:
    """Return the line of a traceback that names its last exception."""
    lines = [line.lstrip(" |") for line in problem.splitlines()]
    named = [line for line in lines if line.partition(":")[0].endswith(("Error", "Exit", "Slow"))]
    return (named or lines)[-1].removeprefix("AssertionError: ")


def main(words: Sequence[str]) -> int:
    """Run the program."""
    arguments = _arguments(words)
    chosen, failed, took_s = arguments.cases, [], 0.0
    if arguments.list:
        print(*chosen, sep="\n")
        return 0
    gc.freeze()
    outcomes = _outcomes(chosen, arguments.bug, arguments.jobs)
    for number, (case, outcome) in enumerate(zip(chosen, outcomes, strict=True), 1):
        took_s += outcome.took_s
        if arguments.history:
            Path(arguments.history).write_text("\n".join([*outcome.history, outcome.problem]))
        elif outcome.problem and len(chosen) == 1:
            print(*outcome.history, outcome.problem, sep="\n")
        verdict = f"FAILED: {_reason(outcome.problem)}" if outcome.problem else "ok"
        print(f"{number}/{len(chosen)} {case} {outcome.took_s:.1f} s {verdict}", flush=True)
        if outcome.problem:
            failed.append(case)
            if arguments.first:
                break
    print(f"{number} cases, {len(failed)} failed, {took_s:.0f} s of processor time")
    if failed:
        print(f"again: {PROGRAM} {failed[0]}", file=sys.stderr)
    return int(bool(failed))
