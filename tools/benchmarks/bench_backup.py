"""Measure backups beside restic, on the same image and target: `tools/bench backup`.

The image is a full disk whose data compresses to half; changes are scattered blocks of 4 KiB that
do not compress. Times are those of whole commands, and a restore's includes the flush. Every
restore is compared with the image.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from benchmarks.fio_jobs import MIB
from benchmarks.machine_counters import peak_mib_until_exit
from benchmarks.own_directory import place_for, run_in, say
from benchmarks.seaweedfs import WEED, S3Server
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.backup.targets.directory import DirectoryStore
from sheepfs.admin.backup.targets.s3 import S3Store
from sheepfs.admin.backup.targets.store import Store
from sheepfs.core.errors import UsageError
from sheepfs.core.geometry import BLOCK_SIZE
from sheepfs.runtime.units import format_size, parse_size

WAIT_S = 60


class Cost(NamedTuple):
    """What a command took."""

    seconds: float
    peak_mib: float


def _fill(path: Path, size_bytes: int, random: Random) -> None:
    half = BLOCK_SIZE // 2
    with path.open("r+b") as file:
        for _ in range(size_bytes // MIB):
            blocks = (random.randbytes(half) + bytes(half) for _ in range(MIB // BLOCK_SIZE))
            file.write(b"".join(blocks))
        file.flush()
        os.fsync(file.fileno())


def _change(path: Path, random: Random) -> int:
    """Overwrite 1 % of the blocks; return how many bytes that is."""
    blocks = path.stat().st_size // BLOCK_SIZE
    chosen = random.sample(range(blocks), blocks // 100)
    with path.open("r+b", buffering=0) as file:
        for block in chosen:
            os.pwrite(file.fileno(), random.randbytes(BLOCK_SIZE), block * BLOCK_SIZE)
        os.fsync(file.fileno())
    return len(chosen) * BLOCK_SIZE


class _Bench:
    """A mounted cluster, and a place for targets: a bucket, or without a server a directory."""

    def __init__(self, cluster: LocalCluster, server: S3Server | None, directory: Path) -> None:
        self._cluster, self._server, self._directory = cluster, server, directory
        self._mount = directory / "mnt"
        self._random = Random(0)
        self._environment = {
            name: text
            for name, text in os.environ.items()
            if not name.startswith(("AWS_", "RESTIC_")) and not name.lower().endswith("_proxy")
        }
        self._environment |= {"RESTIC_PASSWORD": "bench", "RESTIC_CACHE_DIR": f"{directory}/cache"}
        if server:
            self._environment |= {
                "AWS_ENDPOINT_URL": server.admin.endpoint,
                "AWS_DEFAULT_REGION": server.admin.region,
                "AWS_ACCESS_KEY_ID": server.admin.access_key,
                "AWS_SECRET_ACCESS_KEY": server.admin.secret_key,
            }
        cluster.mount(self._mount)
        self._ours = self._theirs = ""

    def _run(self, *argv: str | Path, written: Path | None = None) -> Cost:
        """Run a program; the time includes the flush of the file that it has written."""
        os.sync()
        start = time.monotonic()
        with subprocess.Popen(argv, env=self._environment, stdout=subprocess.DEVNULL) as process:
            peak_mib = peak_mib_until_exit(process)
        if process.returncode:
            raise subprocess.CalledProcessError(process.returncode, process.args)
        if written:
            with written.open("rb") as file:
                os.fsync(file.fileno())
        return Cost(time.monotonic() - start, peak_mib)

    def _backup(self, *arguments: str | Path) -> Cost:
        sheepctl = (sys.executable, "-m", "sheepctl", *self._cluster.options)
        return self._run(*sheepctl, "backup", *arguments)

    def _restic(self, *arguments: str | Path) -> tuple[str | Path, ...]:
        repository = self._theirs
        if self._server:
            repository = f"s3:{self._server.admin.endpoint}/{repository.removeprefix('s3://')}"
        return ("restic", "--quiet", "--repo", repository, *arguments)

    def _new_location(self, name: str) -> str:
        return self._server.new_url() if self._server else str(self._directory / name)

    def _new_repository(self, name: str) -> None:
        self._theirs = self._new_location(name)
        self._run(*self._restic("init"))

    def _stored_mib(self) -> tuple[float, float]:
        sizes = []
        for url in (self._ours, self._theirs):
            store: Store = S3Store(url, self._server.admin) if self._server else DirectoryStore(url)
            with closing(store):
                sizes.append(sum(each.size_bytes for each in store.list("")) / MIB)
        return sizes[0], sizes[1]

    def _create(self, name: str, size_bytes: int) -> Path:
        self._cluster.sheepctl("vdi", "create", name, str(size_bytes))
        wait_for((path := self._mount / f"{name}.raw").exists, WAIT_S, f"{path} to appear")
        return path

    def _prepare(self, name: str, size_bytes: int) -> Path:
        """Make a full disk, and an empty target of the same name."""
        say(f"writing {format_size(size_bytes)}")
        _fill(image := self._create(name, size_bytes), size_bytes, self._random)
        self._ours = self._new_location(name)
        self._backup("target", "add", name, self._ours, "--key-file", self._directory / "key")
        return image

    def _compare_and_delete(self, image: Path, copy: Path) -> None:
        wait_for(copy.exists, WAIT_S, f"{copy} to appear")
        subprocess.run(("cmp", image, copy), check=True)
        copy.unlink()

    def _restore_file(self, image: Path) -> Cost:
        copy = self._directory / "restored.raw"
        cost = self._backup("restore", image.stem, image.stem, "--file", copy)
        self._compare_and_delete(image, copy)
        return cost

    def _restore_disk(self, image: Path) -> Cost:
        cost = self._backup("restore", image.stem, image.stem, "--name", f"{image.stem}-copy")
        self._compare_and_delete(image, image.with_stem(f"{image.stem}-copy"))
        return cost

    def _restic_restores(self, image: Path) -> tuple[Cost, Cost]:
        """Restore to a local file, and to a disk."""
        root = self._directory / "restic-restored"
        copy = root / image.relative_to("/")
        to_file = self._run(*self._restic("restore", "latest", "--target", root), written=copy)
        self._compare_and_delete(image, copy)
        copy = self._create("restic-copy", image.stat().st_size)
        script = 'to=$1; shift; "$@" | dd of="$to" bs=4M iflag=fullblock conv=notrunc,fsync 2>&1'
        to_disk = self._run("sh", "-c", script, "sh", copy, *self._restic("dump", "latest", image))
        self._compare_and_delete(image, copy)
        return to_file, to_disk

    def beside_restic(self, size_bytes: int, increments: int) -> dict[str, Sequence[float]]:
        """Return figure -> that of sheepfs, and restic's or the one named in its title."""
        image = self._prepare("small", size_bytes)
        say("full backups")
        shutil.copyfile(image, local := self._directory / "local.raw")
        self._new_repository("restic-local")
        from_local = self._run(*self._restic("backup", local))
        local.unlink()
        self._new_repository("restic")
        ours, theirs = ("run", "small", "small"), self._restic("backup", "--force", image)
        full = self._backup(*ours), self._run(*theirs)
        stored = self._stored_mib()
        say("restores")
        to_file, to_disk = self._restore_file(image), self._restore_disk(image)
        their_file, their_disk = self._restic_restores(image)
        say("increments")
        changed_mib = _change(image, self._random) / MIB
        increment = self._backup(*ours), self._run(*theirs)
        added = [now - then for now, then in zip(self._stored_mib(), stored, strict=True)]
        for _ in range(increments - 1):
            _change(image, self._random)
            self._backup(*ours)
        aged = self._restore_file(image)
        return {
            "full backup, s": [cost.seconds for cost in full],
            "full backup, s; restic reads a local copy": (full[0].seconds, from_local.seconds),
            "full backup, MiB stored": stored,
            "restore to a file, s": (to_file.seconds, their_file.seconds),
            "restore to a disk, s": (to_disk.seconds, their_disk.seconds),
            "increment of 1 %, s": [cost.seconds for cost in increment],
            "increment of 1 %, MiB stored": added,
            "increment of 1 %, MiB stored; beside the MiB changed": (added[0], changed_mib),
            f"restore after {increments} increments, s; beside none": (
                aged.seconds,
                to_file.seconds,
            ),
            "peak MiB, full backup": [cost.peak_mib for cost in full],
            "peak MiB, increment": [cost.peak_mib for cost in increment],
            "peak MiB, restore to a file": (to_file.peak_mib, their_file.peak_mib),
        }

    def peaks_mib(self, size_bytes: int) -> dict[str, float]:
        """Return the peak memory of sheepctl, for another disk."""
        image = self._prepare("large", size_bytes)
        say("its backups and restores")
        full = self._backup("run", "large", "large")
        _change(image, self._random)
        return {
            "full backup": full.peak_mib,
            "increment": self._backup("run", "large", "large").peak_mib,
            "restore to a file": self._restore_file(image).peak_mib,
        }


def measure(arguments: argparse.Namespace, size_bytes: int, directory: Path) -> dict[str, Any]:
    """Return figure -> that of sheepfs, the one that it stands beside, and their ratio."""
    cluster = LocalCluster(directory / "data", 3)
    server = S3Server(directory / "s3") if arguments.target == "s3" else None
    with ExitStack() as stack:
        if server:
            stack.callback(server.stop)
            server.start()
        stack.callback(cluster.stop)
        cluster.start()
        bench = _Bench(cluster, server, directory)
        rows = bench.beside_restic(size_bytes, arguments.increments)
        if (times := arguments.times) > 1:
            for job, peak in bench.peaks_mib(times * size_bytes).items():
                title = f"peak MiB, {job}"
                rows[f"{title}, at {times} times the size; beside 1"] = peak, rows[title][0]
    return {
        title: {"sheepfs": ours, "beside": other, "ratio": ours / other}
        for title, (ours, other) in rows.items()
    }


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table."""
    rows = [["figure", "sheepfs", "restic, or as named", "ratio"], ["---"] * 4]
    for title, figures in results.items():
        rows.append([title, *(f"{v:.2f}" if v < 100 else f"{v:.0f}" for v in figures.values())])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench backup", description=__doc__)
    add = parser.add_argument
    add("--size", default="1G", help="of the disk (default 1G)")
    add("--target", choices=("s3", "directory"), default="s3", help="default: s3, on SeaweedFS")
    add("--increments", type=int, default=30, metavar="N", help="before the last restore (30)")
    add("--times", type=int, default=10, metavar="N", help="size of a second disk (10; 1: none)")
    add("--directory", help="for the cluster's data and the targets (default: the temporary one)")
    add("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    try:
        size = parse_size(arguments.size) // MIB * MIB
    except UsageError as error:
        parser.error(str(error))
    if min(size, arguments.increments, arguments.times) < 1:
        parser.error("--size must be at least 1M, and --increments and --times at least 1")
    if not shutil.which("restic"):
        parser.error("restic is not installed: apt-get install restic")
    if arguments.target == "s3" and not WEED.exists():
        parser.error("SeaweedFS is missing: install micromamba, or give --target directory")
    # Three copies each of the disks, of what snapshots keep and of two restored ones; the targets.
    needed = (15 + 8 * arguments.times) * size
    place = place_for(parser, arguments.directory, needed, "a smaller --size or --times")
    return run_in(place.resolve(), partial(measure, arguments, size), table, arguments.json)
