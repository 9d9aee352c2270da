"""`tools/bench workloads --profile capped`: its caps, and when it doubts a run."""

import os
import subprocess
import sys

import pytest

from benchmarks import bench_workloads, capped_profile, debian_limits
from benchmarks.control_groups import group_of
from benchmarks.machine_counters import thread_ids
from benchmarks.thread_caps import capped_threads
from benchmarks.workload_runs import Run
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for

A_THREAD_FOR_EACH_LINE = """
import _thread, signal, sys
for line in sys.stdin:
    _thread.start_new_thread(signal.pause, ())
"""
needs_cgroups = pytest.mark.skipif(
    os.geteuid() != 0 or not os.access(group_of("cpu").path / "cgroup.procs", os.W_OK),
    reason="not applicable: needs root and cgroups",
)


def printed(*runs):
    profile = bench_workloads.PROFILES["capped"]
    jobs = [bench_workloads.summary(capped_profile.JOBS[0], [runs], profile=profile)]
    results = {"profile": "capped", "others": [{"name": "Ceph"}], "jobs": jobs, "peak_mib": []}
    return bench_workloads.table(results)


def test_a_run_is_doubted_if_no_cap_was_reached_or_the_machine_was_busy():
    good = Run(1, 1, 0, 0, 0, nodes_busiest=0.098)
    assert "?" not in printed(good, good)
    text = printed(good._replace(foreign_cores=1), good._replace(nodes_busiest=0.05))
    assert "| commits of 4 KiB ? |" in text
    assert "this version: in 1 of 1 turns, other programs used" in text
    assert "Ceph: in 1 of 1 turns, no thread reached its cap" in text


@needs_cgroups
def test_a_new_thread_gets_its_own_cap_and_ctrl_c_removes_all_groups():
    line = [sys.executable, "-Sc", A_THREAD_FOR_EACH_LINE]
    groups = set()

    def has_two_groups():
        groups.update(group_of("cpu", thread).path for thread in thread_ids(child.pid))
        return len(groups) == 2

    def interrupted_run():
        with capped_threads([child.pid]):
            child.stdin.write(b"\n")
            wait_for(has_two_groups, 60, "a group for the second thread")
            raise KeyboardInterrupt

    with subprocess.Popen(line, stdin=subprocess.PIPE, bufsize=0) as child:
        with pytest.raises(KeyboardInterrupt):
            interrupted_run()
        assert group_of("cpu", child.pid) == group_of("cpu")
    assert not any(group.parent.exists() for group in groups)


def test_a_program_gets_no_larger_socket_buffer_than_on_debian():
    asking = """
end, option = socket.socket(), (socket.SOL_SOCKET, socket.SO_SNDBUF)
end.setsockopt(*option, 1 << 21)
print(end.getsockopt(*option) // 2)  # Linux doubles the value.
"""
    got = subprocess.check_output([sys.executable, "-Sc", debian_limits.PRELUDE + asking])
    assert int(got) == debian_limits.SOCKET_BYTES


@in_soak
@needs_cgroups
def test_every_job_tells_the_time_of_the_mount_and_the_nodes(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    line = "--profile capped --size 4M --turns 1 --runtime 0.05 --attempts 1 --no-calls"
    arguments = bench_workloads.parse(bench_workloads.build_parser(), line.split())
    jobs = bench_workloads.measure(arguments, tmp_path)["jobs"]
    assert [job["name"] for job in jobs] == ["commits", "writes", "stream", "reads"]
    for job in jobs:
        assert job["mount_us"] + (job["nodes_us"] or 0) == pytest.approx(job["processor_us"])
    assert list(tmp_path.iterdir()) == []


@in_soak
def test_the_ceiling_profile_tells_the_time_of_the_busiest_loop(tmp_path):
    if reason := missing_for_mount():
        pytest.skip(reason)
    line = "--profile ceiling --size 4M --turns 1 --runtime 0.05 --attempts 1 --no-calls"
    arguments = bench_workloads.parse(bench_workloads.build_parser(), line.split())
    results = bench_workloads.measure(arguments, tmp_path)
    assert "| sequential 1 MiB reads, depth 4, not local" in bench_workloads.table(results)
    commits = results["jobs"][0]
    assert commits["nodes_loop_us"] / 3 <= commits["busiest_node_loop_us"]
    assert commits["busiest_node_loop_us"] <= commits["nodes_busiest_us"] < commits["nodes_us"]
