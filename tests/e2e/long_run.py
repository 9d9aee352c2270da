"""A small site under a steady load, and what its programs hold meanwhile.

Every minute is like the one before it: VMs are busy, the scheduler backs them up, a short-lived
VM comes and goes, and one node restarts. So nothing has a reason to grow.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import trio
from ageing.growth import Figures
from ageing.oracle import etcd_figures

from benchmarks.workloads import Testbed
from e2e.load import end_fio, longest_wait_s, start_fio
from e2e.mounted_cluster import SETTLE_S, Mounted, run
from sheepctl.quickstart.processes import wait_for
from sheepfs.admin.base.connection import connect_async
from sheepfs.core.records import EventRecord
from sheepfs.metadata.event_log import CAPACITY, WAITING, EventRecords

DISK_MIB = 256
VMS = {
    "database": ("4k", "--iodepth=1", "--fsync=1", "--rate_iops=400,100"),
    "mail": ("16k", "--fsync=32", "--rate_iops=400,150"),
    "files": ("1M", "--iodepth=4", "--verify_backlog=32", "--rate_iops=32,2"),
    "remote": ("64k", "--verify_backlog=256", "--rate_iops=300,25"),
}
"""Disk -> fio's block size and options. The rates are those of reads, and of writes.

They leave two slow cores time for the rest: recovery gives way to VMs, and would fall behind.
"""
RESTARTED_NODES = (2, 3)
"""Node 1 runs throughout, so it is the one that shows a leak."""
COMPACTION = "--auto-compaction-retention="
PASSING_KEYS = ("trash", "reclaim")
"""Kinds of keys in etcd that stand for unfinished work."""


class Site(Testbed):
    """Its links are encrypted, and its second mount reads as if from another host."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, DISK_MIB << 20, 0, encrypted=True)
        self.mounted = Mounted(self, self.near)
        self._vms = []

    def _describe(self) -> None:
        super()._describe()
        # A real etcd keeps an hour of old revisions, so it would grow for the whole run.
        argv = [word for word in self.etcd.argv if not word.startswith(COMPACTION)]
        self.etcd.argv = [*argv, f"{COMPACTION}5m"]

    def begin(self, stack: ExitStack, runtime_s: float) -> None:
        """Start everything, with VMs that are clones of one template and run for so long."""
        stack.callback(self.destroy)
        self.start()
        self.sheepctl("scrub", "resume")
        # Otherwise the restarting nodes would be held out, and their quarantine would only grow.
        self.sheepctl("node", "flapping", "--longest", "0")
        self.sheepctl("node", "quarantine", "--keep", "5m")
        trio.run(self._fill_event_rings)
        disks = [(self.far if name == "remote" else self.near) / f"{name}.raw" for name in VMS]
        self.clone(self.full("template"), disks)
        target, key = self.directory / "backups", self.directory / "backups.key"
        self.sheepctl("backup", "target", "add", "nas", str(target), "--key-file", str(key))
        keep = ("--keep-last", "5", "--keep-snapshots", "2", "--verify-every", "10m")
        self.sheepctl("schedule", "add", "often", *VMS, "--every", "1m", "--backup", "nas", *keep)
        self.start_scheduler_and_alerts()
        for disk, (block, *options) in zip(disks, VMS.values(), strict=True):
            wait_for(disk.exists, SETTLE_S, f"{disk} to appear")
            self._vms.append(start_fio(disk, block, runtime_s, f"{DISK_MIB}M", *options))
            stack.callback(end_fio, self._vms[-1])

    async def _fill_event_rings(self) -> None:
        """At this site's pace they would take hours to fill, and etcd would grow until then."""
        text = "an earlier event, " + "as long as a usual one " * 5
        other = EventRecord(0, time.time(), "node 1", "started", "info", text, {})
        audited = EventRecord(0, time.time(), "root", "purged", "info", text, {})
        async with connect_async(self.etcd_address, self.cluster, identity=self.identity) as client:
            events = EventRecords(client.session.catalog.records)
            for _ in range(CAPACITY // WAITING):
                await events.add_audit([audited] * WAITING)
                await events.add([other] * WAITING)

    def has_busy_vms(self) -> bool:
        return all(vm.poll() is None for vm in self._vms)

    def end_vms(self) -> float:
        """Wait until the VMs have verified their data; return their longest wait."""
        return max(longest_wait_s(vm, SETTLE_S) for vm in self._vms)

    def run_short_lived_vm(self, number: int) -> None:
        disk = self.near / f"job{number}.raw"
        self.sheepctl("vdi", "clone", "template@base", disk.name)
        wait_for(disk.exists, SETTLE_S, f"{disk} to appear")
        steps = ("read 0 32M", "write -P 7 1M 9M", "discard 16M 8M", "flush", "read -P 7 1M 9M")
        commands = [f"--cmd={step}" for step in steps]
        run("qemu-io", "-f", "raw", "--nocache", *commands, disk, timeout_s=SETTLE_S)
        disk.unlink()
        # The trash would keep it, and the schedule's old snapshots, for the whole run.
        self.sheepctl("trash", "purge", "--all", check=False)

    def restart_node(self, number: int) -> None:
        """Restart the nodes in turn. Each is stopped in order once, and killed the next time."""
        turn, which = divmod(number, len(RESTARTED_NODES))
        node = RESTARTED_NODES[which]
        self.nodes[node].stop(how=signal.SIGKILL if turn % 2 else signal.SIGTERM)
        self.start_node(node)
        self.mounted.wait_healthy()

    def points(self) -> set[str]:
        return set(self.sheepctl("backup", "list", "nas", "--ids").stdout.split())

    def figures(self) -> Figures:
        """Return the size of etcd's file, and what each program holds that is never restarted."""
        database = self.directory / "etcd/member/snap/db"
        figures = Counter({("KiB of etcd", "its file"): database.stat().st_size >> 10})
        lasting = (self.etcd, self.nodes[1], *self.mounts.values(), self.scheduler, self.alerts)
        for program in lasting:
            assert program.pid, f"{program.name} has ended{program.last_words()}"
            figures.update(_held_by(program.name, program.pid))
        return figures

    def etcd_at_rest(self) -> Figures:
        """Return what etcd stores between two runs of the schedule, once all work is finished."""
        figures = Figures()

        def is_at_rest() -> bool:
            nonlocal figures
            self.sheepctl("trash", "purge", "--all", check=False)
            if json.loads(self.sheepctl("alert", "list", "--json").stdout)["alerts"]:
                return False
            figures = trio.run(self._etcd_between_runs)
            return bool(figures) and not any(figures["etcd keys", kind] for kind in PASSING_KEYS)

        wait_for(is_at_rest, SETTLE_S, "the site to come to rest")
        return figures

    async def _etcd_between_runs(self) -> Figures:
        """Return no figures during a run of the schedule."""
        async with connect_async(self.etcd_address, self.cluster, identity=self.identity) as client:
            session = client.session
            claims = session.keys.schedule_runs + "claims/"
            before, _ = await session.store.list(claims)
            figures = await etcd_figures(session)
            after, _ = await session.store.list(claims)
            return Figures() if before or after else figures


def _held_by(name: str, pid: int) -> Figures:
    process = Path(f"/proc/{pid}")
    resident = (process / "status").read_text().partition("RssAnon:")[2]
    return Counter(
        {
            ("KiB of memory", name): int(resident.split()[0]),
            ("files", f"open in {name}"): len(os.listdir(process / "fd")),
            ("threads", name): len(os.listdir(process / "task")),
        }
    )
