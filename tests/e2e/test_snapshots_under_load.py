"""Snapshots and clones of VDIs in use: what they hold, what they cost, what the writer notices."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
import trio

from e2e.mounted_cluster import Mounted, run, seconds
from e2e.ordered_writer import BLOCK, STAMP, StampedWriter, assert_is_a_prefix
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for
from sheepfs.cluster.cluster import Cluster
from sheepfs.cluster.connecting import connect
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.traffic import KINDS
from sheepfs.core.wire import Op

pytestmark = in_soak

STALL_ALLOWED_S = 0.1


async def test_a_snapshot_under_load_is_a_state_between_two_writes(
    mounted: Mounted, soak: bool
) -> None:
    blocks = 3 * OBJECT_SIZE // BLOCK
    path = mounted.create("stamped", str(3 * OBJECT_SIZE))
    cluster = mounted.cluster
    count = 100 if soak else 12
    bounds: list[tuple[str, int, int]] = []
    async with connect(cluster.etcd_address, cluster.cluster, "snapshots") as here:
        with StampedWriter(path, blocks, seed=1) as writer:
            vdi = (await here.lookup("stamped.raw")).id
            for i in range(count):
                await trio.sleep(0.05)
                before = writer.completed
                made = await here.snapshot(vdi, f"t{i}")
                bounds.append((made.name, before, len(writer.log)))
        assert writer.problem is None
    for name, before, after in bounds:
        assert_is_a_prefix((mounted.path / name).read_bytes(), writer.log, before, after)


def fio(path: Path, runtime_s: float) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [
            *("fio", "--name=load", f"--filename={path}", "--size=128M", "--direct=1"),
            *("--ioengine=libaio", "--iodepth=8", "--rw=randwrite", "--bs=4k", "--fsync=64"),
            *("--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0", "--do_verify=1"),
            *("--verify_backlog=4096", "--time_based", f"--runtime={runtime_s:g}s"),
            *("--rate_iops=600", "--output-format=json"),
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def worst_of(process: subprocess.Popen[str]) -> float:
    """Return the longest request of an fio run in seconds, after checking that none failed."""
    output, _ = process.communicate(timeout=300)
    assert process.returncode == 0, output[-3000:]
    job = json.loads(output[output.index("{") :])["jobs"][0]
    assert job["error"] == 0
    return max(float(job[side]["clat_ns"]["max"]) for side in ("read", "write")) / 1e9


async def test_snapshots_under_fio_cause_no_error_and_no_long_stall(
    mounted: Mounted, soak: bool, record_stall
) -> None:
    path = mounted.create("fio", "128M")
    run("dd", "if=/dev/urandom", f"of={path}", "bs=1M", "count=128", "conv=fsync,notrunc")
    count, runtime_s = (100, 40.0) if soak else (10, 8.0)
    baseline_s = worst_of(fio(path, runtime_s))
    cluster = mounted.cluster
    async with connect(cluster.etcd_address, cluster.cluster, "snapshots") as here:
        vdi = (await here.lookup("fio.raw")).id
        made, worst_s = 0, 0.0
        while made < count:  # On a busy machine, the snapshots outlast one run of fio.
            with fio(path, runtime_s) as load:
                await trio.sleep(1)
                while made < count and load.poll() is None:
                    await here.snapshot(vdi, f"f{made}")
                    made += 1
                    await trio.sleep((runtime_s - 3) / count / 2)
                worst_s = max(worst_s, await trio.to_thread.run_sync(worst_of, load))
    print(f"longest request: {baseline_s:.3f} s alone, {worst_s:.3f} s with {made} snapshots")
    if soak:
        record_stall("I/O during snapshots", worst_s, baseline_s + STALL_ALLOWED_S)
    mounted.assert_replicas_agree("fio")


@pytest.fixture
def full_disk(mounted: Mounted, soak: bool) -> Iterator[tuple[str, Path]]:
    """A VDI that is written from end to end; one copy, so that the test's disk can hold it."""
    size = 20 << 30 if soak else 256 << 20
    path = mounted.create("full", str(size), copies=1)
    run("dd", "if=/dev/zero", "bs=1M", "count=1", f"of={path}", "conv=notrunc")
    chunk = Random(3).randbytes(4 << 20)
    fd = os.open(path, os.O_RDWR)
    try:
        for offset in range(0, size, len(chunk)):
            os.pwrite(fd, chunk, offset)
        os.fsync(fd)
    finally:
        os.close(fd)
    yield "full", path
    mounted.cluster.sheepctl("snapshot", "delete", "full@now", "--now", check=False)
    mounted.cluster.sheepctl("vdi", "delete", "full-clone", "full", "--now", check=False)


def test_cp_and_sheep_cp_of_a_full_disk_share_its_data(
    mounted: Mounted, soak: bool, record_stall
) -> None:
    size = 4 << 30 if soak else 128 << 20
    base = mounted.create("base", str(size), copies=1 if soak else 3)
    chunk = Random(4).randbytes(4 << 20)
    with base.open("r+b", buffering=0) as file:
        for _ in range(size // len(chunk)):
            file.write(chunk)
        os.fsync(file.fileno())
    wait_for(lambda: base.stat().st_blocks * 512 == size, 30, "du to tell the truth")
    before = used(mounted)
    sheep_cp = Path(sys.executable).with_name("sheep-cp")
    copies = {
        "cp": mounted.path / "vm2.raw",
        "sheep-cp": mounted.path / "vm3.raw",
    }
    took = {
        "cp": seconds(lambda: run("cp", base, copies["cp"])),
        "sheep-cp": seconds(lambda: run(sheep_cp, "--reflink=always", base, copies["sheep-cp"])),
    }
    taken = used(mounted) - before
    print(f"{size >> 20} MiB: {took}, {taken} bytes taken by both")
    for path in copies.values():
        run("cmp", base, path, timeout_s=600)
    record_stall("copying a full disk", max(took.values()), 5)
    assert taken < 5_000_000
    with copies["cp"].open("r+b", buffering=0) as file:
        file.write(b"changed")
    with base.open("rb") as file:
        assert file.read(7) == chunk[:7]


def used(mounted: Mounted) -> int:
    return sum(int(node["used"]) for node in mounted.status()["nodes"])


def test_a_snapshot_and_a_clone_of_a_full_disk_are_instant_and_take_no_space(
    mounted: Mounted, full_disk: tuple[str, Path], record_stall
) -> None:
    name, _ = full_disk
    before = used(mounted)
    snapshot_s = seconds(lambda: mounted.cluster.sheepctl("vdi", "snapshot", name, "--tag", "now"))
    clone_s = seconds(lambda: mounted.cluster.sheepctl("vdi", "clone", f"{name}@now", "full-clone"))
    taken = used(mounted) - before
    print(f"snapshot {snapshot_s:.2f} s, clone {clone_s:.2f} s, {taken} bytes taken by both")
    assert taken < 5_000_000
    # Alone, each takes 0.2 s; at full length a copy of the data would take minutes.
    record_stall("a snapshot or clone of a full disk", max(snapshot_s, clone_s), 5)


async def requests_served(cluster: Cluster) -> int:
    """Count the reads, writes and flushes of all nodes."""
    answers = [await link.call_json(Op.TRAFFIC) for link in list(cluster.router.links.values())]
    return sum(sum(answer[kind]["buckets"]) for answer in answers for kind in KINDS)


async def test_a_thousand_snapshots_cost_as_little_each_as_ten(
    mounted: Mounted, soak: bool, record_stall
) -> None:
    count, size = (1_000, 16 * OBJECT_SIZE) if soak else (60, 4 * OBJECT_SIZE)
    cluster = mounted.cluster
    path = mounted.create("chain", str(size))
    fresh = mounted.create("fresh", str(size))
    content = Random(6).randbytes(size)
    for target in (path, fresh):
        with target.open("r+b", buffering=0) as file:
            file.write(content)
            os.fsync(file.fileno())
    took: list[float] = []
    cost: list[int] = []
    with path.open("r+b", buffering=0) as file:
        async with connect(cluster.etcd_address, cluster.cluster, "chain") as here:
            vdi = (await here.lookup("chain.raw")).id
            for i in range(count):
                # One block of the last object changes: the others stay as old as they are.
                os.pwrite(file.fileno(), STAMP.pack(i, 0) * 256, size - BLOCK)
                before, start = await requests_served(here), time.monotonic()
                await here.snapshot(vdi, f"n{i}")
                took.append(time.monotonic() - start)
                cost.append(await requests_served(here) - before)
    early, late = (sorted(part)[len(part) // 2] for part in (took[5:15], took[-10:]))
    oldest = mounted.path / "chain@n0.raw"

    def read(target: Path) -> float:
        return seconds(lambda: run("dd", f"if={target}", "of=/dev/null", "bs=1M", "iflag=direct"))

    # What the snapshots left to be written would be measured, too.
    os.sync()
    # The one, the other, and the other way round; of noise on both sides the quickest is free.
    pairs = [(read(path), read(fresh)) if i % 2 else (read(fresh), read(path)) for i in range(40)]
    behind = sorted(pair[1 - i % 2] for i, pair in enumerate(pairs))
    without = sorted(pair[i % 2] for i, pair in enumerate(pairs))
    ratio = sum(behind[:20]) / sum(without[:20])
    print(
        f"{count} snapshots: the 10th {early * 1000:.0f} ms, the last {late * 1000:.0f} ms;"
        f" reading behind the chain takes {ratio:.2f} times as long"
    )
    assert oldest.read_bytes()[: size - BLOCK] == content[: size - BLOCK]
    # Background work only adds requests, so the cheapest of ten is the snapshot's own cost.
    assert 0 < min(cost[-10:]) <= min(cost[5:15]), cost
    if soak:
        record_stall("the last snapshot of a chain", late, 2 * early)
        record_stall("reading behind a chain", sum(behind[:20]), 1.1 * sum(without[:20]))
        open_s = min(seconds(lambda: os.close(os.open(path, os.O_RDONLY))) for _ in range(5))
        record_stall("opening behind a chain", open_s, 0.1)
