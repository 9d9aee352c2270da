"""What a host pays to keep the metadata on its drives, while each disk gets hourly snapshots.

As a program, this is `sheepctl` on a host whose drives are those of a local cluster.
"""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.machine_counters import peak_mib, processor_s
from sheepctl.__main__ import main as sheepctl
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepfs.admin.repair import export_directory
from sheepfs.runtime.service import run_program
from sheephost.machine.machine import Machine
from sheephost.restore import metadata_copies
from storaged.store import superblock

HOUR_S = 3600
MINUTE_S = 60
MIB = 1 << 20
PATIENCE_S = 300.0


def _drives(directory: Path) -> list[Path]:
    return sorted(path.parent for path in directory.rglob(superblock.NAME))


def _wait_for_copies(cluster: LocalCluster, files: list[Path], name: str) -> float:
    """Create a disk, and return the seconds until these files of increments all name it."""
    cluster.sheepctl("vdi", "create", name, "1G")
    began = time.monotonic()
    while not all(file.exists() and name.encode() in file.read_bytes() for file in files):
        if time.monotonic() > began + PATIENCE_S:
            raise TimeoutError(f"the disk {name} has not reached the drives")
        time.sleep(0.1)
    return time.monotonic() - began


def _percent_busy(pids: list[int], rotate: Callable[[int], None], disks: range) -> list[float]:
    """Rotate these disks' snapshots in a minute; return each process's share of a core."""
    began, before = time.monotonic(), list(map(processor_s, pids))
    for count, disk in enumerate(disks, 1):
        rotate(disk)
        time.sleep(max(0.0, began + MINUTE_S * count / len(disks) - time.monotonic()))
    # Not the elapsed time: a machine that falls behind must not look less busy.
    return [100 * (processor_s(pid) - s) / MINUTE_S for pid, s in zip(pids, before, strict=True)]


def _resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE") / MIB


def measure(
    cluster: LocalCluster, directory: Path, disks: int, rotate: Callable[[int], None]
) -> dict[str, float]:
    """Return the figures by their titles.

    Args:
        directory: of the cluster.
        rotate: gives the disk with this number a new snapshot, and deletes its oldest.
    """
    etcd, a_minute = cluster.etcd.pid, disks * MINUTE_S // HOUR_S
    assert etcd is not None
    command = [sys.executable, "-m", __name__, str(directory), "metadata"]
    where = ["--etcd", cluster.etcd_address, "--cluster", cluster.cluster]
    # The second export is the usual case, since it also reads the one before it.
    for _ in range(2):
        before_s = sum(os.times()[2:4])
        subprocess.run([*command, "backup", *where], check=True, stdout=subprocess.DEVNULL)
    exporting = 100 * (sum(os.times()[2:4]) - before_s) / HOUR_S
    places = [drive / metadata_copies.ON_DRIVE for drive in _drives(directory)]
    exports = [export_directory.generations(place)[-1] for place in places]
    files = list(map(export_directory.increments_of, exports))
    (etcd_alone,) = _percent_busy([etcd], rotate, range(a_minute))
    etcd_mib = _resident_mib(etcd)
    with subprocess.Popen([*command, "follow", *where]) as follower:
        try:
            _wait_for_copies(cluster, files, "at-the-start")
            start_s, start_bytes = processor_s(follower.pid), files[0].stat().st_size
            others = range(a_minute, 2 * a_minute)
            following, etcd_followed = _percent_busy([follower.pid, etcd], rotate, others)
            delay_s = _wait_for_copies(cluster, files, "at-the-end")
            hourly_bytes = (files[0].stat().st_size - start_bytes) * HOUR_S / MINUTE_S
            return {
                "follower and hourly export, % of a core": following + exporting,
                "follower, % of a core": following,
                "hourly export, % of a core": exporting,
                "etcd without the follower, % of a core": etcd_alone,
                "etcd with the follower, % of a core": etcd_followed,
                "etcd without the follower, MiB": etcd_mib,
                "etcd with the follower, MiB": _resident_mib(etcd),
                "follower's start, processor seconds": start_s,
                "follower's start, MiB": peak_mib(follower.pid),
                "follower, MiB": _resident_mib(follower.pid),
                "increments, MiB an hour on each drive": hourly_bytes / MIB,
                "export, MiB an hour on each drive": exports[0].stat().st_size / MIB,
                "seconds until a new disk is on all drives": delay_s,
            }
        finally:
            follower.kill()


def _run_sheepctl(directory: Path) -> None:
    """Run it as on a host that has the cluster's drives."""
    machine = Machine(directory / "host")
    places = machine.first_place.parent
    if not places.exists():
        places.mkdir(parents=True)
        for number, drive in enumerate(_drives(directory), 1):
            (places / f"disk{number}").symlink_to(drive)
    gc.set_threshold(50_000)  # As the real program does, because it changes the costs.
    run_program(lambda: sheepctl(machine=machine))


if __name__ == "__main__":
    _run_sheepctl(Path(sys.argv.pop(1)))
