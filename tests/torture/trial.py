"""One cluster with its VMs: start them, verify them after each fault, and check what is left."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from random import Random
from typing import Any

from torture.checked_io import THINK_S
from torture.direct_file import COLD_REGIONS, SCRATCH
from torture.disk_model import SECTOR, Violation
from torture.family import Family
from torture.layout import Layout
from torture.local_lane import check_local_lane, count_lane_flushes, probe_variables
from torture.moving_vm import MovingVm
from torture.packing import Packing
from torture.progress import BulkDisk, fill
from torture.qemu_guest import FORMATS, QemuGuest
from torture.recorder import Recorder
from torture.streams import Streams
from torture.testbed import Remote, Testbed

HEAL_S = 180.0
PROGRESS_S = 120.0
"""For all VMs to start and flush while a host is gone, even on a busy machine."""
FIRST_GROUPS, MOST_GROUPS = 2, 512
LIGHT_THINK_S = 0.5
BUSY_S = 12.0
"""Recovery yields to VMs. After this time they go idle, so that a run gets to more faults."""
LIGHT_STEP_S, LIGHT_RECOVERY_S = 2.0, 5.0
"""In a light run, VMs work only so long into each step of a fault, and into the recovery."""


class Trial:
    """What a fault acts on. Only the thread that injects faults uses it."""

    family: Family

    def __init__(
        self, directory: Path, layout: Layout, remote: Remote, recorder: Recorder, rng: Random
    ) -> None:
        self.layout = layout
        self.rng = rng
        self.remote = remote
        self.vms: list[MovingVm] = []
        self.guests: list[QemuGuest] = []
        self.mounts = [directory / name for name in layout.mounts]
        self._directory = directory
        self._checks_lane = layout.is_site and os.environ.get("SHEEPFS_KERNELS") != "0"
        self._filling: BulkDisk | None = None
        self._streams: Streams | None = None
        self.recorder = recorder
        self._packing: Packing | None = None
        self._light = False
        self._groups = 0
        """How many were last asked for; 0: they do not split."""

    def start(
        self,
        filesystem: str,
        vms: dict[str, Remote],
        *,
        light: bool,
        packing: bool,
        splitting: bool,
    ) -> None:
        """Start the cluster, and VMs with these names."""
        self.recorder.step(f"starting {self.layout} on {filesystem}")
        self._groups = FIRST_GROUPS * splitting
        if self._checks_lane:
            self.do(Testbed.set_variables, probe_variables(self._directory))
        self.do(Testbed.build, filesystem, light, self._groups)
        self._light = light
        think_s = LIGHT_THINK_S if light else THINK_S
        cold = COLD_REGIONS if packing else []
        size = [SCRATCH, *cold][-1].stop * SECTOR
        for name in vms:
            self.do(Testbed.sheepctl, "vdi", "create", name, str(size))
        self.wait_healthy()
        if self.layout.fill_percent:
            status = json.loads(self.remote(Testbed.sheepctl, "cluster", "status", "--json"))
            # On such small drives, the empty stores already take a good part.
            unfilled_bytes = status["total_bytes"] * (100 - self.layout.fill_percent) / 100
            if (share := 1 - unfilled_bytes / status["free_bytes"]) > 0:
                self._filling = fill(self.mounts[0], self.recorder, round(100 * share))
        if packing:
            self._packing = Packing(self.remote, self.recorder)
            self._packing.start([*vms])
        for name, remote in vms.items():
            rng = Random(self.rng.random())
            self.vms.append(MovingVm(name, self.mounts, remote, self.recorder, rng, think_s, cold))
        rng = Random(self.rng.random())
        self.family = Family(self.mounts, self.remote, self.recorder, rng, light)

    def add_qemu_guests(self) -> None:
        """Have a real QEMU use a disk of each format during every fault."""
        for image_format in FORMATS:
            mount, rng = self.rng.choice(self.mounts), Random(self.rng.random())
            self.guests.append(QemuGuest(mount, image_format, self.recorder, rng))

    def streaming(self, mount: str) -> AbstractContextManager[Callable[[], None]]:
        """Run large reads and writes on a mount during a block; see `Streams.running`."""
        path = self._directory / mount
        self._streams = self._streams or Streams(path, self.recorder, Random(self.rng.random()))
        return self._streams.running(path)

    def do(self, method: Callable[..., object], *arguments: Any) -> None:
        """Call a method of the testbed, and note that in the history."""
        if self.recorder.ended.is_set():
            raise SystemExit  # Ends this thread quietly, before it disturbs the evidence.
        self.recorder.note(" ".join([method.__name__, *map(str, arguments)]))
        self._keep_busy(LIGHT_STEP_S)
        self.remote(method, *arguments)

    def _keep_busy(self, seconds: float) -> None:
        """In a light run, let the workloads go on for this long, and then pause.

        They work by the clock. Without pauses, a run would cost more processor time the longer
        its restarts and checks take, and so most on a busy machine.
        """
        if self._light:
            self.recorder.busy_until = time.monotonic() + seconds

    def wait(self, *longest_s: float) -> None:
        """Let time pass: between half and all of one of these spans."""
        seconds = self.rng.choice(longest_s) * self.rng.uniform(0.5, 1)
        self._keep_busy(seconds + LIGHT_STEP_S)
        self.recorder.ended.wait(seconds)

    def pause(self, seconds: float) -> None:
        """Let exactly this time pass."""
        self.recorder.ended.wait(seconds)

    def mount_of(self, vm: MovingVm) -> str:
        """Return the mount that a VM runs on."""
        return self.mounts[vm.host].name

    def expect_progress(self, work: Callable[[], None], when: str) -> None:
        """Do I/O that must neither fail nor wait for the end of the present fault."""
        began = time.monotonic()
        thread = self.recorder.spawn(f"progress {when}", work)
        thread.join(PROGRESS_S)
        if thread.is_alive():
            status = self.remote(Testbed.status)
            raise Violation(f"{when}, VMs cannot work for {PROGRESS_S:g} s:\n{status}")
        took_s = time.monotonic() - began
        self.recorder.note(f"VMs work {when}, after {took_s:.1f} s", "progress checks")

    def wait_healthy(self) -> None:
        """Wait until all data has all its copies, and all mounts answer."""
        began = time.monotonic()
        self._keep_busy(LIGHT_RECOVERY_S)
        while not self.remote(Testbed.is_healthy):
            # Each question runs sheepctl, so a long recovery is asked about less often.
            if self.recorder.ended.wait(min(0.5 + (time.monotonic() - began) / 4, 5)):
                break
            for vm in self.vms:
                vm.io.idle = time.monotonic() > began + BUSY_S
            if time.monotonic() > began + HEAL_S:
                status = self.remote(Testbed.status)
                raise Violation(f"the cluster did not heal within {HEAL_S:g} s:\n{status}")
        for vm in self.vms:
            vm.io.idle = False
        for mount in self.mounts:
            os.statvfs(mount)

    def flush_all(self) -> None:
        """Write to every object of every disk, and flush."""
        for vm in self.vms:
            with vm.pinned, vm.io.judging_errors():
                vm.io.wide_flush(0)

    def allow_crashes(self, mounts: Sequence[str] | None = None) -> None:
        """Excuse I/O errors on these mounts, or on all, until the present fault is over."""
        mounts = self.layout.mounts if mounts is None else mounts
        for vm in self.vms:
            vm.io.may_fail |= self.mount_of(vm) in mounts
        for guest in self.guests:
            guest.may_fail |= guest.mount.name in mounts
        self.family.may_fail |= self.family.mount.name in mounts

    def inject(self, fault: Callable[[Trial], None]) -> None:
        """Run a fault, wait for the cluster to heal, and verify all disks."""
        recorder = self.recorder
        began = time.monotonic()
        for guest in self.guests:
            guest.start()
        self.family.change()
        self.family.start()
        spent_s = time.monotonic() - began
        if self._packing:
            self._packing.before_fault()
        self.wait(1, max(1, 4 - spent_s))
        if self._packing:
            self._packing.count()
        recorder.step(f"{fault.__name__:24}{recorder.counts.total():9,} operations so far")
        recorder.faults[fault.__name__] += 1
        recorder.calm_since = float("inf")
        if 0 < self._groups < MOST_GROUPS:
            self._groups *= 2
            self.do(Testbed.sheepctl, "cluster", "groups", str(self._groups))
        fault(self)
        self.family.stop()
        for guest in self.guests:
            guest.stop()
        self.wait_healthy()
        for vm in self.vms:
            with vm.pinned:
                vm.verify()
                if self._checks_lane:
                    host = self.layout.host_of(self.mount_of(vm)).name
                    check_local_lane(vm, self._directory, host, recorder, self.rng)
        self.family.verify()
        if self._filling:
            self._filling.verify(self.rng.choice(self.mounts), self.rng)
        recorder.calm_since = time.monotonic()

    def finish(self) -> None:
        """Read everything once more, and have the cluster compare its replicas."""
        self.recorder.step("checking all disks, snapshots and replicas")
        for vm in self.vms:
            vm.shut_down()
        names = [*(vm.name for vm in self.vms), *self.family.shut_down()]
        for guest in self.guests:
            guest.finish()
            names.append(guest.name)
        if self._filling:
            self._filling.verify(self.mounts[0])
            names.append(self._filling.name)
        if self._streams:
            names.append(self._streams.name)
        self.wait_healthy()
        for name in names:
            self.do(Testbed.sheepctl, "vdi", "check", name, "--deep")
        if self._checks_lane:
            count_lane_flushes(self._directory, self.recorder)
        if self._packing:
            self._packing.finish()
        if self._groups:
            found = json.loads(self.remote(Testbed.sheepctl, "cluster", "groups", "--json"))
            if max(pool["groups"] for pool in found["pools"]) < self._groups:
                raise Violation(f"no pool was split into {self._groups} groups: {found}")

    def delete_all(self) -> None:
        """Check that maps and objects agree, and that no object outlives the disks."""
        self.recorder.step("deleting all disks")
        self._wait_consistent(empty=False)
        for vdi in json.loads(self.remote(Testbed.sheepctl, "vdi", "list", "--json")):
            self.do(Testbed.sheepctl_when_free, "vdi", "delete", vdi["name"], "--with-snapshots")
        self.do(Testbed.sheepctl, "trash", "purge", "--all")
        self.recorder.step("waiting for their space")
        self._wait_consistent(empty=True)

    def _wait_consistent(self, *, empty: bool) -> None:
        deadline = time.monotonic() + HEAL_S
        while not self.recorder.ended.wait(0.5):
            try:
                found = json.loads(self.remote(Testbed.sheepctl, "cluster", "check", "--json"))
                if empty and (found["objects"] or found["replicas"]):
                    raise Violation(f"objects outlive their disks: {found}")
                return
            except Violation:
                if time.monotonic() > deadline:
                    raise
