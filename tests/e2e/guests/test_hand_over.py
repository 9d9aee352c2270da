"""Guests whose QEMU's locks never reach the mount move between hosts: `user.sheepfs.handover`."""

from __future__ import annotations

from contextlib import closing

import pytest

from e2e import power
from e2e.committing import COMMITS_S
from e2e.guest import REPOSITORY, control
from e2e.guests.moving_vm import Vm
from e2e.mounted_cluster import QuickCluster, missing_for_mount, run
from e2e.soak import in_soak
from sheepctl.quickstart.processes import wait_for


@in_soak
def test_a_guest_with_a_tpm_moves_over_loop_devices(mounted, mounts, tmp_path):
    """tests/e2e/proxmox moves one that has files."""
    with closing(Vm(mounts, tmp_path, loops=True)) as vm:
        vm.boot()
        vm.assert_works()
        vm.move_back_and_forth(mounted)
        vm.assert_nothing_lost()
    mounted.assert_replicas_agree(vm.name)


@in_soak
def test_a_cancelled_move_leaves_the_guest_its_disks(mounted, mounts, tmp_path):
    """Once while memory is copied, once when the guest has stopped for the switch-over."""
    with closing(Vm(mounts, tmp_path)) as vm:
        machine = vm.machine
        vm.boot()
        holder, monitor = mounted.holder(vm.name), machine.qemu.monitor
        pause = {"capability": "pause-before-switchover", "state": True}
        control(monitor, "migrate-set-capabilities", capabilities=[pause])
        for status, bandwidth in (("active", 1 << 20), ("pre-switchover", 1 << 30)):
            with vm.moving(max_bandwidth=bandwidth):
                machine.wait_migration(status)
                control(monitor, "migrate_cancel")
                machine.wait_migration("cancelled")
            vm.assert_works()
            assert mounted.holder(vm.name) == holder
        vm.assert_nothing_lost()


@in_soak  # A guest that gets no processor for a second looks like a stopped one.
def test_a_guest_that_is_started_twice_runs_once_and_loses_nothing(mounted, mounts, tmp_path):
    with closing(Vm(mounts, tmp_path)) as vm:
        vm.boot()
        vm.assert_works()
        holder, console = mounted.holder(vm.name), tmp_path / "twin"
        # Without a TPM, which might keep it from getting as far as the disk.
        twin = vm.guest.boot(mounts[1] / vm.name, "commit", console)
        try:
            wait_for(
                lambda: twin.poll() is not None or vm.machine.ended(), COMMITS_S, "one to fail"
            )
        finally:
            twin.kill()
            twin.wait()
        vm.assert_works()
        assert "GUEST-FAILED: mount" in console.read_text(errors="replace")
        assert mounted.holder(vm.name) == holder
        vm.assert_nothing_lost()


@pytest.fixture
def powered(tmp_path):
    """A cluster that `tools/quickstart` has started, on disks that can lose power."""
    if reason := power.missing("xfs") or missing_for_mount():
        pytest.skip(reason)
    site = power.Powered(tmp_path, "xfs")
    data = site.mounted.cluster.directory
    try:
        places = ("--dir", data, "--mount", site.mounted.path)
        try:
            run(REPOSITORY / "tools/quickstart", *places, "--detach", timeout_s=300)
        finally:
            # Reads the ports and mounts that the script has chosen.
            site.mounted.cluster = QuickCluster(data)
        site.start()
        yield site
    finally:
        site.destroy()


@in_soak
def test_from_quickstart_a_guest_moves_and_then_survives_a_power_cut(powered, tmp_path):
    mounted, other = powered.mounted, tmp_path / "other"
    mounted.cluster.mount(other)
    with closing(Vm((mounted.path, other), tmp_path)) as vm:
        vm.boot()
        vm.assert_works()
        # It ends on the mount that comes back with the power.
        vm.move_back_and_forth(mounted)
        holds = {name: mounted.holder(name) for name in (vm.name, f"{tmp_path.name}/tpm.raw")}
        powered.cut_all(vm.machine.process, etcd=True)
        wait_for(
            lambda: all(mounted.holder(name) != hold for name, hold in holds.items()),
            120,
            "the holds of the dead mount to end",
        )
        vm.assert_nothing_lost()
    mounted.assert_replicas_agree(vm.name)
