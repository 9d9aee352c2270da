"""A host of the walk: libvirt and the scheduler, each of which can be stopped."""

from __future__ import annotations

import ctypes
import json
import os
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from e2e import forked
from e2e.libvirt.hypervisor import COMMAND_S, DISKS, FILES, START_S, Hypervisor
from e2e.partition import HostsCluster
from harness.supervisor import PR_SET_CHILD_SUBREAPER
from sheepctl.quickstart.processes import process_start, wait_for
from sheepfs.core.keys import Keys

forked.preload(*(f"sheepctl.commands.{name}" for name in ("backup", "schedule", "vm")))

_SCHEDULERS = Keys("default").schedule_runs + "services/"
_PROMPT = "virsh # "
_END = "# end of answer"
"""A comment, which virsh repeats like any line once it has finished the one before."""


class VirshError(AssertionError):
    """libvirt has refused a command."""


class NamedHostsCluster(HostsCluster):
    """A cluster whose mounts have their hosts' names, by which it tells who holds a disk."""

    def enter(self, name):
        """Words before a process's command line."""
        host = self.host(name)
        if not host.startswith("client"):
            return super().enter(name)
        naming = f'hostname {host.replace("client", "host")} && exec "$@"'
        return [*super().enter(name), "unshare", "--uts", "sh", "-c", naming, "sh"]


class Host(Hypervisor):
    """A host that takes many small commands cheaply: one virsh serves all, and sheepctl is forked.

    Args:
        cluster: a `NamedHostsCluster`.
    """

    # A private /dev costs forks for each disk, and remembering owners costs writes to etcd.
    qemu_settings = "namespaces = []\nremember_owner = 0"

    def __init__(self, cluster, number, mount, directory):
        client = f"client{number}"
        network = cluster.hosts.enter(client), cluster.hosts.address(client)
        super().__init__(number, *network, mount, directory)
        self.name = f"host{number}"
        self._options = cluster.options
        self._etcd = cluster.address("etcd")
        self._shell = self._scheduler = None

    def start(self, guest=None):
        """Start libvirtd and the scheduler."""
        super().start(guest)
        first = self._process
        # This shell keeps the host's namespaces while libvirtd is stopped. It also reaps each QEMU
        # at once, for which `virsh destroy` waits.
        self._process = subprocess.Popen(
            [*self.enter(), "bash"], stdin=subprocess.PIPE, text=True, preexec_fn=_adopt_orphans
        )
        program = Path(f"/proc/{self._process.pid}/comm")
        wait_for(lambda: program.read_text() == "bash\n", START_S, f"{self.name} to be entered")
        first.terminate()
        first.wait(COMMAND_S)
        self._start_libvirt()
        self._start_scheduler()

    def end(self):
        """End the host's programs; libvirtd and its VMs go with the host's network."""
        for process in (self._shell, self._scheduler, self._process):
            if process is not None:
                process.kill()
                process.communicate()

    def enter(self):
        """Words before a command line that make it run on this host."""
        return [*super().enter(), "--net", "--uts"]

    def reach(self, path):
        """Return the path by which the test reaches a file of this host."""
        if path.is_relative_to(DISKS):
            return self.mount / path.relative_to(DISKS)
        return Path(f"/proc/{self._process.pid}/root{path}")

    def run(self, *words, check=True):
        """Run a program on this host."""
        line = [*self.enter(), *map(str, words)]
        done = subprocess.run(line, capture_output=True, text=True, timeout=COMMAND_S, check=False)
        assert done.returncode == 0 or not check, f"{words}: {done.stdout}{done.stderr}"
        return done

    def sheepctl(self, *words, check=True):
        """Run sheepctl on this host."""
        namespaces = [
            Path(f"/proc/{self._process.pid}/ns/{kind}") for kind in ("net", "uts", "mnt")
        ]
        line = [*self._options, *map(str, words)]
        done = forked.sheepctl(line, COMMAND_S, None, namespaces=namespaces)
        assert "Traceback" not in done.stderr, f"sheepctl {words}: {done.stderr}"
        assert done.returncode == 0 or not check, f"sheepctl {words}: {done.stderr}"
        return done

    def facts(self, *words):
        """Return what a command of sheepctl prints as JSON, whatever its exit code."""
        return json.loads(self.sheepctl(*words, "--json", check=False).stdout)

    def virsh(self, *arguments):
        """Run a command of virsh, and return what it prints. Raises VirshError."""
        command = shlex.join(map(str, arguments))
        self._shell.stdin.write(f"{command}\n{_END}\n")
        self._shell.stdin.flush()
        lines = []
        while (line := self._shell.stdout.readline()).strip() != _PROMPT + _END:
            assert line, f"virsh has ended: {lines}\n{self.log()}"
            if not line.startswith(_PROMPT):
                lines.append(line)
        said = "".join(lines).strip()
        if any(line.startswith("error: ") for line in lines):
            raise VirshError(f"{self.name}: virsh {command}: {said}")
        return said

    def _start_libvirt(self):
        print(
            f"libvirtd --listen >>{FILES}/libvirtd.log 2>&1 &", file=self._process.stdin, flush=True
        )
        wait_for(lambda: self._virsh("list").returncode == 0, START_S, f"libvirtd of {self.name}")
        # On a narrower or a smarter terminal, virsh would wrap and decorate its lines.
        terminal = "env", "TERM=dumb", "COLUMNS=2000", "LC_ALL=C", f"XDG_CACHE_HOME={self.files}"
        self._shell = subprocess.Popen(
            [*self.enter(), *terminal, "virsh", "--quiet", "--connect", "qemu:///system"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def _start_scheduler(self):
        program = sys.executable, "-m", "sheepctl", *self._options, "schedule", "serve"
        with (self.files / "scheduler.log").open("a") as file:
            self._scheduler = subprocess.Popen([*self.enter(), *program], stdout=file, stderr=file)
        wait_for(self._is_scheduler_listed, START_S, f"the scheduler of {self.name}")

    def _is_scheduler_listed(self):
        """Return whether other hosts can ask this one for its VMs. No command shows that."""
        listed = self.run("etcdctl", "--endpoints", self._etcd, "get", "--prefix", _SCHEDULERS)
        return f'"{self.name}"' in listed.stdout

    @contextmanager
    def without_scheduler(self):
        """Stop the scheduler for the block."""
        self._scheduler.terminate()
        self._scheduler.wait(COMMAND_S)
        try:
            yield
        finally:
            self._start_scheduler()

    @contextmanager
    def without_libvirt(self):
        """Stop libvirtd for the block. Its VMs keep running."""
        self._shell.communicate(timeout=COMMAND_S)
        pid = int(self.reach(Path("/run/libvirtd.pid")).read_text())
        os.kill(pid, signal.SIGTERM)
        wait_for(lambda: process_start(pid) is None, START_S, f"libvirtd of {self.name} to end")
        try:
            yield
        finally:
            self._start_libvirt()


def _adopt_orphans():
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
