"""What one walk has: two hosts, their VMs, a schedule with its target, and the steps so far."""

from __future__ import annotations

import itertools
import random
import shutil
import time
from fnmatch import fnmatch

from e2e.libvirt.hypervisor import DISKS, FILES
from e2e.libvirt.walk.domains import BLOCKS, is_in_cluster

OUTSIDE = FILES / "images"
"""A host's own storage."""
PATTERNS = [("*",), ("*.raw",), ("*.raw", "*.qcow2")]


class Site:
    """The state that the administrator's steps and the judge share.

    Attributes:
        vms: the domains that are defined.
        abandoned: the VMs that were undefined while their disks stayed.
    """

    def __init__(self, hosts, seed):
        self.hosts = hosts
        self.random = random.Random(seed)
        self.vms = []
        self.abandoned = []
        self.steps = []
        self.schedule, self.target = f"nightly{seed}", f"offsite{seed}"
        self.patterns = self.random.choice(PATTERNS)
        self._directory = hosts[0].files.parent / self.target
        self._numbers = itertools.count(1)
        self._bytes = itertools.cycle(range(1, 256))

    def open(self):
        """Add the target, and a schedule that is not due during the walk."""
        for host in self.hosts:
            host.reach(OUTSIDE).mkdir()
            host.reach(OUTSIDE).chmod(0o777)
        self._directory.mkdir()
        location = self._directory / "target", "--key-file", self._directory / "key"
        at = time.strftime("%H:%M", time.gmtime(time.time() + 12 * 3600))
        rules = f"--at={at}", "--time-zone=UTC", "--keep-last=99", f"--backup={self.target}"
        self.hosts[0].sheepctl("backup", "target", "add", self.target, *location)
        self.hosts[0].sheepctl("schedule", "add", self.schedule, *self.patterns, *rules)
        self.tell(f"schedule {' '.join(self.patterns)}")

    def close(self):
        """Leave the cluster and the hosts empty, for the next walk."""
        for host in self.hosts:
            for uuid in host.virsh("list", "--uuid").split():
                host.virsh("destroy", uuid)
            for uuid in host.virsh("list", "--uuid", "--all").split():
                host.virsh("undefine", uuid)
            shutil.rmtree(host.reach(OUTSIDE))
        host = self.hosts[0]
        host.sheepctl("schedule", "remove", self.schedule)
        host.sheepctl("backup", "target", "remove", self.target)
        disks = [*host.mount.glob(".vms/*"), *host.mount.glob("[!.]*")]
        names = [str(disk.relative_to(host.mount)) for disk in disks if "@" not in disk.name]
        options = "--now", "--with-snapshots", "--exact", "--missing-ok"
        host.sheepctl("vdi", "delete", *options, *names)
        if snapshots := host.sheepctl("snapshot", "list", "--names").stdout.split():
            host.sheepctl("snapshot", "delete", "--now", "--exact", *snapshots)
        host.sheepctl("trash", "purge", "--all")
        shutil.rmtree(self._directory)

    def tell(self, step):
        """Record a step for the report of a failure."""
        self.steps.append(step)

    def new_name(self, prefix):
        return f"{prefix}{next(self._numbers)}"

    def new_path(self, vm_name, suffix, is_outside=False):
        """Return a path that no file has had."""
        return (OUTSIDE if is_outside else DISKS) / (self.new_name(f"{vm_name}_d") + suffix)

    def is_named_by_schedule(self, path):
        return is_in_cluster(path) and any(fnmatch(path.name, each) for each in self.patterns)

    def other_host(self, host):
        return next(each for each in self.hosts if each is not host)

    def files_of_others(self, vm):
        """Return the files that the other VMs read."""
        return {path for other in self.vms if other is not vm for path in other.files}

    def write(self, vm, targets):
        """Change one block of each of these devices."""
        for target in targets:
            vm.write(target, self.random.randrange(BLOCKS), next(self._bytes))

    def delete_unused(self, host, paths):
        """Delete those of these files that no VM reads."""
        for path in sorted(set(paths) - self.files_of_others(None)):
            self.tell(f"  rm {path}")
            host.reach(path).unlink(missing_ok=True)
