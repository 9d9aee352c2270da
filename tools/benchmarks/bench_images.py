"""Measure the peak memory of importing compressed images of two sizes: `tools/bench images`.

The disks are full of data. The peak is the sum of the peaks of sheepctl and its child processes.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from benchmarks.fio_jobs import MIB
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepfs.admin.transfer.compression import compressor
from sheepfs.core.errors import UsageError
from sheepfs.runtime.units import format_size, parse_size

IMAGES = ("raw.zst", "qcow2.zst")
"""One that is streamed, and one that is spooled and read by qemu-nbd."""
SAMPLE_S = 0.02
TIMEOUT_S = 3600


def _write_raw(path: Path, size_bytes: int) -> None:
    block = Random(0).randbytes(MIB // 16) * 16
    stream = compressor("zstd")
    with path.open("wb") as file:
        for offset in range(0, size_bytes, MIB):
            file.write(stream.compress(block[: size_bytes - offset]))
        file.write(stream.flush())


def _sample(pid: int, peaks_kib: dict[int, int]) -> None:
    with suppress(OSError, IndexError):  # It has ended.
        status = Path(f"/proc/{pid}/status").read_text()
        peaks_kib[pid] = int(status.split("VmHWM:")[1].split()[0])
        for task in os.listdir(f"/proc/{pid}/task"):
            for child in Path(f"/proc/{pid}/task/{task}/children").read_text().split():
                _sample(int(child), peaks_kib)


def _import_peak_mib(cluster: LocalCluster, image: Path) -> float:
    peaks_kib: dict[int, int] = {}
    with cluster.start_sheepctl("vdi", "import", str(image), "disk", "--copies", "1") as process:
        while process.poll() is None:
            _sample(process.pid, peaks_kib)
            time.sleep(SAMPLE_S)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    return sum(peaks_kib.values()) / 1024


def measure(sizes_bytes: tuple[int, int], directory: Path) -> dict[str, Any]:
    """Return image -> the peak in MiB for each size, and the ratio of the larger to the smaller."""
    cluster = LocalCluster(directory / "data", 1)
    raw, qcow2 = images = [directory / f"disk.{kind}" for kind in IMAGES]
    peaks: list[list[float]] = [[] for _ in IMAGES]
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        for size in sizes_bytes:
            _write_raw(raw, size)
            for image, found in zip(images, peaks, strict=True):
                say(f"{image.name}, {format_size(size)}")
                found.append(_import_peak_mib(cluster, image))
                if image == raw:
                    export = ("vdi", "export", "disk", str(qcow2), "--force")
                    cluster.sheepctl(*export, timeout_s=TIMEOUT_S)
                cluster.sheepctl("vdi", "delete", "disk", "--now")
    small, large = (f"peak MiB, {format_size(size)}" for size in sizes_bytes)
    return {
        kind: {small: first, large: second, "ratio": second / first}
        for kind, (first, second) in zip(IMAGES, peaks, strict=True)
    }


def table(results: dict[str, Any]) -> str:
    """Return the results as a Markdown table."""
    titles = list(next(iter(results.values())))
    rows = [["image", *titles], ["---"] * (1 + len(titles))]
    for kind, figures in results.items():
        rows.append([kind, *(f"{v:.2f}" if v < 10 else f"{v:.0f}" for v in figures.values())])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench images", description=__doc__)
    parser.add_argument("--small", default="1G", help="size of the smaller disk (default 1G)")
    parser.add_argument("--large", default="10G", help="size of the larger disk (default 10G)")
    parser.add_argument("--directory", help="for the cluster's data (default: the temporary one)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    arguments = parser.parse_args()
    try:
        small, large = parse_size(arguments.small), parse_size(arguments.large)
    except UsageError as error:
        parser.error(str(error))
    if not MIB <= small < large:
        parser.error("--small must be at least 1M, and less than --large")
    place = place_for(parser, arguments.directory, 3 * large, "a smaller --large")
    os.environ["TMPDIR"] = str(place)
    return run_in(place, partial(measure, (small, large)), table, arguments.json)
