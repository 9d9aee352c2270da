"""Guests whose QEMU's locks never reach the mount move between hosts: `user.sheepfs.handover`."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from e2e import power
from e2e.committing import COMMITS_S, Machine
from e2e.guest import REPOSITORY, build_guest, control, missing_for_guest
from e2e.mounted_cluster import QuickCluster, missing_for_mount, run
from e2e.soak import SOAK, slow
from e2e.tpm import DISABLED_BY_FIRMWARE, counts, missing_for_tpm
from sheepctl.quickstart.processes import wait_for

MOVES = 20 if SOAK else 2
COMMITS = 2


class Vm:
    """A guest that commits and counts in its TPM, and two hosts that can run it.

    Args:
        mounts: those of the two hosts.
        loops: QEMU gets loop devices, as under KubeVirt; else files, with `locking=off`.
    """

    def __init__(self, mounts, directory, *, loops=False):
        if reason := missing_for_guest() or missing_for_tpm() or (loops and power.missing("ext4")):
            pytest.skip(reason)
        self._here, self._there = (mount / directory.name for mount in mounts)
        self.name = f"{directory.name}/disk.raw"
        self._loops = [] if loops else None
        self._here.mkdir()
        os.setxattr(self._here, "user.sheepfs.handover", b"on")
        for name, size in (("disk.raw", "256M"), ("tpm.raw", "4M")):
            run("truncate", "-s", size, self._here / name)
            wait_for((self._there / name).exists, 30, f"{name} on the other host")
        self.guest = build_guest(directory / "guest", locking=loops)
        disk, tpm_state = self._attach(self._here)
        self.machine = Machine(self.guest, disk, directory, tpm_state)

    def _attach(self, folder):
        """Return the paths of the disk and of the TPM's state for a QEMU on this host."""
        disk = folder / "disk.raw"
        if self._loops is not None:
            disk = Path(run("losetup", "--find", "--show", "--direct-io=on", disk).strip())
            self._loops.append(disk)
        return disk, folder / "tpm.raw"

    def boot(self):
        """Boot it; once more if this machine was too busy for the firmware's timeouts."""
        try:
            self.machine.boot()
        except AssertionError:
            if DISABLED_BY_FIRMWARE not in self.machine.qemu.text():
                raise
            self.machine.kill()
            self.machine.boots -= 1
            self.machine.boot()

    def moving(self, **parameters):
        """Begin a move to the other host; see `Machine.moving`."""
        return self.machine.moving(*self._attach(self._there), **parameters)

    def move(self):
        """Move as Proxmox VE does: the source quits only after the target has resumed."""
        machine, source = self.machine, self.machine.qemu
        with self.moving() as target:
            machine.wait_migration("completed")
            machine.go_on_in(target)
            self.assert_works()
            source.quit()
        if self._loops:
            run("losetup", "--detach", self._loops.pop(0))
        self._here, self._there = self._there, self._here
        machine.disk, machine.tpm_state = target.disk, self._here / "tpm.raw"
        self.assert_works()
        assert counts(target.text())[0] > counts(source.text())[-1]

    def assert_works(self):
        """Wait for more commits and more saved states of the TPM, without any error."""
        text = self.machine.console
        before = len(counts(text()))
        assert not self.machine.wait_commits(COMMITS), text()[-3000:]
        wait_for(lambda: len(counts(text())) >= before + 2, COMMITS_S, "the TPM to count")
        assert "I/O error" not in text()

    def assert_nothing_lost(self):
        """Kill it and boot it: it finds every commit and count that it has reported."""
        former = self.machine.qemu
        self.machine.kill()
        self.boot()
        assert counts(self.machine.console())[0] >= counts(former.text())[-1]
        self.assert_works()
        self.machine.kill()

    def close(self):
        self.machine.kill()
        for loop in self._loops or ():
            run("losetup", "--detach", loop)


@pytest.mark.parametrize("loops", [False, pytest.param(True, marks=slow)], ids=["files", "loops"])
def test_a_guest_with_a_tpm_moves_without_locks(mounted, mounts, tmp_path, loops):
    with closing(Vm(mounts, tmp_path, loops=loops)) as vm:
        vm.boot()
        vm.assert_works()
        for _ in range(MOVES):
            holder = mounted.holder(vm.name)
            vm.move()
            assert mounted.holder(vm.name) not in (holder, None)
        vm.assert_nothing_lost()
    mounted.assert_replicas_agree(vm.name)


@slow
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


@slow
@pytest.mark.alone  # A guest that gets no processor for a second looks like a stopped one.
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


@slow
def test_from_quickstart_a_guest_moves_and_then_survives_a_power_cut(powered, tmp_path):
    mounted, other = powered.mounted, tmp_path / "other"
    mounted.cluster.mount(other)
    with closing(Vm((mounted.path, other), tmp_path)) as vm:
        vm.boot()
        vm.assert_works()
        # An even number: it ends on the mount that comes back with the power.
        for _ in range(MOVES):
            vm.move()
        holds = {name: mounted.holder(name) for name in (vm.name, f"{tmp_path.name}/tpm.raw")}
        powered.cut_all(vm.machine.process, etcd=True)
        wait_for(
            lambda: all(mounted.holder(name) != hold for name, hold in holds.items()),
            120,
            "the holds of the dead mount to end",
        )
        vm.assert_nothing_lost()
    mounted.assert_replicas_agree(vm.name)
