"""A drive that does a fixed number of requests a second, with ext4 on it. It needs root.

It is a loop device on a file that qemu-storage-daemon exports through a throttle. Requests are
served in order, and cost the same whatever their size or place.
"""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from sheepctl.quickstart.local_cluster import is_mounted, unmount_lazily
from sheepctl.quickstart.processes import ManagedProcess

SIZE_BYTES = 32 << 30
"""Large enough for a node to choose its largest log. The image is sparse."""
LOOK_EVERY_S = 0.05
STALL_LOOKS = 5
"""A drive has stalled if it had requests at so many looks in a row, and completed none."""


@contextmanager
def slow_drive(directory: Path, iops: int) -> Iterator[Path]:
    """Make a drive in a new directory, and yield where it is mounted."""
    image, export, mounted = (directory / name for name in ("image", "export", "files"))
    mounted.mkdir(parents=True)
    export.touch()
    with image.open("wb") as file:
        file.truncate(SIZE_BYTES)
    _run("mkfs.ext4", "-q", "-m0", "-Elazy_journal_init=1", image)
    line = [
        *("qemu-storage-daemon", "--object", f"throttle-group,id=limit,x-iops-total={iops}"),
        *("--blockdev", "file,node-name=image,filename=image,cache.no-flush=on,discard=unmap"),
        *("--blockdev", "throttle,node-name=slow,throttle-group=limit,file=image,discard=unmap"),
        *("--export", "fuse,id=export,node-name=slow,mountpoint=export,writable=on"),
    ]
    server = ManagedProcess("drive", directory, line)
    with ExitStack() as stack:
        stack.callback(image.unlink)
        stack.callback(unmount_lazily, export)
        stack.callback(server.kill)
        server.start()
        server.wait_ready(lambda: is_mounted(export), 30)
        _serve_in_order(export)
        # Without direct I/O, the page cache of the export would answer reads at no cost.
        device = _run("losetup", "--find", "--show", "--direct-io=on", export)
        stack.callback(_run, "losetup", "--detach", device)
        stack.callback(unmount_lazily, mounted)
        _run("mount", "-o", "noatime,noinit_itable", device, mounted)
        yield mounted


@contextmanager
def watching_stalls(drives: Sequence[Path]) -> Iterator[set[Path]]:
    """Watch mounted drives while the block runs. Afterwards, the set has those that stalled."""
    stats: dict[Path, list[str]] = {drive: [] for drive in drives}
    stalled, is_over = set[Path](), threading.Event()
    devices = {drive: drive.stat().st_dev for drive in drives}

    def watch() -> None:
        while not is_over.wait(LOOK_EVERY_S):
            for drive, device in devices.items():
                path = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
                stats[drive].append(path.read_text())

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield stalled
    finally:
        is_over.set()
        watcher.join()
    stalled.update(drive for drive in drives if has_stalled(stats[drive]))


def has_stalled(stats: Sequence[str]) -> bool:
    """Judge successive readings of a drive's `stat` file (Linux, Documentation/block/stat.rst)."""
    looks, before = 0, None
    for fields in map(str.split, stats):
        completed = fields[0], fields[4], fields[11], fields[15]  # Reads, writes, discards, flushes
        in_flight = int(fields[8])
        looks = looks + 1 if in_flight and completed == before else 0
        if looks >= STALL_LOOKS:
            return True
        before = completed
    return False


def _serve_in_order(export: Path) -> None:
    """Have the kernel send QEMU one request at a time, so that none overtakes another."""
    connections = export.with_name("connections")
    connections.mkdir()
    try:
        _run("mount", "-t", "fusectl", "none", connections)
        (connections / str(os.minor(export.stat().st_dev)) / "max_background").write_text("1")
    finally:
        unmount_lazily(connections)


def _run(*line: str | Path) -> str:
    return subprocess.run(line, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()
