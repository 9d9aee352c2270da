"""A guest that moves between two mounts without file locks."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from e2e import power
from e2e.committing import COMMITS_S, Machine
from e2e.guest import build_guest, missing_for_guest
from e2e.mounted_cluster import run
from e2e.soak import SOAK
from e2e.tpm import DISABLED_BY_FIRMWARE, counts, missing_for_tpm
from sheepctl.quickstart.processes import wait_for

MOVES = 20 if SOAK else 2
COMMITS = 2


class Vm:
    """A guest that commits and counts in its TPM, and two hosts that can run it.

    Args:
        mounts: those of the two hosts.
        loops: QEMU gets loop devices, as under KubeVirt; else files, with `locking=off`.
        names: of a disk and of the TPM's state that both mounts show; None: it makes its own.
    """

    def __init__(self, mounts, directory, *, loops=False, names=None):
        if reason := missing_for_guest() or missing_for_tpm() or (loops and power.missing("ext4")):
            pytest.skip(reason)
        self._here, self._there = mounts
        self.name, self._tpm_name = names or self._make_disks(directory.name)
        self._loops = [] if loops else None
        self.guest = build_guest(directory / "guest", locking=loops)
        disk, tpm_state = self._attach(self._here)
        self.machine = Machine(self.guest, disk, directory, tpm_state)

    def _make_disks(self, folder):
        sizes = {f"{folder}/disk.raw": "256M", f"{folder}/tpm.raw": "4M"}
        (self._here / folder).mkdir()
        os.setxattr(self._here / folder, "user.sheepfs.handover", b"on")
        for name, size in sizes.items():
            run("truncate", "-s", size, self._here / name)
            wait_for((self._there / name).exists, 30, f"{name} on the other host")
        return list(sizes)

    def _attach(self, mount):
        """Return the paths of the disk and of the TPM's state for a QEMU on this host."""
        disk = mount / self.name
        if self._loops is not None:
            disk = Path(run("losetup", "--find", "--show", "--direct-io=on", disk).strip())
            self._loops.append(disk)
        return disk, mount / self._tpm_name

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
        machine.disk, machine.tpm_state = target.disk, self._here / self._tpm_name
        self.assert_works()
        assert counts(target.text())[0] > counts(source.text())[-1]

    def move_back_and_forth(self, mounted):
        """Move an even number of times; the disk has another holder after each."""
        for _ in range(MOVES):
            holder = mounted.holder(self.name)
            self.move()
            assert mounted.holder(self.name) not in (holder, None)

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
