"""Run seeds: `python -m sim 8 0-99 h0-39`; a failing one prints its history.

8: one fault at a time, and no virtual machine notices it but by a wait. h8: faults come on top of
each other. f8: rollbacks, copies, the trash, and what else is done to families of VDIs.
a8: weeks of schedules, templates and backups, in which nothing may grow.
s8: a site whose hosts fail with all their drives, while VMs must go on.
r8: a site loses etcd, drives or its network, and an administrator who errs recovers it.
m8: commands, mounts and hosts die while a disk moves, and the move must end by itself.
`python -m sim damage` enumerates damage, outages and repairs instead; it has its own --help.
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import shlex
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import dropwhile
from pathlib import Path

from sim import ageing, family, lanes, moves, segment_stores, sites
from sim.disasters import seeds as disasters
from sim.packing import EXPECTED
from sim.planted import ALL
from sim.scenario import Outcome, Size, harsh, one_by_one, run

KINDS = {
    "": one_by_one,
    "h": harsh,
    "f": family.scenario,
    "a": ageing.scenario,
    "s": sites.scenario,
    "m": moves.scenario,
    "r": disasters.scenario,
}
"""What stands in front of a seed's number -> what it does."""
SHOWN = 300


def _split(text: str) -> tuple[str, str]:
    kind = text[:1] if text[:1] in KINDS else ""
    return kind, text.removeprefix(kind)


def _seeds(text: str) -> list[str]:
    kind, numbers = _split(text)
    first, _, last = numbers.partition("-")
    return [f"{kind}{seed}" for seed in range(int(first), int(last or first) + 1)]


def _names(text: str) -> tuple[str, ...]:
    return tuple(text.split(",")) if text else ()


def _run(size: Size, seed: str) -> Outcome:
    kind, number = _split(seed)
    size = replace(size, watches_health=True)
    if kind == "a":
        return run(int(number), replace(size, nodes=3, packs=False), KINDS[kind], ageing.prepare)
    if kind == "s":
        size = replace(size, packs=False, faults=size.faults or sites.fault_count(int(number)))
        return run(int(number), size, KINDS[kind], make_world=sites.make_site)
    if kind == "m":
        size = replace(size, nodes=moves.NODES, packs=False, faults=size.faults or moves.MOVES)
        return run(int(number), size, KINDS[kind], moves.prepare)
    if kind == "r":
        size = replace(size, packs=False, watches_scrubs=False)
        return run(int(number), size, KINDS[kind], make_world=disasters.make_site)
    size = replace(size, has_lanes=kind != "f")
    is_drawn = int(number) % 7 == 3 and not size.packs
    if not kind and (size.has_neighbour or is_drawn):
        # The tiny stores that other seeds draw have no room for the neighbour's writes.
        return run(int(number), replace(size, has_neighbour=True), one_by_one)
    size = replace(size, harsh=bool(kind), draws_sizes=True)
    if kind == "f":
        return run(int(number), size, KINDS[kind], segment_stores.fit_whole_objects)
    return run(int(number), size, KINDS[kind])


def _outcomes(seeds: Sequence[str], size: Size, jobs: int) -> Iterator[Outcome]:
    if jobs == 1 or len(seeds) == 1:
        yield from map(partial(_run, size), seeds)
        return
    # Only a fork has the functions of `__main__`, and the settings of the garbage collector.
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        yield from pool.imap(partial(_run, size), seeds)


def _is_untested(seen: Counter[str], expected: Sequence[str], are_enough: bool) -> bool:
    print(", ".join(f"{seen[name]} {name}" for name in expected))
    return are_enough and not all(seen[name] for name in expected)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m sim", description=__doc__)
    parser.add_argument("seeds", nargs="*", default=["0-9"], metavar="[h|f|a|s|r|m]FIRST[-LAST]")
    parser.add_argument("--operations", type=int, default=Size.operations)
    parser.add_argument("--runs", type=int, default=Size.runs, help="of an ageing seed's schedule")
    parser.add_argument("--faults", type=int, default=Size.faults)
    parser.add_argument("--nodes", type=int, default=Size.nodes)
    parser.add_argument("--peers", type=int, default=Size.peers, help="that a program watches")
    parser.add_argument("--clients", type=int, default=Size.clients)
    parser.add_argument("--bug", default="", choices=["", *ALL], help="plant a bug")
    parser.add_argument("--without", default="", metavar="FAULT,…", help="leave faults out")
    parser.add_argument("--only", default="", metavar="FAULT,…", help="leave all others out")
    parser.add_argument("--writethrough", action="store_true", help="mounts without a write cache")
    parser.add_argument("--packing", action="store_true", help="data moves to cold pools and back")
    parser.add_argument("--splitting", action="store_true", help="groups split in every seed")
    parser.add_argument("--neighbours", action="store_true", help="a busy disk in every seed")
    parser.add_argument("--classes", action="store_true", help="disks move between device classes")
    parser.add_argument("--first", action="store_true", help="end with the first seed that fails")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--history", metavar="FILE", help="write the last seed's history there")
    arguments = parser.parse_args()
    if arguments.runs < Size.runs:
        parser.error(f"--runs: fewer than {Size.runs} show no trend")
    if arguments.classes and any(_split(text)[0] for text in arguments.seeds):
        parser.error("--classes is for ordinary seeds")
    return arguments


def _size_of(arguments: argparse.Namespace) -> Size:
    return Size(
        nodes=arguments.nodes,
        peers=arguments.peers,
        faults=arguments.faults,
        clients=arguments.clients,
        operations=arguments.operations,
        left_out=_names(arguments.without),
        only=_names(arguments.only),
        bug=arguments.bug,
        has_write_cache=not arguments.writethrough,
        packs=arguments.packing,
        splits=arguments.splitting,
        has_neighbour=arguments.neighbours,
        has_classes=arguments.classes,
        runs=arguments.runs,
    )


def main() -> int:
    """Run the program."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        # A seed must mean the same run everywhere.
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, "-m", "sim", *sys.argv[1:]])
    # A simulated cluster is many small objects that live long: looking through them for circles at
    # the usual pace takes a fifth of the time.
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)
    if sys.argv[1:2] == ["damage"]:
        from sim.enumeration import command  # Imported late: seeds need no sheepctl.

        return command.main(sys.argv[2:])
    arguments = _arguments()
    size = _size_of(arguments)
    seeds = [seed for text in arguments.seeds for seed in _seeds(text)]
    failed, seen = [], Counter[str]()
    for seed, outcome in zip(seeds, _outcomes(seeds, size, arguments.jobs), strict=False):
        print(
            f"seed {seed}: {'FAILED' if outcome.problem else 'ok'},"
            f" {outcome.operations} operations, {outcome.faults} faults,"
            f" {outcome.simulated_s:.0f} s simulated in {outcome.took_s:.1f} s",
            *outcome.report,
            sep="\n",
            flush=True,
        )
        seen += outcome.packing + outcome.stores
        if outcome.problem:
            failed.append(seed)
            print("\n".join(outcome.history[-SHOWN:]))
            print(outcome.problem)
            if arguments.first:
                break
        if arguments.history:
            Path(arguments.history).write_text("\n".join(outcome.history))
    if failed:
        options = dropwhile(lambda word: not word.startswith("-"), sys.argv[1:])
        again = shlex.join(["python", "-m", "sim", failed[0], *options])
        print(f"failed: {' '.join(failed)}; again: {again}", file=sys.stderr)
    is_untested = size.packs and _is_untested(seen, EXPECTED, len(seeds) >= 5)
    are_enough = sum(seed.startswith("h") for seed in seeds) >= 20 and not size.only
    is_untested |= _is_untested(seen, segment_stores.EXPECTED, are_enough)
    is_untested |= _is_untested(seen, lanes.EXPECTED, are_enough)
    return int(bool(failed) or is_untested)


if __name__ == "__main__":
    sys.exit(main())
