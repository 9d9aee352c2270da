"""A disk is limited while a program uses it."""

from __future__ import annotations

import json
import os
import subprocess
import time
from pathlib import Path

from e2e.mounted_cluster import Mounted, run
from local.processes import wait_for

WRITES = 60


def seconds_for(path: Path, count: int = WRITES) -> float:
    """Return how long some writes and reads take, one after the other."""
    began = time.monotonic()
    fd = os.open(path, os.O_RDWR)
    try:
        for number in range(count // 2):
            os.pwrite(fd, bytes(4096), number * 4096)
            os.pread(fd, 4096, number * 4096)
    finally:
        os.close(fd)
    return time.monotonic() - began


def test_a_limit_holds_at_once_and_ends_at_once(mounted: Mounted) -> None:
    path = mounted.create("vm1", str(64 << 20))
    fd = os.open(path, os.O_RDWR)
    try:
        os.pwrite(fd, bytes(4096), 0)
        mounted.cluster.sheepctl("vdi", "limit", "vm1", "--iops", "50")
        assert seconds_for(path) > 0.9 * WRITES / 50
        told = mounted.cluster.sheepctl("vdi", "limit", "vm1", "--iops", "unlimited").stdout
        assert "no limits" in told
        assert seconds_for(path) < 0.9 * WRITES / 50
    finally:
        os.close(fd)


def test_the_deep_queue_of_a_limited_disk_holds_up_no_other(mounted: Mounted) -> None:
    limited, other = (mounted.create(name, str(64 << 20)) for name in ("limited", "other"))
    mounted.cluster.sheepctl("vdi", "limit", "limited", "--iops", "100")
    output = run(
        *("fio", "--ioengine=libaio", "--direct=1", "--rw=randread", "--output-format=json"),
        *("--name=limited", f"--filename={limited}", "--iodepth=400", "--number_ios=400"),
        *("--name=other", f"--filename={other}", "--startdelay=1", "--runtime=1", "--time_based"),
    )
    slow, fast = (job["read"] for job in json.loads(output[output.index("{") :])["jobs"])
    assert slow["iops"] < 150
    # The kernel blocks in io_submit while the mount's queue is full: for 10 ms, until one ends.
    assert slow["slat_ns"]["mean"] < 2e6
    assert fast["iops"] > slow["iops"]


def test_a_restart_of_the_mount_does_not_wait_for_a_limit(mounted: Mounted) -> None:
    path = mounted.create("vm2", str(64 << 20))
    mounted.cluster.sheepctl("vdi", "limit", "vm2", "--iops", "10")
    writes = ("--rw=write", "--iodepth=400", "--number_ios=400", "--ioengine=libaio", "--direct=1")
    with subprocess.Popen(["fio", "--name=vm2", f"--filename={path}", *writes]) as fio:
        wait_for(lambda: path.stat().st_blocks > 0, 20, "fio to write")
        mounted.cluster.replace_mount(path.parent)
        assert fio.wait(10) == 0
