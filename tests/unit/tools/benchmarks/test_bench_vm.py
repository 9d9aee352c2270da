"""`tools/bench workloads --profile vm`: its disk driver against real QEMU, and its site."""

import os
import shutil
import struct
from collections import Counter
from pathlib import Path

import pytest

from benchmarks import bench_workloads, boot_storm, ceph, vm_loads, vm_profile, workloads
from benchmarks.virtio_disk import SLOTS, Operation, flush_all, virtio_disk
from benchmarks.workload_runs import Run
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak
from sheepctl.quickstart.processes import ManagedProcess, StartError
from sheepfs.mount import protocol

MIB = 1 << 20
JOBS = {job.name: job for job in vm_profile.JOBS}


@pytest.fixture
def disk(tmp_path):
    if not shutil.which("qemu-storage-daemon"):
        pytest.skip("needs qemu-storage-daemon")
    (tmp_path / "image").write_bytes(bytes(MIB))
    # The file itself is cached, since a tmpfs may have no direct I/O.
    blockdev = "driver=raw,file.driver=file,file.filename=image,file.cache.direct=off"
    with virtio_disk("qemu", tmp_path, blockdev, {}) as disk:
        yield disk


def parse(line):
    return bench_workloads.parse(bench_workloads.build_parser(), f"--profile vm {line}".split())


def drive(job, disk, disk_bytes, runtime_s):
    load = JOBS[job].load(disk, disk_bytes)
    vm_loads.drive([load], runtime_s)
    return len(load.latencies_ns)


def in_each_slot(disk, operation, offsets):
    for slot, offset in enumerate(offsets):
        disk.submit(slot, operation, offset, 4096)
    done = []
    while len(done) < SLOTS:
        done += disk.wait()
    assert sorted(done) == list(range(SLOTS))
    return [bytes(disk.buffer(slot)[:4096]) for slot in range(SLOTS)]


def test_requests_move_the_right_bytes_through_several_laps_of_the_ring(disk, tmp_path):
    written = []
    for start in range(0, MIB, SLOTS * 4096):
        offsets = range(start, start + SLOTS * 4096, 4096)
        written += in_each_slot(disk, Operation.WRITE, offsets)
        assert in_each_slot(disk, Operation.READ, reversed(offsets))[::-1] == written[-SLOTS:]
    flush_all([disk])
    assert (tmp_path / "image").read_bytes() == b"".join(written)
    assert len(set(written)) == SLOTS


def test_a_failed_request_and_a_dead_qemu_end_the_benchmark(disk, tmp_path):
    disk.submit(0, Operation.READ, MIB, 4096)
    with pytest.raises(StartError, match="a request has failed"):
        disk.wait()
    ManagedProcess("qemu", tmp_path, []).kill()
    with pytest.raises(StartError, match="QEMU has ended"):
        flush_all([disk])


def test_a_commit_is_a_write_and_a_flush_and_each_run_ends_with_a_flush(disk, monkeypatch):
    sent, submit = Counter(), disk.submit

    def counting(slot, operation, *where):
        sent[operation] += 1
        submit(slot, operation, *where)

    monkeypatch.setattr(disk, "submit", counting)
    commits = drive("commits", disk, MIB, 0.01)
    assert sent == {Operation.WRITE: commits, Operation.FLUSH: commits + 1}
    sent.clear()
    assert drive("writes", disk, MIB, 0) == 32
    assert sent == {Operation.WRITE: 32, Operation.FLUSH: 1}


def test_a_load_that_has_to_wait_goes_on_later(disk):
    read = [(Operation.READ, 0, 4096)]
    first = vm_loads.Load(disk, range(1), iter([read] * 3))
    second = vm_loads.Load(disk, range(1, 2), iter([None, None, read]))
    vm_loads.drive([first, second])
    assert (len(first.latencies_ns), len(second.latencies_ns)) == (3, 1)


def test_the_clones_of_a_boot_storm_read_the_same_blocks_at_a_distance():
    leader, follower = boot_storm.loads([None, None], 2 * MIB)
    order = list(leader.requests)
    assert sorted(offset for [(_, offset, _)] in order) == list(range(0, 2 * MIB, 64 << 10))
    leader.latencies_ns += [1, 1]
    assert next(follower.requests) is None
    leader.latencies_ns += [1]
    assert [next(follower.requests), next(follower.requests)] == [order[0], None]
    leader.latencies_ns += [1] * 29
    assert list(follower.requests) == order[1:]


def test_the_copier_writes_what_it_has_read_to_the_other_half():
    read, write = next(vm_profile.copying(None, 2 * MIB).requests)
    assert (read, write) == ((Operation.READ, 0, MIB), (Operation.WRITE, MIB, MIB))


def test_serial_writes_keep_a_mount_from_allowing_parallel_ones(monkeypatch):
    direct = protocol.OpenFlag.DIRECT_IO
    monkeypatch.setattr(protocol, "OpenFlag", protocol.OpenFlag)  # So that it is restored.
    exec(workloads.SERIAL_WRITES, {})
    reply = bytearray(struct.pack("<IiQQI4x", 32, 0, 1, 9, direct))
    assert protocol.amend_open(reply, protocol.Op.OPEN) == (9, direct)


def test_the_profile_has_its_own_defaults_and_jobs(capsys):
    arguments = parse("")
    assert (arguments.size, arguments.encrypted, arguments.only) == (8 << 30, True, list(JOBS))
    with pytest.raises(SystemExit):
        parse("--only pgbench")
    assert "has no job pgbench: try commits" in capsys.readouterr().err


def test_the_mean_covers_the_twelve_plain_jobs():
    jobs = [
        bench_workloads.summary(job, [[Run(rate, 1, 0, 0, 0), Run(1, 1, 0, 0, 0)]])
        for job, rate in zip(vm_profile.JOBS, [2] * 12 + [99] * 7, strict=True)
    ]
    printed = bench_workloads.table({"others": [{"name": "Ceph"}], "jobs": jobs, "peak_mib": []})
    assert "mean of the first 12 jobs: 2.00 times Ceph" in printed


@pytest.fixture
def as_root():
    if reason := missing_for_mount() or (os.geteuid() and "needs root"):
        pytest.skip(reason)


@in_soak
def test_one_node_is_local_to_one_mount_and_each_program_has_a_memory_limit(tmp_path, as_root):
    site = vm_profile.Site(tmp_path / "site", 8 * MIB, 0, encrypted=True)
    try:
        site.start()
        site.full()
        views = []
        for mount, process in site.mounts.items():
            drive("writes", site.through_qemu(mount / "full.raw"), 8 * MIB, 0)
            views.append(Path(f"/proc/{process.pid}/maps").read_text().count("sheepfs-view-"))
        assert views == [1, 0]
        programs = [*site.nodes.values(), *site.mounts.values()]
        groups = {Path(f"/proc/{one.pid}/cgroup").read_text() for one in programs}
        assert ["sheepfs-bench-" in group for group in groups] == [True] * 5
    finally:
        site.detach_all()
        site.destroy()


@in_soak
@pytest.mark.parametrize("other", ["file", "ceph"])
def test_every_job_runs(tmp_path, as_root, other):
    if other == "ceph" and not ceph.is_unpacked():
        pytest.skip("needs Ceph: tools/test -m soak fetches it")
    arguments = parse(f"--size 8M --turns 1 --runtime 0.05 --no-calls --beside-{other}")
    jobs = bench_workloads.measure(arguments, tmp_path)["jobs"]
    assert [job["name"] for job in jobs if job["ratios"][0] > 0] == list(JOBS)
    [mixed] = [job for job in jobs if job["copier_mib_per_s"] and job["beside"]["reader_rate"]]
    assert mixed["name"] == "mixed"
    assert list(tmp_path.iterdir()) == []


@in_soak
def test_aio_modes_take_turns_with_serial_writes(tmp_path, as_root):
    short = "--size 8M --turns 1 --runtime 0.05 --no-calls --only commits-and-reads"
    arguments = parse(f"{short} --serial-writes --aio io_uring --beside-aio native")
    results = bench_workloads.measure(arguments, tmp_path)
    [job] = results["jobs"]
    assert results["beside"] == "aio=native"
    assert min(job["reader_p99_ms"], job["beside"]["reader_p99_ms"]) > 0
