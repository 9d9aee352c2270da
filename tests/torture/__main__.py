"""Check every byte that a real cluster returns while its parts fail.

  tools/torture 1 1200                      ten minutes on ext4, ten on XFS
  tools/torture 7 60 --filesystem xfs --faults kill_mount,power_cut_site
  tools/torture 2 0 --site five --count 30 --secure --light
  tools/torture 1 0 --ageing                weeks of schedules and clones: nothing may grow

Starts a site of three hosts, five hosts, or two hosts and a witness, and needs root. Each host
is a network namespace with one to four drives, a mount and perhaps a member of etcd. With
--site separate, etcd, three nodes and two mounts have a host each, and no fault of hosts occurs.
The seed fixes the site and the order of the faults, but not the timing of real processes.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from e2e import partition, power
from e2e.mounted_cluster import missing_for_mount
from torture.ageing import AgeingTestbed, age
from torture.disk_model import Violation
from torture.host_faults import HOST_FAULTS
from torture.layout import MOST_FILL_PERCENT, SEPARATE, SITES, Layout, draw
from torture.moving_vm import MOVES
from torture.real_faults import FAULTS, read_without_node
from torture.recorder import Recorder
from torture.testbed import Testbed, remote_testbed
from torture.trial import Trial

FILESYSTEMS = ("ext4", "xfs")
ALL_FAULTS = FAULTS | HOST_FAULTS
EXIT_CODES = {"passed": 0, "failed": 1, "error": 2, "interrupted": 130}
HANG_S = 300.0


class Interrupted(Exception):
    """A signal ended the run."""


def _seconds(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of seconds, such as 600")
    return int(text)


def _number(most: float, text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number")
    if int(text) > most:
        raise argparse.ArgumentTypeError(f"{text} is more than {most}")
    return int(text)


def _names(known: Collection[str], text: str) -> list[str]:
    names = list(dict.fromkeys(text.split(",")))
    for name in names:
        if name not in known:
            raise argparse.ArgumentTypeError(f"unknown: {name!r}; choose from {', '.join(known)}")
    return names


def _parser() -> argparse.ArgumentParser:
    faults, of_hosts = (
        "".join(f"  {name:23}{fault.__doc__}\n" for name, fault in table.items())
        for table in (FAULTS, HOST_FAULTS)
    )
    parser = argparse.ArgumentParser(
        prog="tools/torture",
        description=__doc__,
        epilog=f"faults (* may cause I/O errors, and lose unflushed writes):\n{faults}\n"
        f"faults of hosts, during which VMs must start and write:\n{of_hosts}\n"
        "exit codes: 0 nothing found, 1 a promise was broken, 2 could not run, 130 interrupted",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("seed", metavar="SEED", type=int, help="any integer")
    add("seconds", metavar="SECONDS", type=_seconds, help="for how long to start new faults")
    for option, known, default, text in (
        ("--filesystem", FILESYSTEMS, FILESYSTEMS, "of the nodes (default: ext4,xfs in turn)"),
        ("--faults", ALL_FAULTS, (), "only these, and each at least once, however long it takes"),
        ("--moves", MOVES, MOVES, f"one VM for each way to move (default: {','.join(MOVES)})"),
    ):
        add(option, metavar="NAME,...", type=partial(_names, known), default=default, help=text)
    add(
        "--count",
        metavar="N",
        type=partial(_number, float("inf")),
        default=0,
        help="at least so many faults, however long it takes",
    )
    add("--site", choices=[*SITES, SEPARATE.name], help="which hosts (default: by the seed)")
    add(
        "--fill",
        metavar="PERCENT",
        type=partial(_number, MOST_FILL_PERCENT),
        help=f"how full the site is, up to {MOST_FILL_PERCENT} (default: by the seed)",
    )
    add("--directory", default=tempfile.gettempdir(), help="for its files (default: %(default)s)")
    add(
        "--light", action="store_true", help="fewer requests, groups and checks, for a busy machine"
    )
    add("--packing", action="store_true", help="keep packing, repacking and unpacking the disks")
    add("--splitting", action="store_true", help="double the placement groups as faults begin")
    add("--qemu", action="store_true", help="also run QEMU on a raw and a growing qcow2 file")
    either = parser.add_mutually_exclusive_group().add_argument
    either("--secure", action="store_true", help="use certificates, and encrypt all traffic")
    either("--ageing", action="store_true", help="age a cluster and watch its space, without VMs")
    add("--keep", action="store_true", help="keep history, logs and disks even if it passes")
    add("--json", action="store_true", help="print the result as JSON")
    return parser


def _shuffled(names: Sequence[str], rng: Random) -> Iterator[str]:
    """Yield names for ever, each once before any comes again."""
    while True:
        yield from rng.sample(names, len(names))


def _faults(chosen: Sequence[str], layout: Layout, rng: Random) -> Iterator[str]:
    """Yield the chosen faults, or all. On a site, every second one is then a fault of hosts."""
    if chosen or not layout.is_site:
        return _shuffled(chosen or [*FAULTS], rng)
    pairs = zip(_shuffled([*HOST_FAULTS], rng), _shuffled([*FAULTS], rng), strict=True)
    return itertools.chain.from_iterable(pairs)


def _run_on(filesystem: str, options: argparse.Namespace, root: Path, recorder: Recorder) -> None:
    """Run the share of one file system. This thread only watches, as any I/O may hang."""
    rng = Random(f"{options.seed} {filesystem}")
    faults = _faults(options.faults, options.layout, Random(rng.random()))
    seconds = options.seconds / len(options.filesystem)
    least = max(len(options.faults), options.count / len(options.filesystem))

    def ageing() -> None:
        recorder.step(f"starting a cluster on {filesystem}")
        remotes[0](Testbed.build, filesystem, options.light)
        age(root / filesystem, remotes[0], recorder, options.seed, seconds)

    def work() -> None:
        trial = Trial(root / filesystem, options.layout, remotes[0], recorder, rng)
        vms = dict(zip(options.moves, remotes[1:], strict=True))
        if options.secure:
            trial.do(Testbed.use_certificates)
        trial.start(
            filesystem,
            vms,
            light=options.light,
            packing=options.packing,
            splitting=options.splitting,
        )
        if options.qemu:
            trial.add_qemu_guests()
        end = time.monotonic() + seconds
        if options.packing:
            trial.inject(read_without_node)
        for done, name in enumerate(faults):
            if done >= least and time.monotonic() >= end:
                break
            trial.inject(ALL_FAULTS[name])
        trial.finish()
        if not options.light:
            trial.delete_all()

    kind = AgeingTestbed if options.ageing else Testbed
    with remote_testbed(root / filesystem, 1 + len(options.moves), kind, options.layout) as remotes:
        thread = recorder.spawn(*(("ageing", ageing) if options.ageing else ("faults", work)))
        while thread.is_alive() and not recorder.ended.wait(0.2):
            if time.monotonic() > recorder.last_step + HANG_S:
                recorder.end(Violation(f"I/O hangs: no progress for {HANG_S:g} s"))
        if recorder.ended.is_set():
            print("removing the cluster", file=sys.stderr)


def _run(options: argparse.Namespace, root: Path) -> Recorder:
    with (root / "history.log").open("w", buffering=1) as history:
        recorder = Recorder(history)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            # In a thread, because the interrupted one may hold the recorder's locks.
            signal.signal(number, lambda *_: recorder.spawn("signal", _interrupt))
        for filesystem in options.filesystem:
            if not recorder.ended.is_set():
                _run_on(filesystem, options, root, recorder)
        recorder.end()
    return recorder


def _interrupt() -> None:
    raise Interrupted


def _verdict(recorder: Recorder) -> tuple[str, str | None]:
    match recorder.failure:
        case None:
            return "passed", None
        case _, Interrupted():
            return "interrupted", None
        case thread, Violation() | OSError() as error:
            return "failed", f"{thread}: {error}"
    return "error", f"{type(recorder.failure[1]).__name__}: {recorder.failure[1]}"


def _print(report: dict[str, Any]) -> None:
    counts = {"faults": sum(report["faults"].values()), **report["operations"]}
    totals = ", ".join(f"{count:,} {name}" for name, count in counts.items())
    print(f"{report['result']}: seed {report['seed']}, {report['seconds']} s, {totals}")
    if report["message"]:
        print(report["message"])
    if report["directory"]:
        print(f"history.log, the programs' logs and the nodes' disks are in {report['directory']}")


def _layout(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Layout:
    """Return the hosts to run on, or exit if the options do not fit them."""
    name = options.site
    if options.ageing or options.packing:
        if name in SITES:
            parser.error("--ageing and --packing need separate hosts: leave out --site")
        name = SEPARATE.name
    if name == SEPARATE.name and (options.fill or HOST_FAULTS.keys() & options.faults):
        parser.error("separate hosts have no --fill, and no faults of hosts")
    return draw(options.seed, name, options.fill)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the program; return its exit code."""
    parser = _parser()
    options = parser.parse_args(argv)
    if options.ageing and (options.faults or options.packing or options.moves is not MOVES):
        parser.error("--ageing has its own workload: leave out --faults, --moves and --packing")
    if options.ageing and (options.splitting or options.count or options.qemu):
        parser.error("--ageing has no faults: leave out --splitting, --count and --qemu")
    options.layout = _layout(parser, options)
    for reason in partition.missing(), missing_for_mount(), *map(power.missing, options.filesystem):
        if reason:
            parser.exit(EXIT_CODES["error"], f"{parser.prog}: cannot run here: {reason}\n")
    try:
        root = Path(tempfile.mkdtemp(prefix="sheepfs-torture-", dir=options.directory)).resolve()
    except OSError as error:
        parser.error(f"cannot write to {options.directory}: {error.strerror}")
    recorder = _run(options, root)
    result, message = _verdict(recorder)
    keep = options.keep or message
    if not keep:
        shutil.rmtree(root)
    report = {
        "result": result,
        "message": message,
        "seed": options.seed,
        "seconds": round(time.monotonic() - recorder.started),
        "site": options.layout.name,
        "filesystems": options.filesystem,
        "faults": dict(sorted(recorder.faults.items())),
        "operations": dict(sorted(recorder.counts.items())),
        "directory": str(root) if keep else None,
    }
    if options.json:
        print(json.dumps(report, indent=2))
    else:
        _print(report)
    return EXIT_CODES[result]


if __name__ == "__main__":
    sys.exit(main())
