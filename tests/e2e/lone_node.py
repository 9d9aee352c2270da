"""Verified I/O and a power cut on one node: no peer hides a loss, and an emulator can run it."""

import mmap
import os
import random
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from e2e import without_io_uring
from e2e.mounted_cluster import QuickCluster
from e2e.power import LosableDisk
from e2e.stamped_writer import Writer, check
from e2e.stamping import BLOCK, BLOCKS
from sheepctl.quickstart.local_cluster import LocalCluster
from sheepctl.quickstart.processes import wait_for

MIB = 1 << 20
START, SIZE = BLOCKS * BLOCK, 6 * MIB
"""The model's part of the disk, behind the writer's."""


class LoneNode(QuickCluster):
    has_io_uring = True
    _run_sheepctl = LocalCluster._run_sheepctl

    def enter(self, name):
        return [] if self.has_io_uring else [sys.executable, without_io_uring.__file__]

    def ring_reads(self):
        """Return how many reads the daemon's io_uring has completed."""
        for path in Path(f"/proc/{self.nodes[1].pid}/fdinfo").iterdir():
            with suppress(OSError):
                if found := re.search(r"^CqTail:\s*(\d+)", path.read_text(), re.MULTILINE):
                    return int(found[1])
        return 0


def scribble(fd):
    """Write large, small and partial blocks, and flush; return what the disk must have."""
    rng, model = random.Random(0), bytearray(SIZE)
    for size in [MIB] * 8 + [BLOCK, 512, 68 << 10, BLOCK] * 10:
        at = rng.randrange(0, SIZE - size, min(size, BLOCK))
        with mmap.mmap(-1, size) as buffer:
            buffer[:] = model[at : at + size] = rng.randbytes(size)
            assert os.pwrite(fd, buffer, START + at) == size
    os.fsync(fd)
    return model


def verify_cold(fd, model, directory):
    def read(at, size=BLOCK):
        with mmap.mmap(-1, size) as buffer:
            assert os.preadv(fd, [buffer], START + at) == size
            assert buffer[:] == model[at : at + size], f"{size} bytes at {at} differ"

    with (directory / "segments/0").open("rb") as file:
        os.fsync(file)
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(read, random.Random(0).sample(range(0, SIZE, BLOCK), 400)))
    read(0, SIZE)


def survives_a_power_cut(directory, has_io_uring=True):
    disk = LosableDisk(directory / "image", directory / "disk", "ext4", "512M")
    cluster, mount, writer = LoneNode(directory / "cluster", 1), directory / "mnt", None
    cluster.has_io_uring = has_io_uring
    data, path = disk.path / "data", mount / "vm.raw"
    try:
        cluster.directory.mkdir()
        data.mkdir()
        cluster.node_directory(1).symlink_to(data)
        cluster.start()
        cluster.sheepctl("vdi", "create", "vm", str(START + SIZE), "--copies", "1")
        cluster.mount(mount)
        with open(os.open(path, os.O_RDWR | os.O_DIRECT), "r+b", 0) as file:
            model = scribble(file.fileno())
            verify_cold(file.fileno(), model, data)
            maps = Path(f"/proc/{cluster.mounts[mount].pid}/maps").read_text()
            assert "sheepfs-view" in maps or os.uname().machine != "x86_64", "no local reads"
        writer = Writer(path, directory / "writer", 1, 0)
        wait_for(lambda: writer.fsyncs() >= 30, 120, "commits")
        disk.cut()
        cluster.nodes[1].kill()
        cluster.kill_mount(mount)
        written, _ = writer.end()
        disk.unmount()
        disk.mount()
        cluster.start()
        cluster.mount(mount)
        # Only a holder reads locally, so these reads are the daemon's.
        with open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", 0) as file:
            verify_cold(file.fileno(), model, data)
        check(path, written)
        assert bool(cluster.ring_reads()) == has_io_uring
        assert "instead of direct I/O" not in cluster.nodes[1].log.read_text()
    finally:
        for process in cluster.processes()[1:]:
            print(process.last_words(30))
        cluster.destroy()
        if writer:
            writer.end()
        disk.unmount()
