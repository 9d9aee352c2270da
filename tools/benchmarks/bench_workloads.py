"""Measure requests on large, snapshotted, empty and uncached disks, on a cluster of its own.

--profile vm measures what a VM gets: through QEMU, with encrypted links, on a full disk that is
far larger than the caches. It needs root.
--profile ceiling measures what limits a host with many cores: the time of the busiest thread for a
request, with 16 disks through QEMU.
--profile capped runs such jobs while each thread of the mount and the nodes may use a tenth of a
core. It needs root too.
With one of the --beside options, a second cluster differs in that one respect, and both take turns.
--beside-ceph, --beside-file and --beside-aio can be added to any of them.
A run in which the hypervisor took the processors away is repeated. After a job's turns, one more
run counts the Python calls in the event loops of the mount and the nodes.
"""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any

from benchmarks import capped_profile, ceph, other_version, postgres, vm_profile
from benchmarks.own_directory import place_for, run_in, say
from benchmarks.vm_profile import VmJob
from benchmarks.workload_runs import Run, Tally, run_fio, run_pgbench
from benchmarks.workloads import (
    ON_REQUEST,
    PGBENCH,
    WORKLOADS,
    LocalFiles,
    Testbed,
    Workload,
    data_bytes,
)
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.runtime.service import argument_type
from sheepfs.runtime.units import format_size, parse_count, parse_duration, parse_size

MOST_STEAL = 0.05
ATTEMPTS = 4
FIO_DISK_BYTES = 512 << 20
AIO_MODES = ("threads", "native", "io_uring")
NOT_COUNTED = {"calls": None, "idle_calls": None}
COLUMNS = (
    ("rate", "requests/s", ",.0f"),
    ("p99_ms", "p99 ms", ".1f"),
    ("processor_us", "processor µs per request", ",.0f"),
    ("flushes", "device flushes per request", ".2f"),
    ("written_kib", "KiB written per request", ".0f"),
    ("syscalls", "read and write syscalls per request", ".1f"),
    ("calls", "Python calls per request", ",.1f"),
    ("idle_calls", "of them also when idle", ",.1f"),
)
VM_COLUMNS = (
    *COLUMNS,
    ("read_kib", "KiB read from the drive per request", ".1f"),
    ("qemu_us", "QEMU's processor µs per request", ",.0f"),
    ("copier_mib_per_s", "copier's MiB/s", ",.1f"),
    ("reader_rate", "reader's requests/s", ",.0f"),
    ("reader_p99_ms", "reader's p99 ms", ".1f"),
)
CEILING_COLUMNS = (
    ("rate", "requests/s", ",.0f"),
    ("mount_loop_us", "µs per request in the mount's loop", ",.0f"),
    ("mount_busiest_us", "in its busiest thread", ",.0f"),
    ("busiest_node_loop_us", "in the busiest node's loop", ",.0f"),
    ("nodes_busiest_us", "in the busiest thread of a node or OSD", ",.0f"),
    ("processor_us", "in all threads", ",.0f"),
    ("qemu_us", "and in QEMU", ",.0f"),
    ("read_kib", "KiB read from the drive per request", ".1f"),
)
CAPPED_COLUMNS = (
    ("rate", "requests/s", ",.0f"),
    ("processor_us", "processor µs per request", ",.0f"),
    ("mount_us", "in the mount", ",.0f"),
    ("mount_loop_us", "in its loop", ",.0f"),
    ("nodes_us", "in the nodes", ",.0f"),
    ("nodes_loop_us", "in their loops", ",.0f"),
    ("mount_busiest", "mount's busiest thread", ".1%"),
    ("nodes_busiest", "nodes' busiest thread", ".1%"),
    ("calls", "Python calls per request", ",.1f"),
)


@dataclass(frozen=True, slots=True)
class Profile:
    """What --profile chooses.

    Attributes:
        on_request: further jobs, which run only if --only names them.
        unequal: what differs between sheepfs and Ceph.
        doubts: returns the reasons not to believe a run.
        run_job: runs a job that goes through QEMU.
    """

    jobs: Sequence[Workload | VmJob]
    testbed: type[Testbed]
    disk_bytes: int
    unequal: Sequence[str]
    on_request: Sequence[Workload | VmJob] = ()
    columns: Sequence[tuple[str, str, str]] = COLUMNS
    doubts: Callable[[Run], list[str]] = lambda run: []
    run_job: Callable[[VmJob, Testbed, float, Tally], None] = vm_profile.run_job

    @property
    def by_name(self) -> dict[str, Workload | VmJob]:
        """All jobs, in the order in which they run."""
        return {job.name: job for job in (*self.jobs, *self.on_request)}


PROFILES = {
    "fio": Profile(WORKLOADS, Testbed, FIO_DISK_BYTES, ceph.UNEQUAL, ON_REQUEST),
    "vm": Profile(
        vm_profile.JOBS,
        vm_profile.Site,
        vm_profile.DISK_BYTES,
        ceph.UNEQUAL_IN_QEMU,
        on_request=[vm_profile.COMMITS_AND_READS],
        columns=VM_COLUMNS,
    ),
    "ceiling": Profile(
        capped_profile.CEILING_JOBS,
        capped_profile.CappedSite,
        capped_profile.DISK_BYTES,
        ceph.UNEQUAL_WITHOUT_CAPS,
        on_request=[capped_profile.REMOTE_READS],
        columns=CEILING_COLUMNS,
        run_job=partial(capped_profile.run_job, has_caps=False),
    ),
    "capped": Profile(
        capped_profile.JOBS,
        capped_profile.CappedSite,
        capped_profile.DISK_BYTES,
        ceph.UNEQUAL_WITH_CAPS,
        on_request=[capped_profile.REMOTE_READS],
        columns=CAPPED_COLUMNS,
        doubts=capped_profile.doubts,
        run_job=capped_profile.run_job,
    ),
}


def undisturbed(run: Callable[[], Run], attempts: int = ATTEMPTS) -> Run:
    """Return the first run without much steal time, or else the one with the least."""
    runs = [run()]
    while runs[-1].steal > MOST_STEAL and len(runs) < attempts:
        say(f"  the hypervisor took {runs[-1].steal:.0%}: once more")
        runs.append(run())
    return min(runs, key=lambda one: one.steal)


def summary(
    workload: Workload | VmJob,
    turns: Sequence[Sequence[Run]],
    counts: Sequence[dict[str, Any]] = (),
    profile: Profile = PROFILES["fio"],
) -> dict[str, Any]:
    """Return medians over the turns, and the counts of calls; either may be missing.

    Each turn, and `counts`, has our version and then the others. `beside` and `ratios` in the
    result are those of the first of `others`.
    """

    def figures(side: int) -> dict[str, Any]:
        columns = {name: [getattr(turn[side], name) for turn in turns] for name in Run._fields}
        medians = {
            name: median(values) if values and None not in values else None
            for name, values in columns.items()
        }
        doubts = Counter(doubt for turn in turns for doubt in profile.doubts(turn[side]))
        in_words = [f"in {times} of {len(turns)} turns, {doubt}" for doubt, times in doubts.items()]
        return medians | {"doubts": in_words} | (counts[side] if counts else NOT_COUNTED)

    others = [
        figures(side) | {"ratios": sorted(turn[0].rate / turn[side].rate for turn in turns)}
        for side in range(1, len(counts or turns[0]))
    ]
    return {
        "name": workload.name,
        "job": workload.title,
        "in_mean": workload.is_in_mean,
        **figures(0),
        "beside": figures(1) if others else None,
        "ratios": others[0]["ratios"] if others else [],
        "others": others,
        "disturbed": any(run.steal > MOST_STEAL for turn in turns for run in turn),
    }


def mean_ratio(rows: Sequence[dict[str, Any]]) -> float | None:
    """Return the geometric mean of the jobs' median ratios; None if there are none."""
    ratios = [median(row["ratios"]) for row in rows if row["ratios"]]
    return geometric_mean(ratios) if ratios else None


def _in_mean(rows: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    return [row for row in rows if row["in_mean"]]


def _one_copy_bytes(arguments: argparse.Namespace, spread_bytes: int) -> int:
    if arguments.profile == "vm":
        return vm_profile.data_bytes(arguments.size)
    if arguments.profile in ("ceiling", "capped"):
        return int(capped_profile.DISKS * arguments.size)
    return data_bytes(arguments.size, spread_bytes)


def _testbeds(
    arguments: argparse.Namespace, directory: Path
) -> tuple[list[Testbed], list[dict[str, Any]]]:
    """Return all systems, ours first, and a description of each other one."""
    profile = PROFILES[arguments.profile]
    kind = profile.testbed
    sizes = (arguments.size, arguments.spread)
    testbeds = [kind(directory / "ours", *sizes, None, arguments.encrypted, arguments.nodes)]
    others: list[dict[str, Any]] = []
    if beside := _name_of_other(arguments):
        testbeds.append(_other(kind, arguments, directory))
        others.append({"name": beside})
    for testbed in testbeds:
        testbed.aio = arguments.aio
    for mode in arguments.beside_aio:
        testbeds.append(kind(directory / mode, *sizes, None, arguments.encrypted, arguments.nodes))
        testbeds[-1].aio = mode
        others.append({"name": f"aio={mode}"})
    for testbed in testbeds:
        testbed.has_serial_writes = arguments.serial_writes
    if arguments.beside_ceph:
        room = _one_copy_bytes(arguments, arguments.spread)
        cache = None if arguments.profile == "fio" else vm_profile.CACHE_BYTES
        caches_data = arguments.profile in ("fio", "vm")
        peer = ceph.Ceph(directory / "ceph", *sizes, arguments.nodes, room, cache, caches_data)
        testbeds.append(peer)
        others.append({"name": f"Ceph {peer.version()}", "unequal": profile.unequal})
    if arguments.beside_file:
        testbeds.append(LocalFiles(directory / "files", *sizes))
        others.append({"name": "a local file"})
    return testbeds, others


def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Start the clusters, and run each job in turns."""
    testbeds, others = _testbeds(arguments, directory)
    jobs = PROFILES[arguments.profile].by_name
    chosen = [job for name, job in jobs.items() if name in arguments.only]
    rows = []
    with ExitStack() as stack:
        for testbed in testbeds:
            say(f"starting a cluster in {testbed.directory}")
            stack.callback(testbed.destroy)
            stack.callback(testbed.detach_all)
            stack.callback(say, f"removing {testbed.directory}")
            testbed.start()
        for number, workload in enumerate(chosen, 1):
            say(f"{number}/{len(chosen)} {workload.title}")
            rows.append(_measure_job(arguments, workload, testbeds))
            if ratios := _ratios_in_words(rows[-1:], others):
                say(f"  {ratios}")
        peaks = [testbed.peak_mib() for testbed in testbeds]
    in_mean = _in_mean(rows)
    settings = (
        "profile",
        "size",
        "spread",
        "encrypted",
        "nodes",
        "runtime",
        "aio",
        "serial_writes",
    )
    return {
        "beside": others[0]["name"] if others else None,
        "others": [
            other | {"geometric_mean": mean_ratio([row["others"][number] for row in in_mean])}
            for number, other in enumerate(others)
        ],
        **{name: getattr(arguments, name) for name in settings},
        "jobs": rows,
        "geometric_mean": mean_ratio(in_mean),
        "peak_mib": peaks,
    }


def _measure_job(
    arguments: argparse.Namespace, workload: Workload | VmJob, testbeds: Sequence[Testbed]
) -> dict[str, Any]:
    """Tell each result as it comes, so that an interrupted benchmark is not in vain."""

    def once(testbed: Testbed, counts_calls: bool = False) -> Tally:
        tally = Tally(counts_calls)
        if isinstance(workload, VmJob):
            PROFILES[arguments.profile].run_job(workload, testbed, arguments.runtime, tally)
        else:
            job = run_pgbench if workload is PGBENCH else run_fio
            job(workload, testbed, arguments.runtime, tally)
        return tally

    def timed(testbed: Testbed) -> Run:
        return undisturbed(lambda: once(testbed).run(), arguments.attempts)

    def counted(testbed: Testbed) -> dict[str, Any]:
        tally = once(testbed, counts_calls=True)
        return tally.calls_per_request(tally.count_idle(arguments.runtime))

    turns, counts = [], []
    for number in range(0 if arguments.calls_only else arguments.turns):
        turns.append([timed(testbed) for testbed in testbeds])
        rates = _cell([run.rate for run in turns[-1]], ",.0f")
        costs = _cell([run.processor_us for run in turns[-1]], ",.0f")
        say(f"  turn {number + 1}/{arguments.turns}: {rates} a second, {costs} processor µs each")
    if not arguments.no_calls:
        counts = [counted(one) if one.runs_python else NOT_COUNTED for one in testbeds]
        calls, idle = ([count[key] for count in counts] for key in ("calls", "idle_calls"))
        say(f"  {_cell(calls, ',.1f')} calls a request, {_cell(idle, ',.1f')} also when idle")
    if isinstance(workload, Workload):
        for testbed in testbeds:
            testbed.detach_all()
    return summary(workload, turns, counts, PROFILES[arguments.profile])


def _ratios_in_words(rows: Sequence[dict[str, Any]], others: Sequence[dict[str, Any]]) -> str:
    """Return the jobs' mean ratio to each other system; nothing if no rates were measured."""
    return ", ".join(
        f"{mean:.2f} times {other['name']}"
        for number, other in enumerate(others)
        if (mean := mean_ratio([row["others"][number] for row in rows]))
    )


def _doubts_in_words(rows: Sequence[dict[str, Any]], others: Sequence[dict[str, Any]]) -> str:
    names = ["this version", *(other["name"] for other in others)]
    return "\n".join(
        f"- {row['job']}, {name}: {'; '.join(side['doubts'])}."
        for row in rows
        for name, side in zip(names, [row, *row["others"]], strict=True)
        if side["doubts"]
    )


def _cell(values: Sequence[float | None], form: str) -> str:
    return " / ".join("-" if value is None else format(value, form) for value in values)


def _name_of_other(arguments: argparse.Namespace) -> str | None:
    if arguments.beside_spread:
        return format_size(arguments.beside_spread)
    if arguments.beside_plain:
        return "plain"
    return "twins" if arguments.beside_twins else arguments.beside


def _other(kind: type[Testbed], arguments: argparse.Namespace, directory: Path) -> Testbed:
    testbed = kind(
        directory / "beside",
        arguments.size,
        arguments.beside_spread or arguments.spread,
        other_version.unpack(arguments.beside, directory / "source") if arguments.beside else None,
        arguments.encrypted and not arguments.beside_plain,
        arguments.nodes,
    )
    if arguments.beside_twins:
        testbed.env["SHEEPFS_KERNELS"] = "0"
    return testbed


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table, ready for docs/reference/performance.md."""
    others = results["others"]
    has_ratios = any(row["ratios"] for row in results["jobs"])
    columns = PROFILES[results.get("profile", "fio")].columns
    titles = ["job", *(title for _, title, _ in columns)]
    titles += [f"× {other['name']} (lowest, highest)" for other in others if has_ratios]  # noqa: RUF001
    lines = [titles, ["---"] * len(titles)]
    for row in results["jobs"]:
        sides = [row, *row["others"]]
        is_doubted = any(side["doubts"] for side in sides)
        cells = [row["job"] + " ~" * row["disturbed"] + " ?" * is_doubted]
        cells += [_cell([side[key] for side in sides], form) for key, _, form in columns]
        cells += [
            f"{median(ratios):.2f} ({ratios[0]:.2f}, {ratios[-1]:.2f})"
            for other in row["others"]
            if (ratios := other["ratios"])
        ]
        lines.append(cells)
    text = "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
    if others:
        text += f"\n\nCells: this version / {' / '.join(other['name'] for other in others)}."
    in_mean = _in_mean(results["jobs"])
    if means := _ratios_in_words(in_mean, others):
        which = "these" if in_mean == results["jobs"] else f"the first {len(in_mean)}"
        text += f"\n\nGeometric mean of {which} jobs: {means}."
    daemon, mount = (
        " / ".join(f"{peaks[kind]:.0f}" for peaks in results["peak_mib"])
        for kind in ("daemon", "mount")
    )
    text += f"\n\nPeak memory: {daemon} MiB in a daemon, {mount} MiB in a mount."
    if any(row["disturbed"] for row in results["jobs"]):
        text += f"\n\n~ In all attempts at a run the hypervisor took over {MOST_STEAL:.0%}."
    if doubts := _doubts_in_words(results["jobs"], others):
        text += f"\n\n? Do not take these rates for ceilings:\n\n{doubts}"
    for other in others:
        if unequal := other.get("unequal"):
            text += f"\n\nWhat is unequal between sheepfs and {other['name']}:\n"
            text += "".join(f"\n- {line}" for line in unequal)
    return text


def _jobs_in_words() -> str:
    lists = [
        f"With --profile {name}: {', '.join(job.name for job in profile.jobs)}; and only if named:"
        f" {', '.join(job.name for job in profile.on_request)}."
        for name, profile in PROFILES.items()
    ]
    return " ".join([*lists, "pgbench needs root, and installs Debian's postgresql"])


def build_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(prog="tools/bench workloads", description=__doc__)
    add = parser.add_argument
    size = argument_type(lambda text: parse_size(text, "size", OBJECT_SIZE))
    turns = argument_type(lambda text: parse_count(text, "turns", 1, 1000))
    nodes = argument_type(lambda text: parse_count(text, "nodes", 3, 16))
    runtime = argument_type(lambda text: max(parse_duration(text, "runtime", "s"), 0.01))
    beside = parser.add_mutually_exclusive_group().add_argument
    beside("--beside", metavar="COMMIT", help="measure this commit, too, and tell the ratio")
    beside("--beside-spread", type=size, metavar="SIZE", help="compare with another --spread")
    beside("--beside-twins", action="store_true", help="compare with the kernels' Python twins")
    beside("--beside-plain", action="store_true", help="compare --encrypted with no encryption")
    add("--beside-ceph", action="store_true", help="compare with a throw-away Ceph from Debian")
    add("--beside-file", action="store_true", help="compare with a local file, with direct I/O")
    add(
        "--beside-aio",
        nargs="+",
        choices=AIO_MODES,
        default=[],
        metavar="MODE",
        help="compare with these modes of --aio, each on a cluster of its own",
    )
    add("--aio", choices=AIO_MODES, default="threads", help="QEMU's mode (default threads)")
    add(
        "--serial-writes", action="store_true", help="lock a file for each write, as old kernels do"
    )
    add("--profile", choices=PROFILES, default="fio", help="which set of jobs (default fio)")
    add("--encrypted", action="store_true", help="encrypt all traffic, as between hosts")
    add("--only", nargs="+", metavar="JOB", help=_jobs_in_words())
    add("--turns", type=turns, default="3", metavar="N", help="runs of each job (default 3)")
    add(
        "--runtime",
        type=runtime,
        default="20",
        metavar="S",
        help="seconds per run (default 20), after a warm-up of a quarter of that",
    )
    add(
        "--attempts",
        type=argument_type(lambda text: parse_count(text, "attempts", 1, 1000)),
        default=ATTEMPTS,
        metavar="N",
        help=f"at a run that the hypervisor disturbs (default {ATTEMPTS})",
    )
    calls = parser.add_mutually_exclusive_group().add_argument
    calls("--calls-only", action="store_true", help="count Python calls, and measure no rates")
    calls("--no-calls", action="store_true", help="leave out the run that counts Python calls")
    add("--nodes", type=nodes, default="3", metavar="N", help="for the three copies (default 3)")
    add("--size", type=size, help="of a full disk (default 512M; vm: 8G; ceiling, capped: 16M)")
    add("--spread", type=size, default="64G", help="of the large, thin disk (default 64G)")
    add("--directory", help="for the clusters' data (default: the temporary one)")
    add("--json", action="store_true", help="print JSON instead of a table")
    return parser


def parse(
    parser: argparse.ArgumentParser, words: Sequence[str] | None = None
) -> argparse.Namespace:
    """Parse a command line, and fill in the defaults that depend on the profile."""
    arguments = parser.parse_args(words)
    profile, uses_qemu = PROFILES[arguments.profile], arguments.profile != "fio"
    arguments.size = arguments.size or profile.disk_bytes
    arguments.encrypted |= uses_qemu
    arguments.only = arguments.only or [job.name for job in profile.jobs]
    names = list(profile.by_name)
    for name in arguments.only:
        if name not in names:
            parser.error(f"--profile {arguments.profile} has no job {name}: try {', '.join(names)}")
    if uses_qemu and arguments.beside_spread:
        parser.error(f"--beside-spread needs a spread disk: --profile {arguments.profile} has none")
    arguments.beside_aio = list(dict.fromkeys(arguments.beside_aio))
    if not uses_qemu and (arguments.beside_aio or arguments.aio != "threads"):
        parser.error("--aio and --beside-aio need QEMU: add --profile vm")
    if arguments.profile == "capped" and arguments.beside_file:
        parser.error("--profile capped cannot run with --beside-file: a file has no threads to cap")
    return arguments


def main() -> int:
    """Entry point."""
    parser = build_parser()
    arguments = parse(parser)
    if arguments.beside_plain and not arguments.encrypted:
        parser.error("--beside-plain needs --encrypted")
    if arguments.beside_ceph and PGBENCH.name in arguments.only:
        parser.error("pgbench needs a file, so it cannot run with --beside-ceph")
    if arguments.beside_ceph and not ceph.is_unpacked():
        parser.error(f"{ceph.PACKAGES} has no Ceph: tools/bench workloads --beside-ceph fetches it")
    if PGBENCH.name in arguments.only and not postgres.find_programs():
        parser.error(f"pgbench cannot run: {postgres.NEEDS}")
    spreads = [arguments.spread] * (1 + len(arguments.beside_aio))
    if _name_of_other(arguments):
        spreads.append(arguments.beside_spread or arguments.spread)
    needed = sum(3 * _one_copy_bytes(arguments, spread) for spread in spreads)
    one_copy = _one_copy_bytes(arguments, arguments.spread)
    needed += one_copy if arguments.beside_file else 0
    needed += arguments.nodes * (one_copy + ceph.SPARE_BYTES) if arguments.beside_ceph else 0
    place = place_for(parser, arguments.directory, needed, "a smaller --size and --spread")
    return run_in(place, partial(measure, arguments), table, arguments.json)
