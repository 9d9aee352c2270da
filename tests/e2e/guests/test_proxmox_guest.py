"""A guest with Proxmox VE's disk options keeps its data, and its QEMU keeps answering."""

import os

import pytest

from e2e.committing import COMMITS_S, MIGRATION_S, Machine
from e2e.guest import ProxmoxDisk, build_guest, control, missing_for_guest
from e2e.hung_nodes import Stopwatch, hung
from e2e.mounted_cluster import run
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for

HANGS = 3
"""On each host. QEMU can only freeze if the guest writes while a flush or a discard waits."""
IDLE_NS = 2e9
COMMITS = 5
DOWNTIME_MS = 100
"""QEMU holds up its own monitor while it sends the last of the memory."""


def wait_commits(machine, timed):
    """Wait until each database has taken more commits, and ask the monitor meanwhile."""
    before = machine.commits()

    def enough():
        timed(control, machine.qemu.monitor, "query-blockstats")
        assert not machine.ended(), machine.console()[-3000:]
        return all(now >= before[name] + COMMITS for name, now in machine.commits().items())

    wait_for(enough, COMMITS_S, "more commits")
    assert "I/O error" not in machine.console()


def survive_hangs(machine, mounted, timed):
    """The nodes go on only after the monitor itself has said that the disk stands still."""

    def stands_still():
        (disk,) = timed(control, machine.qemu.monitor, "query-blockstats")
        return disk["stats"]["idle_time_ns"] > IDLE_NS

    for _ in range(HANGS):
        wait_commits(machine, timed)
        with hung(mounted.cluster):
            wait_for(stands_still, COMMITS_S, "the disk to stand still")
    wait_commits(machine, timed)


def migrate(machine, disk, record_stall):
    """As in Proxmox VE, the source quits only after the target has resumed."""
    source, timed, arrived = machine.qemu, Stopwatch(), Stopwatch()
    with machine.moving(disk, downtime_limit=DOWNTIME_MS) as target:
        wait_for(
            lambda: timed(machine.migration)["status"] == "completed", MIGRATION_S, "the migration"
        )
        print(machine.migration())
        machine.go_on_in(target)
        wait_commits(machine, arrived)
        source.quit()
    machine.disk = disk
    record_stall("the monitor of a migration's source", timed.longest_s, 1)
    record_stall("the monitor of a migration's target", arrived.longest_s, 1)


@in_soak
@pytest.mark.parametrize(
    "options",
    [ProxmoxDisk(), ProxmoxDisk(iothread=False, discard=True)],
    ids=["default", "discard"],
)
def test_a_guest_survives_hung_nodes_and_a_migration(
    mounted, mounts, tmp_path, record_stall, options
):
    if reason := missing_for_guest():
        pytest.skip(reason)
    name = f"{tmp_path.name}/disk.raw"
    here, there = (mount / name for mount in mounts)
    here.parent.mkdir()
    os.setxattr(here.parent, "user.sheepfs.handover", b"on")
    run("truncate", "-s", "256M", here)
    wait_for(there.exists, 30, "the disk on the other host")
    machine = Machine(build_guest(tmp_path / "guest", proxmox=options), here, tmp_path)
    hanging = Stopwatch()
    try:
        machine.boot()
        survive_hangs(machine, mounted, hanging)
        holder = mounted.holder(name)
        migrate(machine, there, record_stall)
        assert mounted.holder(name) not in (holder, None)
        survive_hangs(machine, mounted, hanging)
        machine.kill()
        machine.boot()  # It runs e2fsck, and must find every commit that it has reported.
    finally:
        machine.kill()
    mounted.assert_replicas_agree(name)
    record_stall("the monitor of a guest whose nodes hang", hanging.longest_s, 1)
