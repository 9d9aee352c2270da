"""Mounts and daemons on Debian's own kernel (Linux 6.1 on Debian 12) in QEMU, and without io_uring.

The guest runs this machine's Python. Its clock counts instructions, so a busy machine changes
nothing but how long that takes.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from e2e import lone_node, power, writeback
from e2e.debian_kernel import (
    run_in_guest,
)
from e2e.mounted_cluster import missing_for_mount
from e2e.soak import in_soak, slow

ALWAYS = (
    "test_a_write_that_was_just_read_is_carried_out_by_the_next_process",
    "test_a_write_that_was_just_answered_never_covers_newer_data",
    "test_a_signal_that_the_dead_process_was_told_of_still_ends_a_program",
)
AT_FULL_LENGTH = ("test_a_program_waits_for_its_lock_through_several_processes",)
RUN_TESTS = """
import os, pathlib, sys, tempfile
from fakes.mount_process import MountProcess
from unit.sheepfs.mount import test_without_resend

for name in sys.argv[1:]:
    mount = MountProcess(pathlib.Path(tempfile.mkdtemp()))
    getattr(test_without_resend, name)(mount)
    print("PASSED", name, "on Linux", os.uname().release)
"""
RUN_REDIRECTS = """
import os, pathlib, sys, tempfile
from fakes.mount_process import MountProcess
from unit.sheepfs.mount import test_redirects

test_redirects.journey(MountProcess(pathlib.Path(tempfile.mkdtemp())), rounds=3)
print("PASSED", sys.argv[1], "on Linux", os.uname().release)
"""
RUN_NODE = """
import os, pathlib, sys
from e2e import lone_node

getattr(lone_node, sys.argv[1])(pathlib.Path("/tmp"))
print("PASSED", sys.argv[1], "on Linux", os.uname().release)
"""
RUN_WRITEBACK = """
import os, sys
from e2e import writeback

getattr(writeback, sys.argv[1])(writeback.Host())
print("PASSED", sys.argv[1], "on Linux", os.uname().release)
"""


@in_soak
def test_programs_outlive_a_killed_mount_on_debians_kernel(tmp_path: Path, soak: bool) -> None:
    run_in_guest(tmp_path, RUN_TESTS, ALWAYS + AT_FULL_LENGTH if soak else ALWAYS)


@in_soak
def test_opens_reach_a_worker_on_debians_kernel(tmp_path: Path) -> None:
    run_in_guest(tmp_path, RUN_REDIRECTS, ("journey",))


@in_soak
def test_a_node_survives_a_power_cut_on_debians_kernel(tmp_path: Path) -> None:
    run_in_guest(tmp_path, RUN_NODE, ("survives_a_power_cut",))


@in_soak
@pytest.mark.parametrize("story", ["cgroup_v1", "cgroup_v2"])
def test_writeback_goes_on_when_memory_is_short(tmp_path: Path, story: str) -> None:
    with (tmp_path / "drive").open("wb") as drive:
        drive.truncate(4 << 30)
    backend = f"file={drive.name},format=raw,if=none,id=drive,cache=unsafe"
    device = f"virtio-blk-pci,drive=drive,serial={writeback.SERIAL}"
    run_in_guest(tmp_path, RUN_WRITEBACK, (story,), "-drive", backend, "-device", device)


@slow
def test_a_node_survives_a_power_cut_without_io_uring(tmp_path: Path) -> None:
    if reason := missing_for_mount() or power.missing("ext4"):
        pytest.skip(reason)
    lone_node.survives_a_power_cut(tmp_path, has_io_uring=False)
