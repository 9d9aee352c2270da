"""Measure a scheduled backup of many VMs, beside an earlier version.

Each version has a cluster of its own, with one mount and one scheduler. The VMs are domains of
libvirt's test driver. Each has UEFI variables and two disks, which are in use and change before
every run. The versions take turns. The exit code is 1 if the median ratio is over the limit.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any
from uuid import UUID

from benchmarks import other_version
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import StartError, wait_for
from sheepfs.runtime.units import parse_size

BASELINE = "1f8133bb"
LIMIT = 1.1
REBOOTED_EVERY = 20
"""Between two runs, one of so many VMs changes its UEFI variables."""
_DOMAIN = """<domain type='test'><name>vm{number}</name><uuid>{uuid}</uuid><memory>1024</memory>
<os><type>hvm</type><loader readonly='yes' type='pflash'>/code.fd</loader>
<nvram>{nvram}</nvram></os><devices>{disks}</devices></domain>"""
_DISK = "<disk type='file'><source file='{path}'/><target dev='vd{letter}'/></disk>"


class Site:
    """The cluster of one version, and its VMs."""

    def __init__(self, directory: Path, source: Path, vms: int) -> None:
        self._directory, self._vms = directory, vms
        self._cluster = LocalCluster(directory / "data", 1)
        self._cluster.env["PYTHONPATH"] = f"{source}:{source / 'tools'}"
        self._files: list[int] = []

    def _line(self, *words: str) -> list[str]:
        return [sys.executable, "-m", "sheepctl", *self._cluster.options, *words]

    def _ask(self, *words: str) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            self._line(*words), env=os.environ | self._cluster.env, cwd=self._directory,
            capture_output=True, text=True, check=False,
        )  # fmt: skip
        if done.returncode:
            raise StartError(f"sheepctl {' '.join(words)}: {done.stdout}{done.stderr}")
        return done

    def start(self, stack: ExitStack) -> None:
        """Start the cluster, the VMs and the scheduler; `stack` stops them."""
        top, cluster = self._directory, self._cluster
        stack.callback(cluster.stop)
        cluster.start()
        cluster.mount(top / "mnt")
        domains = "".join(self._make_vm(number, stack) for number in range(self._vms))
        (top / "node.xml").write_text(f"<node>{domains}</node>")
        self._ask("backup", "target", "add", "far", str(top / "far"), "--key-file", "key")
        later = time.strftime("%H:%M", time.gmtime(time.time() + 12 * 3600))
        rules = "--at", later, "--time-zone", "UTC", "--keep-last", "2", "--backup", "far"
        self._ask("schedule", "add", "nightly", "*", *rules)
        guests = "--libvirt", f"test://{top}/node.xml", "--agents", str(top)
        cluster.scheduler.argv = self._line("schedule", "serve", *guests)
        cluster.scheduler.env = cluster.env
        cluster.scheduler.start()
        wait_for(lambda: "no host" not in self._ask("schedule", "list").stderr, 120, "a scheduler")

    def _make_vm(self, number: int, stack: ExitStack) -> str:
        disks = ""
        for letter in "ab":
            path = self._directory / f"mnt/vm{number}-{letter}.raw"
            self._files.append(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
            stack.callback(os.close, self._files[-1])
            os.ftruncate(self._files[-1], 1 << 30)
            disks += _DISK.format(path=path, letter=letter)
        nvram = self._write_nvram(number)
        return _DOMAIN.format(number=number, uuid=UUID(int=number + 1), nvram=nvram, disks=disks)

    def _write_nvram(self, number: int) -> Path:
        path = self._directory / f"vm{number}_VARS.fd"
        path.write_bytes(os.urandom(8 << 10).ljust(528 << 10, b"\xff"))
        return path

    def run(self, turn: int, changed_bytes: int) -> float:
        """Change the VMs, and return the seconds that the next run takes."""
        for file in self._files:
            os.pwrite(file, os.urandom(changed_bytes), turn * changed_bytes)
            os.fsync(file)
        for number in range(turn % REBOOTED_EVERY, self._vms, REBOOTED_EVERY):
            self._write_nvram(number)
        began = time.monotonic()
        last = json.loads(self._ask("schedule", "run", "nightly", "--json").stdout)["last_run"]
        if (last["outcome"], last["disks"]) != ("ok", len(self._files)):
            raise StartError(f"the run was not clean: {last}")
        return time.monotonic() - began

    def check_states(self) -> None:
        """Refuse a result for which not every VM's state was backed up."""
        points = json.loads(self._ask("backup", "list", "far", "--json").stdout)
        if len({point["name"] for point in points}) != len(self._files) + self._vms:
            raise StartError("the target lacks the state of some VMs")


def measure(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    """Return the seconds of each run, and the median ratio of those after the first."""
    source = other_version.unpack(arguments.beside, directory / "source", "tools")
    sources = {"ours": other_version.REPOSITORY, "beside": source}
    sites = {name: Site(directory / name, code, arguments.vms) for name, code in sources.items()}
    runs = []
    with ExitStack() as stack:
        say(f"making {arguments.vms} VMs for each version")
        for site in sites.values():
            site.start(stack)
        for turn in range(1 + arguments.turns):
            say(f"run {turn + 1}")
            order = sorted(sites, reverse=bool(turn % 2))
            runs.append({name: sites[name].run(turn, arguments.changed) for name in order})
        sites["ours"].check_states()
    ratio = median(run["ours"] / run["beside"] for run in runs[1:])
    return {"vms": arguments.vms, "beside": arguments.beside, "runs": runs, "ratio": ratio}


def table(results: dict[str, Any]) -> str:
    """Return the results as a table."""
    lines = [f"| run | this version | {results['beside']} | ratio |", "| --- | --- | --- | --- |"]
    for number, run in enumerate(results["runs"], 1):
        ours, beside = run["ours"], run["beside"]
        lines.append(f"| {number} | {ours:.1f} s | {beside:.1f} s | {ours / beside:.2f} |")
    verdict = f"After the first run, the median ratio is {results['ratio']:.2f} (limit: {LIMIT})."
    return "\n".join([*lines, "", verdict])


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench vms", description=__doc__)
    add = parser.add_argument
    add("--directory", help="for the clusters (default: the temporary one)")
    add("--vms", type=int, default=200, metavar="N", help="default 200")
    add("--turns", type=int, default=3, metavar="N", help="runs after the first (default 3)")
    add("--changed", type=parse_size, default="256K", help="of each disk (default 256K)")
    add("--beside", default=BASELINE, metavar="COMMIT", help=f"default {BASELINE}")
    add("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    if min(arguments.vms, arguments.turns, arguments.changed) < 1:
        parser.error("--vms, --turns and --changed are at least 1")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    data_bytes = 2 * arguments.vms * (1 + arguments.turns) * arguments.changed
    place = place_for(parser, arguments.directory, (2 << 30) + 4 * data_bytes, "fewer --vms")
    results: dict[str, Any] = {}

    def work(directory: Path) -> dict[str, Any]:
        results.update(measure(arguments, directory))
        return results

    return run_in(place, work, table, arguments.json) or int(results["ratio"] > LIMIT)
